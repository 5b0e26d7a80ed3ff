"""Lays named arrays out as one flat vector, and collects changes to them in CPU memory."""

from __future__ import annotations

import math
import re
from abc import ABC, abstractmethod
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK

# The names of running means in Flax, Keras and PyTorch. Flax NNX adds "/value".
MEAN_NAME = re.compile(r"(.*(?:^|/)(?:moving_|running_)?)mean(/value|/raw_value)?")


class FlatLeaves(ABC):
    """The exchanged arrays as one flat vector: the trained ones, and from the next block on the running statistics.

    A subclass knows where the arrays are, and moves the edits there.

    Attributes:
        names: Of the arrays, in the vector's order, as are `shapes` and `starts`.
        trained: How many of them are trained. Pairs of a running mean and its variance follow.
    """

    def __init__(self, names: list[str], shapes: dict[int, tuple[int, ...]]) -> None:
        """`shapes` has the exchanged arrays, by their numbers in `names`. Raises SpecError if none can be trained."""
        statistics = _running_statistics({names[number]: number for number in shapes}, shapes)
        self._numbers = [number for number in shapes if number not in statistics] + statistics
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
        return next((name for index, name in enumerate(self.names) if not np.isfinite(self.read(index)).all()), "")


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
