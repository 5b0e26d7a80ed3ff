"""Shards the data of a trainer that makes its own DataLoader, such as Hugging Face's and Lightning's.

Such a trainer draws the same order on every machine (its seed is the same everywhere), and plans its epochs and its
schedule by the loader's length. So the loader stays, and only its sampler leaves out what other members train on.
"""

from __future__ import annotations

import itertools
import warnings
from collections.abc import Callable, Iterator, Sequence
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

REPEAT_WINDOW = 64  # batches after which a repetition still belongs to the first; those of other ranks lie between


class ShardedSampler(Sampler[int]):
    """The indices of another sampler that belong to this member, passed over again until there are as many as before.

    The share changes as soon as members come or go. Where none of the indices belongs to this member, it takes all.
    """

    def __init__(self, base_sampler: Any, shard: SwarmSampler) -> None:
        self.base_sampler = base_sampler
        self._shard = shard
        self._passes = int(
            getattr(base_sampler, "epoch", 0)
        )  # a loader that is made anew each epoch gets another order

    def __len__(self) -> int:
        return len(self.base_sampler)

    def set_epoch(self, epoch: int) -> None:
        """A trainer that resumes goes on with that epoch's order."""
        self._passes = max(self._passes, epoch)

    def __iter__(self) -> Iterator[int]:
        length, yielded, owns = len(self), 0, self._shard.owns
        while yielded < length:
            self._begin_pass()
            before = yielded
            for index in self.base_sampler:  # to its end, where it may draw from the user's generator
                if yielded < length and owns(index):
                    yield index
                    yielded += 1
            if yielded == before:
                yield from self.base_sampler
                return

    def _begin_pass(self) -> None:
        if hasattr(self.base_sampler, "set_epoch"):  # by which it shuffles: else each pass would have the same order
            self.base_sampler.set_epoch(self._passes)
        self._passes += 1


class BatchShardedSampler(ShardedSampler):
    """This member's batches of a sampler whose order may matter: it repeats prompts, or groups by length or class."""

    def __init__(self, base_sampler: Any, shard: SwarmSampler, batch_size: int) -> None:
        super().__init__(base_sampler, shard)
        self._batch_size = batch_size

    def __iter__(self) -> Iterator[int]:
        length, size = len(self), self._batch_size
        remaining = full_length = length - length % size
        while True:
            self._begin_pass()
            order = list(itertools.islice(self.base_sampler, length + 1))[:length]
            before = remaining
            for number, group in enumerate(_batch_groups(order[:full_length], size)):
                if remaining and self._shard.owns(number):
                    yield from group[:remaining]
                    remaining -= min(remaining, len(group))
            if remaining in (0, before):  # a short batch comes last, where it shifts no other
                yield from order[:remaining] + order[full_length:]
                return


def _batch_groups(order: Sequence[int], size: int) -> Iterator[Sequence[int]]:
    """Split indices between batches, but not between the repetitions of a batch or of an index."""
    batches = [tuple(order[start : start + size]) for start in range(0, len(order), size)]
    first = last = 0
    for number, batch in enumerate(batches):
        upcoming = batches[number + 1 : number + 1 + REPEAT_WINDOW]
        if batch in upcoming:
            last = max(last, number + 1 + upcoming.index(batch))
        if number >= last and not (upcoming and upcoming[0][0] == batch[-1]):
            yield order[first * size : (number + 1) * size]
            first = number + 1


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
    original = batches.sampler
    if getattr(original.__iter__, "__module__", "").startswith(("torch.", "accelerate.")):  # they draw single samples
        batches.sampler = ShardedSampler(original, sampler(dataset))
    else:
        batches.sampler = BatchShardedSampler(original, sampler(dataset), batches.batch_size)
    return lambda: setattr(batches, "sampler", original)


def is_shuffled(loader: Any) -> bool:
    """Whether it is known to draw a new order for each epoch."""
    is_random = isinstance(loader.sampler, RandomSampler | SubsetRandomSampler | WeightedRandomSampler)
    return is_random or getattr(loader.sampler, "shuffle", False) is True


def find_loaders(loaders: Any) -> list[Any]:
    """The DataLoaders in what a LightningModule may return for training: one, or a list or dict of them."""
    if isinstance(loaders, DataLoader):
        return [loaders]
    parts = loaders.values() if isinstance(loaders, dict) else loaders if isinstance(loaders, list | tuple) else ()
    return [loader for part in parts for loader in find_loaders(part)]
