"""Finds the copies of the weights that an optimizer keeps, and changes them along with the model.

Master weights, offloaded weights, Lookahead's slow weights and a schedule-free optimizer's iterate are written back to
the model, which would undo the updates received from peers. These copies are recognised by their values, because they
are the only tensors of an optimizer that are close to the weights.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer

from gossip.loop.model.mirror import Vector
from gossip.torch.values.blocks import strided_sample

# The largest distance of a copy from the weights, relative to the larger norm. Zeros have a distance of 1, and
# unrelated values 1 to 1.4.
DISTANCE_MAX = 0.7
MASTER_DISTANCE_MAX = 0.01  # master weights differ by rounding only
# With fewer values than this, unrelated tensors could happen to be close, so MASTER_DISTANCE_MAX applies.
VALUES_MIN = 32
DEPTH_MAX = 8  # how deep containers and wrapped optimizers are searched
# These keys never hold copies, although weight decay can make moments resemble the weights, and a rate or step count
# may equal a scalar parameter.
IGNORED_KEYS = ("momentum_buffer", "exp_avg", "exp_avg_sq", "step", "lr", "initial_lr")

KeyPath = tuple[str, ...]  # the attributes and keys that lead to a tensor, without indices and parameters


class _TensorRef(NamedTuple):
    """Refers to an optimizer's tensor by container and key, because a step may replace the tensor itself."""

    container: Any
    key: Any
    owner: torch.Tensor | None  # the parameter under which it is stored, if any

    @property
    def tensor(self) -> torch.Tensor:
        return self.container[self.key]


class WeightCopies:
    """Tracks the optimizers' copies of the weights. Change parameters only within `propagating_changes`.

    Args:
        model: The user's own module.
        optimizer: One optimizer or several, including their wrappers.
    """

    def __init__(self, model: nn.Module, optimizer: Any) -> None:
        self._roots = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
        self._parameters = dict.fromkeys(model.parameters())
        # For each tensor at a path, the parameter that it is a copy of, or None.
        self._owners: dict[KeyPath, Sequence[torch.Tensor | None]] = {}
        self._attempts: Counter[KeyPath] = Counter()
        self._copies: dict[torch.Tensor, list[_TensorRef]] = {}
        self.were_updated = False  # whether a peer's update has ever been applied to the copies
        self.refresh()

    def __bool__(self) -> bool:
        return bool(self._copies)

    def refresh(self) -> None:
        """Search for copies again.

        Optimizers create their state in the first step, and `load_state_dict` replaces it.
        """
        if all(map(self._holds_only_parameters, self._roots)):  # saves the search in every sync of most loops
            self._copies = {}
            return
        refs_by_path: dict[KeyPath, list[_TensorRef]] = {}
        seen: set[int] = set()
        for number, root in enumerate(self._roots):
            for path, ref in _find_tensors(root, (str(number),), None, seen):
                refs_by_path.setdefault(path, []).append(ref)
        optimized_tensors = {ref.tensor for path, refs in refs_by_path.items() if path[-1] == "params" for ref in refs}
        self._copies = {}
        assigned = set(self._parameters)
        for path, refs in refs_by_path.items():
            refs = [ref for ref in refs if ref.tensor not in assigned]
            if len(refs) != len(self._owners.get(path, ())):
                self._owners[path] = self._match_to_parameters(path, refs, optimized_tensors)
            for ref, owner in zip(refs, self._owners.get(path, ()), strict=False):
                if owner is not None and ref.tensor not in assigned:
                    assigned.add(ref.tensor)
                    self._copies.setdefault(owner if ref.owner is None else ref.owner, []).append(ref)

    def of(self, parameter: torch.Tensor) -> list[torch.Tensor]:
        """Return the copies of a parameter, and those of its master weights."""
        direct = [ref.tensor for ref in self._copies.get(parameter, ())]
        return [*direct, *(copy for master in direct for copy in self.of(master))]

    @contextmanager
    def propagating_changes(
        self,
        tensor: torch.Tensor,
        read: Callable[[torch.Tensor], torch.Tensor] = lambda full_tensor: full_tensor,
        write: Callable[[torch.Tensor, torch.Tensor], object] = lambda full_tensor, values: None,
    ) -> Iterator[None]:
        """Return a context that measures how a parameter changes, and adds the same change to its copies.

        Args:
            tensor: The parameter.
            read: Selects the changing part from a tensor of the parameter's shape.
            write: Puts that part back, unless `read` returns a view.
        """
        if tensor not in self._copies:
            yield
            return
        before = read(tensor.data).to(torch.promote_types(tensor.dtype, torch.float32), copy=True)
        yield
        change = read(tensor.data) - before
        self.were_updated = True
        for copy in self.of(tensor):
            view = copy.data.view(tensor.shape)
            write(view, read(view).add_(change.to(copy.device)))

    def overwrite(self) -> None:
        """Give all copies the values of their parameters."""
        for parameter in self._copies:
            for copy in self.of(parameter):
                copy.data.view(parameter.shape).copy_(parameter.data)

    def on_final_model(self) -> None:
        """Set the copies to the model that the run ends with, unless no peer's update has ever reached them.

        Otherwise a schedule-free optimizer's `eval()`, which recomputes the weights from its copy, would change that
        model.
        """
        if self.were_updated:
            self.refresh()
            self.overwrite()

    def _holds_only_parameters(self, optimizer: Any) -> bool:
        return _is_built_in(optimizer) and all(
            parameter in self._parameters for group in optimizer.param_groups for parameter in group["params"]
        )

    def _match_to_parameters(
        self, path: KeyPath, refs: Sequence[_TensorRef], optimized_tensors: set[torch.Tensor]
    ) -> Sequence[torch.Tensor | None]:
        """Return the parameter that each tensor copies, or None.

        All tensors under one path are compared together, because a single tensor may be inconclusive: a bias of zeros
        equals any zero-initialised state.
        """
        self._attempts[path] += 1
        # Retry an undecided path only on attempts 1, 2, 4, 8 and so on, because reading the tensors waits for a GPU.
        if not self._owners.get(path) and self._attempts[path].bit_count() > 1:
            return ()
        is_master = path[-1] == "params"
        unmatched = [
            parameter
            for parameter in self._parameters
            if parameter.requires_grad and not (is_master and parameter in optimized_tensors)
        ]
        values = _SampleCache()
        owners: list[torch.Tensor | None] = []
        for ref in refs:
            candidates = [
                parameter
                for parameter in (unmatched if ref.owner is None else [ref.owner])
                if _could_be_copy(ref, parameter)
            ]
            distances = [_distance(values[ref.tensor], values[parameter]) for parameter in candidates]
            has_match = candidates and not (is_master and min(distances) > MASTER_DISTANCE_MAX)
            owners.append(candidates[int(np.argmin(distances))] if has_match else None)
            unmatched = [parameter for parameter in unmatched if parameter is not owners[-1]]
        pairs = [
            (values[ref_to_copy.tensor], values[owner])
            for ref_to_copy, owner in zip(refs, owners, strict=True)
            if owner is not None
        ]
        if not pairs:
            return owners
        copies, weights = (np.concatenate(samples) for samples in zip(*pairs, strict=True))
        if not copies.any():  # all zeros: decide later, because the optimizer may not have filled these tensors yet
            return ()
        limit = DISTANCE_MAX if copies.size >= VALUES_MIN and copies.std() else MASTER_DISTANCE_MAX
        is_copy = (
            any(parameter is not None for parameter in self._owners.get(path, ()))
            or _distance(copies, weights) <= limit
        )
        return owners if is_copy else [None] * len(refs)


