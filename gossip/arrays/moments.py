"""Finds Adam's second moments or SGD's momentum in an optimizer's state, for averaging. The rest stays local.

A moment belongs to the weight whose name ends like its own. So wrappers and groups of optimizers need no special code,
and some weights may have no moments.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.arrays.layout import FlatLeaves
from gossip.arrays.leaves import Leaves
from gossip.arrays.roles import Role, is_weight_copy
from gossip.errors import SpecError
from gossip.swarm.mixing.parts import Part
from gossip.swarm.mixing.second_moments import LOWER_BOUND_FACTOR as LOWER_BOUND_FACTOR
from gossip.swarm.mixing.second_moments import lower_bound_factor

# The names of Adam's first and second moments in optax, in Kingma & Ba 2015, and in PyTorch.
ADAM_NAMES = (("mu", "nu"), ("m", "v"), ("exp_avg", "exp_avg_sq"))
MOMENTUM_NAMES = (("trace",), ("momentum",), ("velocity",))  # the first is optax's
COPY_NAME = re.compile(r"ema|average|avg|target|teacher|slow|best")  # of weights that no optimizer trains

Path = tuple[str, ...]


def bound_squares(squares: FlatLeaves, firsts: FlatLeaves) -> None:
    """Raise the edited second moments to the lower bound that the first moments imply."""
    for index in squares.edited:
        bound = np.square(firsts.read(index), dtype=np.float32)
        bound *= firsts.lower_bound_factor
        np.maximum(squares.edit(index), bound, out=squares.edit(index), casting="unsafe")


class Moments(Leaves):
    """One moment of each trained leaf. Those that the optimizer lacks are 0, and their edits are dropped."""

    def __init__(self, params: Leaves, numbers: dict[int, int]) -> None:
        """`numbers` maps the index of a trained leaf to the number of its moment in `params.all`."""
        self._params = params
        self._sources = numbers
        self._zeros = [np.broadcast_to(np.float32(0), shape) for shape in params.shapes[: params.trained]]
        super().__init__(self._current(), is_plain=True)
        self._given = self._current()

    def _current(self) -> list[Any]:
        sources = self._sources
        return [self._params.all[sources[n]] if n in sources else zeros for n, zeros in enumerate(self._zeros)]

    def arrays(self) -> list[Any]:
        """Return the moments that the optimizer has, as its state now holds them."""
        return [self._params.all[number] for number in self._sources.values()]

    def write_part(self, part: Part, new: NDArray[Any]) -> None:
        if part.tensor in self._sources:
            super().write_part(part, new)

    def fetch(self) -> None:
        """Adopt the moments that the parameters' `take` has received."""
        self._given = self.take(self._current())

    def store(self) -> None:
        """Put the edited moments into the optimizer's state."""
        self._edited = {index: values for index, values in self._edited.items() if index in self._sources}
        self.end_step(self._given, 1.0)
        for index, number in self._sources.items():
            self._params.all[number] = self.all[index]


