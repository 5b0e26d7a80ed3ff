"""Finds the copies of the weights that an optimizer keeps, and changes them along with the model.

Master weights, offloaded weights, Lookahead's slow weights and a schedule-free optimizer's iterate are written back to
the model, which would undo what came from peers. They are recognised by their values: of an optimizer's other tensors,
none is close to the weights.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer

from gossip.loop.mirror import Vector
from gossip.torch.blocks import spread_values

# A copy's distance from the weights, relative to the longer of both. Zeros have 1, and unrelated values 1 to 1.4.
DISTANCE_MAX = 0.7
MASTER_DISTANCE_MAX = 0.01  # master weights differ by rounding only
VALUES_MIN = 32  # fewer values may be close by chance, and have to be as close as master weights
DEPTH_MAX = 8  # of containers and wrapped optimizers
# Never copies, though weight decay can make moments resemble the weights, and a number may equal a scalar parameter.
IGNORED_KEYS = ("momentum_buffer", "exp_avg", "exp_avg_sq", "step", "lr", "initial_lr")

Path = tuple[str, ...]  # the attributes and keys that lead to a tensor, without indices and parameters


class _Found(NamedTuple):
    """A tensor of an optimizer, by its place: a step may replace it."""

    container: Any
    key: Any
    owner: torch.Tensor | None  # the parameter under which it is stored, if any

    @property
    def tensor(self) -> torch.Tensor:
        return self.container[self.key]


class WeightCopies:
    """Whoever changes a parameter does so within `following`.

    Args:
        model: The user's own module.
        optimizer: One or several, with whatever wraps them.
    """

    def __init__(self, model: nn.Module, optimizer: Any) -> None:
        self._roots = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
        self._parameters = dict.fromkeys(model.parameters())
        self._owners: dict[Path, Sequence[torch.Tensor | None]] = {}  # of each tensor there; None if it is no copy
        self._tries: Counter[Path] = Counter()
        self._copies: dict[torch.Tensor, list[_Found]] = {}
        self.have_moved = False
        self.refresh()

    def __bool__(self) -> bool:
        return bool(self._copies)

    def refresh(self) -> None:
        """Look again: optimizers make their state in their first step, and `load_state_dict` replaces it."""
        kinds: dict[Path, list[_Found]] = {}
        seen: set[int] = set()
        for number, root in enumerate(self._roots):
            for path, found in _tensors_in(root, (str(number),), None, seen):
                kinds.setdefault(path, []).append(found)
        held = {each.tensor for path, kind in kinds.items() if path[-1] == "params" for each in kind}
        self._copies, known = {}, set(self._parameters)
        for path, kind in kinds.items():
            kind = [each for each in kind if each.tensor not in known]
            if len(kind) != len(self._owners.get(path, ())):
                self._owners[path] = self._identify(path, kind, held)
            for each, owner in zip(kind, self._owners.get(path, ()), strict=False):
                if owner is not None and each.tensor not in known:
                    known.add(each.tensor)
                    self._copies.setdefault(owner if each.owner is None else each.owner, []).append(each)

    def of(self, parameter: torch.Tensor) -> list[torch.Tensor]:
        """The copies of a parameter, and those of its master weights."""
        direct = [each.tensor for each in self._copies.get(parameter, ())]
        return [*direct, *(copy for each in direct for copy in self.of(each))]

    @contextmanager
    def following(
        self,
        tensor: torch.Tensor,
        read: Callable[[torch.Tensor], torch.Tensor] = lambda whole: whole,
        write: Callable[[torch.Tensor, torch.Tensor], object] = lambda whole, values: None,
    ) -> Iterator[None]:
        """Add to a parameter's copies what is added to it within this context.

        Args:
            tensor: The parameter.
            read: Returns the part that changes, of a tensor of its shape.
            write: Puts that part back, unless `read` returns a view.
        """
        if tensor not in self._copies:
            yield
            return
        before = read(tensor.data).to(torch.promote_types(tensor.dtype, torch.float32), copy=True)
        yield
        change, self.have_moved = read(tensor.data) - before, True
        for copy in self.of(tensor):
            shaped = copy.data.view(tensor.shape)
            write(shaped, read(shaped).add_(change.to(copy.device)))

    def overwrite(self) -> None:
        """Give all copies the values of their parameters."""
        for parameter in self._copies:
            for copy in self.of(parameter):
                copy.data.view(parameter.shape).copy_(parameter.data)

    def on_final_model(self) -> None:
        """Keep an optimizer's `eval()` from leading away from the common model. Alone, nothing changes."""
        if self.have_moved:
            self.refresh()
            self.overwrite()

    def _identify(self, path: Path, kind: Sequence[_Found], held: set[torch.Tensor]) -> Sequence[torch.Tensor | None]:
        """The parameter that each tensor is a copy of. They are judged together, since a bias may be all zeros."""
        self._tries[path] += 1
        if not self._owners.get(path) and self._tries[path].bit_count() > 1:  # ever rarer: reading waits for a GPU
            return ()
        is_master = path[-1] == "params"
        free = [each for each in self._parameters if each.requires_grad and not (is_master and each in held)]
        values = _Values()
        owners: list[torch.Tensor | None] = []
        for found in kind:
            options = [each for each in (free if found.owner is None else [found.owner]) if _fits(found, each)]
            distances = [_distance(values[found.tensor], values[each]) for each in options]
            is_possible = options and not (is_master and min(distances) > MASTER_DISTANCE_MAX)
            owners.append(options[int(np.argmin(distances))] if is_possible else None)
            free = [each for each in free if each is not owners[-1]]
        pairs = [(values[a.tensor], values[b]) for a, b in zip(kind, owners, strict=True) if b is not None]
        if not pairs:
            return owners
        copies, weights = (np.concatenate(each) for each in zip(*pairs, strict=True))
        if not copies.any():  # it may be filled later
            return ()
        limit = DISTANCE_MAX if copies.size >= VALUES_MIN and copies.std() else MASTER_DISTANCE_MAX
        is_copy = any(each is not None for each in self._owners.get(path, ())) or _distance(copies, weights) <= limit
        return owners if is_copy else [None] * len(kind)


