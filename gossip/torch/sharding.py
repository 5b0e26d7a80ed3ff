"""Shards the data of a trainer that makes its own DataLoader, such as Hugging Face's and Lightning's.

Such a trainer draws the same order on every machine (its seed is the same everywhere), and plans its epochs and its
schedule by the loader's length. So the loader and its length are kept. Only its sampler is replaced, by one that skips
the samples assigned to other members of the swarm. Data without indices or without a length go to streams.py.
"""

import itertools
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    Sampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from gossip.torch.sampler import SwarmSampler
from gossip.torch.streams import divide_batch_sampler, divide_stream, inner_loader, is_stream

# Identical batches that are at most this many batches apart go to the same member. Repetitions need not be adjacent,
# because the batches of other ranks may lie between them.
REPEAT_WINDOW = 64


class ShardedSampler(Sampler[int]):
    """Filters a sampler to this member's shard, and repeats it until it has yielded its original length.

    The shard changes as soon as members join or leave. If the shard contains none of the sampler's indices, the sampler
    is used unfiltered.
    """

    def __init__(self, base_sampler: Any, shard: SwarmSampler) -> None:
        self.base_sampler = base_sampler
        self._shard = shard
        # Start at the sampler's epoch, so that a loader that is recreated each epoch gets a new order.
        self._passes = int(getattr(base_sampler, "epoch", 0))
        # Shards of samples change with each pass. Shards of positions in an order change only with each iteration,
        # since that order is usually shuffled anew.
        self._epoch = -1

    def __len__(self) -> int:
        return len(self.base_sampler)

    def set_epoch(self, epoch: int) -> None:
        """Continue with this epoch's order, when a trainer resumes."""
        self._passes = max(self._passes, epoch)

    def __iter__(self) -> Iterator[int]:
        self._epoch += 1
        length = len(self)
        yielded = 0
        while yielded < length:
            self._begin_pass()
            yielded_before = yielded
            # Always exhaust it, because it may draw random numbers at its end.
            for position, index in enumerate(self.base_sampler):
                if yielded < length and self._owns(position, index):
                    yield index
                    yielded += 1
            if yielded == yielded_before:
                yield from self.base_sampler
                return

    def _owns(self, position: int, index: Any) -> bool:
        return self._shard.owns(index, self._passes - 1)

    def _begin_pass(self) -> None:
        if hasattr(self.base_sampler, "set_epoch"):  # otherwise each pass would have the same order
            self.base_sampler.set_epoch(self._passes)
        self._passes += 1