class _SampleCache(dict[torch.Tensor, Vector]):
    """Caches a sample of each tensor's values."""

    def __missing__(self, tensor: torch.Tensor) -> Vector:
        return self.setdefault(tensor, strided_sample(tensor).cpu().numpy())


def _is_built_in(optimizer: Any) -> bool:
    """Return whether this is one of PyTorch's optimizers, which write no copy back."""
    return type(optimizer).__module__.startswith("torch.optim.")


def _could_be_copy(ref: _TensorRef, parameter: torch.Tensor) -> bool:
    tensor = ref.tensor
    is_flattened = ref.owner is not None and tensor.shape == (parameter.numel(),)
    return (tensor.shape == parameter.shape or is_flattened) and tensor.data_ptr() != parameter.data_ptr()


def _distance(first: Vector, second: Vector) -> float:
    """Return the distance of two vectors relative to the larger norm, or infinity if a value is not finite."""
    if not (np.isfinite(first).all() and np.isfinite(second).all()):
        return np.inf
    difference, *norms = (
        float(np.linalg.norm(vector.astype(np.float64))) for vector in (first - second, first, second)
    )
    return difference / max(norms) if difference else 0.0


def _find_tensors(
    value: Any, path: KeyPath, owner: torch.Tensor | None, seen: set[int], depth: int = 0
) -> Iterator[tuple[KeyPath, _TensorRef]]:
    """Yield the dense floating-point tensors in an optimizer, its containers, and the optimizers that it wraps."""
    if depth > DEPTH_MAX or id(value) in seen:
        return
    seen.add(id(value))
    items: Iterable[tuple[Any, Any]] = ()
    if not depth or isinstance(value, Optimizer) or hasattr(type(value), "zero_grad"):
        is_built_in = not depth and _is_built_in(value)  # a wrapper may keep a copy in such an optimizer's state
        value = {} if isinstance(value, nn.Module) else getattr(value, "__dict__", {})
        owner = None
        items = [("param_groups", value["param_groups"])] if is_built_in else value.items()
    elif isinstance(value, Mapping):
        items = value.items()
    elif isinstance(value, list | tuple) and value and not isinstance(value[0], int | float | str):
        items = enumerate(value)
    for key, item in items:
        if isinstance(key, str) and key in IGNORED_KEYS:
            continue
        item_path = (*path, key) if isinstance(key, str) else path
        item_owner = key if isinstance(key, torch.Tensor) else owner
        if not isinstance(item, torch.Tensor):
            yield from _find_tensors(item, item_path, item_owner, seen, depth + 1)
        elif type(item) in (torch.Tensor, nn.Parameter) and item.is_floating_point() and item.layout == torch.strided:
            yield item_path, _TensorRef(value, key, item_owner)