class _Values(dict[torch.Tensor, Vector]):
    """Some values of each tensor, read once."""

    def __missing__(self, tensor: torch.Tensor) -> Vector:
        return self.setdefault(tensor, spread_values(tensor).cpu().numpy())


def _fits(found: _Found, parameter: torch.Tensor) -> bool:
    tensor = found.tensor
    is_flattened = found.owner is not None and tensor.shape == (parameter.numel(),)
    return (tensor.shape == parameter.shape or is_flattened) and tensor.data_ptr() != parameter.data_ptr()


def _distance(one: Vector, other: Vector) -> float:
    """Relative to the longer vector; infinite if a value is not finite."""
    if not (np.isfinite(one).all() and np.isfinite(other).all()):
        return np.inf
    difference, *lengths = (float(np.linalg.norm(each.astype(np.float64))) for each in (one - other, one, other))
    return difference and difference / max(lengths)


def _tensors_in(
    value: Any, path: Path, owner: torch.Tensor | None, seen: set[int], depth: int = 0
) -> Iterator[tuple[Path, _Found]]:
    """The dense floating-point tensors in an optimizer, its containers, and the optimizers that it wraps."""
    if depth > DEPTH_MAX or id(value) in seen:
        return
    seen.add(id(value))
    items: Iterable[tuple[Any, Any]] = ()
    if not depth or isinstance(value, Optimizer) or hasattr(type(value), "zero_grad"):
        # PyTorch's optimizers write no copy back, but a wrapper may keep one in their state.
        is_built_in = not depth and type(value).__module__.startswith("torch.optim.")
        value, owner = {} if isinstance(value, nn.Module) else getattr(value, "__dict__", {}), None
        items = [("param_groups", value["param_groups"])] if is_built_in else value.items()
    elif isinstance(value, Mapping):
        items = value.items()
    elif isinstance(value, list | tuple) and value and not isinstance(value[0], int | float | str):
        items = enumerate(value)
    for key, item in items:
        if isinstance(key, str) and key in IGNORED_KEYS:
            continue
        inner, under = (*path, key) if isinstance(key, str) else path, key if isinstance(key, torch.Tensor) else owner
        if not isinstance(item, torch.Tensor):
            yield from _tensors_in(item, inner, under, seen, depth + 1)
        elif type(item) in (torch.Tensor, nn.Parameter) and item.is_floating_point() and item.layout == torch.strided:
            yield inner, _Found(value, key, under)
