"""Lays named arrays out as one flat vector, and collects changes to them in CPU memory."""

import math
import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.parts import Part
from gossip.swarm.mixing.second_moments import LOWER_BOUND_FACTOR

# The names of running means in Flax, Keras and PyTorch. Flax NNX adds "/value".
MEAN_NAME = re.compile(r"(.*(?:^|/)(?:moving_|running_)?)mean(/value|/raw_value)?")


class FlatLeaves(ABC):
    """The exchanged arrays as one flat vector: the trained ones, and from the next block on the running statistics.

    A subclass knows where the arrays are, and moves the edits there.

    Attributes:
        names: Of the arrays, in the vector's order, as are `shapes` and `starts`.
        trained: How many of them are trained. Pairs of a running mean and its variance follow.
        lower_bound_factor: If these are Adam's first moments, the second are at least this times their squares.
    """

    lower_bound_factor = LOWER_BOUND_FACTOR

    def __init__(self, names: list[str], shapes: dict[int, tuple[int, ...]], statistics: Sequence[int] = ()) -> None:
        """Raises SpecError if no array can be trained.

        Args:
            names: Of all arrays.
            shapes: Of the exchanged arrays, by their numbers in `names`.
            statistics: The numbers of running means and variances, in pairs, that their names do not reveal.
        """
        statistics = [*_running_statistics({names[number]: number for number in shapes}, shapes), *statistics]
        self._numbers = [number for number in shapes if number not in statistics] + list(statistics)
        self.trained = len(shapes) - len(statistics)
        self.names = [names[number] for number in self._numbers]
        self.shapes = [shapes[number] for number in self._numbers]
        self.sizes = [math.prod(shape) for shape in self.shapes]
        if not any(self.sizes[: self.trained]):
            raise SpecError("the parameters hold no floating-point numbers; expected at least one such array")
        self.starts = list(accumulate(self.sizes[: self.trained], initial=0))
        if statistics:
            self.starts[-1:] = accumulate(self.sizes[self.trained :], initial=-(-self.starts[-1] // BLOCK) * BLOCK)
        self.size = self.starts.pop()
        self._edited: dict[int, NDArray[Any]] = {}
        self._private: set[int] = set()

    @abstractmethod
    def dtype(self, index: int) -> np.dtype[Any]: ...

    @abstractmethod
    def check(self) -> None:
        """Raise SpecError if the arrays cannot be read."""

    @abstractmethod
    def wait(self) -> None:
        """Wait until the arrays have been computed."""

    @abstractmethod
    def _values(self, index: int) -> NDArray[Any]:
        """Return an array's values without our edits, and if possible without a copy."""

    def jax_array(self, index: int) -> Any:
        """Return a leaf if it is a JAX array without edits, whose blocks can be reached on its device; else None."""
        return None

    def replace(self, index: int, array: Any) -> None:
        """Put another array in the place of a `jax_array`. Nobody else may hold it."""
        raise NotImplementedError

    def is_private(self, index: int) -> bool:
        """Return whether a leaf came from `replace`, and nobody else has seen it since. Its memory may be reused."""
        return index in self._private

    def read_part(self, part: Part) -> NDArray[Any]:
        """Return some values of a leaf as a flat array, which must be neither changed nor kept."""
        values = self.read(part.tensor)[part.first : part.end]
        return values if part.rows is None else values.reshape(-1, BLOCK)[part.rows].reshape(-1)

    def write_part(self, part: Part, new: NDArray[Any]) -> None:
        values = self.edit(part.tensor)[part.first : part.end]
        values.reshape(-1, part.width)[slice(None) if part.rows is None else part.rows] = new.reshape(-1, part.width)

    @property
    def running_variances(self) -> list[tuple[slice, slice]]:
        """The spans of each running mean and its variance."""
        spans = [slice(start, start + size) for start, size in zip(self.starts, self.sizes, strict=True)]
        return list(zip(spans[self.trained :: 2], spans[self.trained + 1 :: 2], strict=True))

    @property
    def is_bfloat16(self) -> bool:
        return all(self.dtype(index).name == "bfloat16" for index in range(len(self.names)))

    @property
    def edited(self) -> list[int]:
        return list(self._edited)

    def read(self, index: int) -> NDArray[Any]:
        """Return a leaf's values as a flat array, which must be neither changed nor kept."""
        if index in self._edited:
            return self._edited[index]
        return self._values(index).reshape(-1)

    def edit(self, index: int, keeps_values: bool = True) -> NDArray[Any]:
        """Return a leaf's values as a flat array that may be changed."""
        if index not in self._edited:
            values = _aligned_empty(self.sizes[index], self.dtype(index))
            if keeps_values:
                values[:] = self.read(index)
            self._edited[index] = values
        return self._edited[index]

    def first_non_finite(self) -> str:
        return next((name for index, name in enumerate(self.names) if not self._is_finite(index)), "")

    def _is_finite(self, index: int) -> bool:
        array = self.jax_array(index)
        return bool((np.isfinite(self.read(index)) if array is None else abs(array) < np.inf).all())


class AveragedState(Protocol):
    """The part of an optimizer's state that exchanges use. Each has the layout of the trained parameters."""

    @property
    def squares(self) -> FlatLeaves | None:
        """Adam's second moments."""

    @property
    def firsts(self) -> FlatLeaves | None:
        """Adam's first moments, which bound the second."""

    @property
    def momentum(self) -> FlatLeaves | None:
        """SGD's momentum."""


def _running_statistics(numbers: dict[str, int], shapes: dict[int, tuple[int, ...]]) -> list[int]:
    """Return the numbers of the running means, each followed by that of its variance."""
    found = []
    for name, mean in numbers.items():
        if match := MEAN_NAME.fullmatch(name):
            candidates = (numbers.get(f"{match[1]}{word}{match[2] or ''}") for word in ("var", "variance"))
            if variances := [number for number in candidates if number is not None and shapes[number] == shapes[mean]]:
                found += [mean, variances[0]]
    return found


def _aligned_empty(size: int, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return an array at an address that JAX can use without a copy."""
    data = np.empty(size * dtype.itemsize + 64, np.uint8)
    offset = -data.ctypes.data % 64
    return data[offset : offset + size * dtype.itemsize].view(dtype)
