"""Shards the data of a trainer that makes its own DataLoader, such as Hugging Face's and Lightning's.

Such a trainer draws the same order on every machine (its seed is the same everywhere), and plans its epochs and its
schedule by the loader's length. So the loader stays, and only its sampler leaves out what other members train on.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    Sampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from gossip.torch.sampler import SwarmSampler


class MembersShare(Sampler[int]):
    """The indices of another sampler that belong to this member, passed over again until there are as many as before.

    The share changes as soon as members come or go. Where none of the indices belongs to this member, it takes all.
    """

    def __init__(self, whole: Any, shard: SwarmSampler) -> None:
        self.whole = whole
        self._shard = shard
        self._passes = int(getattr(whole, "epoch", 0))  # a loader that is made anew each epoch gets another order

    def __len__(self) -> int:
        return len(self.whole)

    def set_epoch(self, epoch: int) -> None:
        """A trainer that resumes goes on with that epoch's order."""
        self._passes = max(self._passes, epoch)

    def __iter__(self) -> Iterator[int]:
        wanted, given, owns = len(self), 0, self._shard.owns
        while given < wanted:
            if hasattr(self.whole, "set_epoch"):  # by which it shuffles: else each pass would have the same order
                self.whole.set_epoch(self._passes)
            self._passes += 1
            before = given
            for index in self.whole:  # to its end, where it may draw from the user's generator
                if given < wanted and owns(index):
                    yield index
                    given += 1
            if given == before:
                yield from self.whole
                return


def shard_loader(loader: Any, sampler: Callable[[Any], SwarmSampler]) -> Callable[[], None]:
    """Let this member's loader leave out what others train on. Returns what undoes it.

    sampler: makes the swarm's sampler of a dataset. A loader that cannot be sharded is left alone, with a warning.
    """
    batches: Any = getattr(loader, "batch_sampler", None)
    while hasattr(batches, "batch_sampler"):  # as Accelerate wraps it to divide batches among ranks
        batches = batches.batch_sampler
    dataset = getattr(loader, "dataset", None)
    if isinstance(dataset, IterableDataset) or type(batches) is not BatchSampler or not hasattr(dataset, "__len__"):
        warnings.warn(
            "gossip cannot divide this training data among the members, because it has no length or a batch sampler "
            "of its own: give each member a different part or order, or all of them train on the same samples",
            stacklevel=2,
        )
        return lambda: None
    before = batches.sampler
    batches.sampler = MembersShare(before, sampler(dataset))
    return lambda: setattr(batches, "sampler", before)


def is_shuffled(loader: Any) -> bool:
    """Whether it is known to draw a new order for each epoch."""
    is_random = isinstance(loader.sampler, RandomSampler | SubsetRandomSampler | WeightedRandomSampler)
    return is_random or getattr(loader.sampler, "shuffle", False) is True


def loaders_in(found: Any) -> list[Any]:
    """The DataLoaders in what a LightningModule may return for training: one, or a list or dict of them."""
    if isinstance(found, DataLoader):
        return [found]
    parts = found.values() if isinstance(found, dict) else found if isinstance(found, list | tuple) else ()
    return [loader for part in parts for loader in loaders_in(part)]
