"""Serves one node's training samples in batches: every sample once per epoch, in a new random order each time.

The order depends only on (seed, epoch), so a node resumes from two numbers: the epoch and the position in it.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping

import numpy as np
from numpy.typing import NDArray

from gossip.errors import DataError

DATASET_SAMPLES_MAX = 10_000_000  # the largest data set that recipes.py allows

Draw = Callable[[NDArray[np.int64], np.random.RandomState], NDArray[np.int64]]
"""Called with the samples of an epoch, int64[m]. Returns m of them in the order to train on; some may be repeated."""


def shuffled(indices: NDArray[np.int64], random: np.random.RandomState) -> NDArray[np.int64]:
    """Return a random permutation of `indices`. This is the default `Draw`."""
    return random.permutation(indices)


class BatchSampler(ABC):
    """Base class that splits successive sample orders into batches. `position` indexes the current order."""

    def __init__(self, batch: int) -> None:
        self.epoch = self.position = 0
        self._batch = np.empty(batch, np.int64)
        self._order = np.empty(0, np.int64)

    def next_batch(self, batch: int | None = None) -> NDArray[np.int64]:
        """Return the indices of the next batch, int64[batch]. The next call overwrites them.

        `batch` defaults to the maximum batch size, and must not exceed it.
        """
        batch_indices = self._batch if batch is None else self._batch[:batch]
        filled = 0
        while filled < len(batch_indices):
            if self.position == len(self._order):
                self._next_order()
            count = min(len(batch_indices) - filled, len(self._order) - self.position)
            batch_indices[filled : filled + count] = self._order[self.position : self.position + count]
            self.position += count
            filled += count
        return batch_indices

    def random_batch(self, batch: int, rng: np.random.Generator) -> NDArray[np.int64]:
        """Return indices from anywhere in the current order, int64[batch], without advancing in it."""
        return self._order[rng.integers(len(self._order), size=batch)]

    @abstractmethod
    def _next_order(self) -> None:
        """Set `_order` to the next sequence of sample indices, and reset `position` to 0."""


class Sampler(BatchSampler):
    """Yields batches endlessly from a shard, the samples of one node. A batch may span several epochs.

    Attributes:
        epoch: The number of completed epochs.
        position: The number of samples served in the current epoch.
    """

    def __init__(self, indices: NDArray[np.int64], batch: int, seed: int, draw: Draw = shuffled) -> None:
        """Sample from `indices` (int64[m], m >= 1, not copied). The maximum batch size `batch` may exceed m."""
        if not len(indices):
            raise DataError("a shard without samples cannot be trained on; expected fewer shards")
        super().__init__(batch)
        self._indices = indices
        self._seed = seed
        self._draw = draw
        self._seek(0, 0)

    def extend(self, indices: NDArray[np.int64]) -> None:
        """Add sample indices, int64[n]. They are used from the next epoch on."""
        self._indices = np.concatenate([self._indices, indices])

    def state(self) -> dict[str, int]:
        """Return the position from which `restore` continues."""
        return {"epoch": self.epoch, "position": self.position}

    def restore(self, state: Mapping[str, int]) -> None:
        """Resume from the `state` of a sampler with the same shard and seed.

        The shard may have shrunk because the user deleted samples. A position beyond its end starts the next epoch.

        Raises:
            DataError: If the state is invalid. The sampler is then unchanged.
        """
        epoch = state.get("epoch", -1)
        position = state.get("position", -1)
        if not (0 <= epoch < 2**32 and 0 <= position <= DATASET_SAMPLES_MAX):
            raise DataError(f"{dict(state)} is not a valid sampler position")
        self._seek(epoch, min(position, len(self._indices)))

    def _next_order(self) -> None:
        self._seek(self.epoch + 1, 0)

    def _seek(self, epoch: int, position: int) -> None:
        self.epoch = epoch
        self.position = position
        # RandomState's stream is frozen (NEP 19): a run resumed with another version of numpy keeps its order.
        self._order = self._draw(self._indices, np.random.RandomState([self._seed, self.epoch]))