class OptimizerState:
    """The optimizer's state among the leaves, whether it came as `state` or inside the parameters.

    Attributes:
        squares: Its second moments, with the layout of the trained parameters; None if it has none.
        firsts: The first moments that go with them.
        momentum: Likewise its momentum, if it has no second moments.
    """

    def __init__(self, params: Leaves) -> None:
        self._params = params
        self._paths = {n: _path(name) for n, name in enumerate(params.all_names) if params.roles[n] is Role.OPTIMIZER}
        adam = self._find(ADAM_NAMES)
        momentum = [] if adam else self._find(MOMENTUM_NAMES)
        self.firsts = adam[0] if adam else None
        self.squares = adam[1] if adam else None
        self.momentum = momentum[0] if momentum else None
        self._moments = adam or momentum
        self._betas = self.scalar("b1"), self.scalar("b2")
        self._steps = int(self.scalar("count"))

    @property
    def momentum_coefficient(self) -> float | None:
        """The coefficient of `firsts` or `momentum`, if the state tells it."""
        return (self._betas[0] if self.firsts else self.scalar("momentum") if self.momentum else 0.0) or None

    def check(self) -> str:
        """Return a warning of what gossip cannot do with the argument `state`, or "".

        Raises:
            SpecError: If that state would undo the peers' updates.
        """
        params = self._params
        given = range(params.state_start, len(params.all))
        if any(is_weight_copy(params.ancestry[number]) for number in given):
            raise SpecError(
                "state: a schedule-free optimizer keeps a second set of weights, which would stay local and undo the "
                "peers' updates. Pass the pair (params, state) as the parameters, so that both sets are exchanged"
            )
        if self._moments or not any(np.shape(params.all[n]) and "acc_grads" not in self._paths[n] for n in given):
            return ""
        return (
            "state: gossip has found neither Adam's moments (mu and nu, or m and v) nor momentum (trace, momentum or "
            "velocity) with the parameters' names and shapes, so it averages nothing of this state. That can cost "
            "accuracy if the members' data are non-IID"
        )

    def scalar(self, *words: str) -> float:
        """Return the largest number that the state holds under one of these names, or 0. Waits for the device."""
        leaves = (self._params.all[number] for number, path in self._paths.items() if path and path[-1] in words)
        return max((float(leaf) for leaf in leaves if leaf is not None and not np.shape(leaf)), default=0.0)

    def has_field(self, *words: str) -> bool:
        """Return whether the name of some leaf holds all these words."""
        return any(set(words) <= set(path) for path in self._paths.values())

    def fetch(self) -> None:
        """Adopt the state after a step, which the parameters' `take` has received."""
        for moments in self._moments:
            moments.fetch()
        self._steps += 1
        if self.firsts is not None and all(0 < beta < 1 for beta in self._betas):
            self.firsts.lower_bound_factor = lower_bound_factor(self._betas, self._steps)

    def restart(self) -> None:
        """Adopt a state that no step has made."""
        self.fetch()
        self._steps = int(self.scalar("count"))

    def store(self) -> None:
        """Put the peers' updates into the state."""
        if self.squares is not None and self.firsts is not None:
            bound_squares(self.squares, self.firsts)
        if self._moments:
            self._moments[-1].store()

    def _find(self, spellings: Sequence[tuple[str, ...]]) -> list[Moments]:
        """Return a `Moments` for each word of a spelling, or nothing if the state has none of the spellings."""
        found = self._match_names(spellings) or self._match_order(spellings)
        kinds = range(len(spellings[0]) if found else 0)
        return [Moments(self._params, {index: numbers[kind] for index, numbers in found.items()}) for kind in kinds]

    def _match_names(self, spellings: Sequence[tuple[str, ...]]) -> dict[int, list[int]]:
        """Return the numbers of each trained leaf's moments. Their names are a prefix, a word, and the leaf's tail."""
        params, numbers = self._params, {path: number for number, path in self._paths.items()}
        owners: dict[Path, list[tuple[Path, int]]] = defaultdict(list)  # the weights' heads and indices, by tail
        for index, path in enumerate(map(_path, params.names[: params.trained])):
            for at in range(len(path) + 1):
                owners[path[at:]].append((path[:at], index))
        whole = set(map(_path, params.names))
        groups: dict[Path, dict[Path, list[int]]] = defaultdict(dict)  # by prefix and tail
        for path in numbers:
            for at, words in ((at, words) for at in range(len(path)) for words in spellings if path[at] == words[0]):
                paths = [(*path[:at], word, *path[at + 1 :]) for word in words]
                are_layers = len(words) > 1 and all(one[at:] in owners for one in paths) and path[at + 1 :] not in whole
                if all(one in numbers for one in paths) and not are_layers:
                    groups[path[:at]][path[at + 1 :]] = [numbers[one] for one in paths]
                    break  # a later word is the name of a layer
        found: dict[int, list[int]] = {}
        for prefix, group in groups.items():
            matches: dict[Path, dict[int, list[int]]] = defaultdict(dict)  # by the weights' head
            for tail, moments in group.items():
                for head, index in owners[tail]:
                    if index not in found and all(np.shape(params.all[n]) == params.shapes[index] for n in moments):
                        matches[head][index] = moments
            ranks = {head: (len(match), *_likeness(head, prefix)) for head, match in matches.items()}
            found |= matches[max(ranks, key=ranks.__getitem__, default=())]
        return found

    def _match_order(self, spellings: Sequence[tuple[str, ...]]) -> dict[int, list[int]]:
        """Like `_match_names`, for a state that has an array for each trained leaf, in the same order."""
        params = self._params
        for words in spellings:
            kinds = [[number for number, path in self._paths.items() if word in path] for word in words]
            if all([np.shape(params.all[n]) for n in kind] == params.shapes[: params.trained] for kind in kinds):
                return dict(enumerate(map(list, zip(*kinds, strict=True))))
        return {}


def _path(name: str) -> Path:
    return tuple(name.removesuffix("/value").split("/"))  # Flax NNX wraps each array


def _likeness(head: Path, prefix: Path) -> tuple[bool, int]:
    """Rank sets of weights with equal shapes by how likely the moments under `prefix` are theirs."""
    return not (COPY_NAME.search("/".join(head)) or "z" in head), len(set(head) & set(prefix))