class ShardedBatches(ShardedSampler):
    """Shards a batch sampler that composes its own batches, by their positions. It keeps that sampler's attributes."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "base_sampler":  # as while it is unpickled
            raise AttributeError(name)
        return getattr(self.base_sampler, name)

    def _owns(self, position: int, index: Any) -> bool:
        return self._shard.owns(position, self._epoch)


class BatchShardedSampler(ShardedSampler):
    """Shards by whole batches, for samplers whose order matters, such as those that repeat or group samples."""

    def __init__(self, base_sampler: Any, shard: SwarmSampler, batch_size: int) -> None:
        super().__init__(base_sampler, shard)
        self._batch_size = batch_size

    def __iter__(self) -> Iterator[int]:
        self._epoch += 1
        length = len(self)
        size = self._batch_size
        remaining = full_length = length - length % size
        while True:
            self._begin_pass()
            order = list(itertools.islice(self.base_sampler, length + 1))[:length]
            remaining_before = remaining
            for group_index, group in enumerate(_batch_groups(order[:full_length], size)):
                if remaining and self._shard.owns(group_index, self._epoch):
                    yield from group[:remaining]
                    remaining -= min(remaining, len(group))
            if remaining in (0, remaining_before):  # enough batches were yielded, or the shard has none of them
                # An incomplete batch goes last, so that the other batches stay aligned.
                yield from order[:remaining] + order[full_length:]
                return


def _batch_groups(order: Sequence[int], size: int) -> Iterator[Sequence[int]]:
    """Split indices at batch boundaries, keeping the repetitions of a batch or of an index in one group."""
    batches = [tuple(order[start : start + size]) for start in range(0, len(order), size)]
    first = last = 0
    for batch_index, batch in enumerate(batches):
        upcoming = batches[batch_index + 1 : batch_index + 1 + REPEAT_WINDOW]
        if batch in upcoming:
            last = max(last, batch_index + 1 + upcoming.index(batch))
        if batch_index >= last and not (upcoming and upcoming[0][0] == batch[-1]):
            yield order[first * size : (batch_index + 1) * size]
            first = batch_index + 1


def divide_loader(loader: Any, swarm: Any, slot: int = 0) -> Callable[[], None]:
    """Divide any DataLoader among the members. See `streams.divide_stream` for the arguments and the result.

    Raises:
        SpecError: If it has rows that another member holds out.
    """
    if not isinstance(inner := inner_loader(loader), DataLoader):
        warnings.warn(
            f"gossip cannot divide a {type(loader).__name__} among the members, so all train on the same samples; "
            "give the trainer a DataLoader",
            stacklevel=2,
        )
        return lambda: None
    if not is_stream(loader) and hasattr(inner.dataset, "__len__") and hasattr(_batch_sampler(inner)[1], "__len__"):
        return shard_loader(inner, swarm.sampler)
    if swarm.has_own_data or swarm.is_private:  # claims would tell which samples it trains on
        return lambda: None
    swarm.on_dataset(0, is_shared=True)
    return (divide_stream if is_stream(loader) else divide_batch_sampler)(loader, swarm, slot)


def _batch_sampler(loader: Any) -> tuple[Any, Any]:
    """Return the object that holds a loader's innermost batch sampler, and that sampler."""
    holder = getattr(loader, "base_dataloader", loader)  # inside Accelerate's loader
    batches: Any = getattr(holder, "batch_sampler", None)
    while hasattr(batches, "batch_sampler"):  # Accelerate wraps the batch sampler to divide batches among ranks
        holder, batches = batches, batches.batch_sampler
    return holder, batches


def shard_loader(loader: Any, sampler: Callable[[Any], SwarmSampler]) -> Callable[[], None]:
    """Restrict a loader to this member's shard. Its dataset and its batch sampler must have a length.

    Args:
        loader: The DataLoader, which is changed in place.
        sampler: Creates the swarm's sampler for a dataset.

    Returns:
        A function that restores the loader.
    """
    holder, batches = _batch_sampler(loader)
    dataset = loader.dataset
    if type(batches).__iter__ is not BatchSampler.__iter__:
        vars(holder)["batch_sampler"] = ShardedBatches(batches, sampler(dataset))  # a DataLoader refuses assignments
        return lambda: vars(holder).update(batch_sampler=batches)
    original = batches.sampler
    # The samplers of PyTorch and Accelerate do not group samples, so they can be filtered sample by sample.
    if getattr(original.__iter__, "__module__", "").startswith(("torch.", "accelerate.")):
        batches.sampler = ShardedSampler(original, sampler(dataset))
    else:
        batches.sampler = BatchShardedSampler(original, sampler(dataset), batches.batch_size)
    return lambda: setattr(batches, "sampler", original)


def is_shuffled(loader: Any) -> bool:
    """Return whether a loader is known to shuffle its data in each epoch."""
    is_random = isinstance(loader.sampler, RandomSampler | SubsetRandomSampler | WeightedRandomSampler)
    return is_random or getattr(loader.sampler, "shuffle", False) is True


def find_loaders(loaders: Any) -> list[Any]:
    """Return the DataLoaders in a LightningModule's training data, which may be nested lists and dicts."""
    if isinstance(loaders, DataLoader):
        return [loaders]
    if isinstance(inner := inner_loader(loaders), DataLoader):
        return [inner]
    if isinstance(loaders, dict):
        loaders = list(loaders.values())
    if not isinstance(loaders, list | tuple):
        return []
    return [loader for item in loaders for loader in find_loaders(item)]
