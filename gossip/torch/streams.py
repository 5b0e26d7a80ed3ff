"""Divides a DataLoader over an IterableDataset among the members, by the claims of loop/streams/.

The claims are made in the loop's own process, on finished batches. So workers need to know nothing of the swarm.
"""

import copy
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from types import GeneratorType
from typing import Any

from torch import distributed
from torch.utils.data import DataLoader, IterableDataset

from gossip.loop.callbacks.decisions import replaced
from gossip.loop.streams.claims import LANES_MAX
from gossip.loop.streams.reader import Ask, Reader, Stream
from gossip.torch.lanes import Shards, find_shards


def inner_loader(loader: Any) -> Any:
    """Return the DataLoader inside Accelerate's loaders, a WebLoader, or a wrapper that prefetches to a GPU."""
    first_stage = stages[0] if isinstance(stages := getattr(loader, "pipeline", None), list) and stages else None
    loader = first_stage if isinstance(first_stage, DataLoader) else getattr(loader, "loader", loader)
    return getattr(loader, "base_dataloader", loader)


def is_stream(loader: Any) -> bool:
    """Return whether this is a DataLoader over an IterableDataset, or wraps one."""
    return isinstance(inner := inner_loader(loader), DataLoader) and isinstance(inner.dataset, IterableDataset)


def stream_of(batches: Iterable[Any]) -> Stream:
    """Describe any iterable of batches that is no DataLoader."""
    shards = find_shards(batches)
    total, mixed, cut = shards or Shards()
    return Stream(
        open=lambda _, lane, lanes: cut(lane, lanes) if cut and lanes > 1 else batches,
        lanes=max(1, min(total // mixed, LANES_MAX)),
        lanes_max=total,
        may_be_random=shards is None,
        is_repeatable=not isinstance(batches, Iterator),
    )


def load_bare_streams(combined_loader: Any) -> None:
    """Put the IterableDatasets and generators among Lightning's training inputs into DataLoaders, to divide them."""

    def loaded(batches: Any) -> Any:
        if not isinstance(batches, IterableDataset | GeneratorType) or isinstance(inner_loader(batches), DataLoader):
            return batches
        dataset = batches if isinstance(batches, IterableDataset) else _Generated(batches)
        return DataLoader(dataset, None, collate_fn=lambda batch: batch)

    if any(loaded(batches) is not batches for batches in combined_loader.flattened):
        combined_loader.flattened = list(map(loaded, combined_loader.flattened))


class _Generated(IterableDataset[Any]):
    def __init__(self, batches: Iterator[Any]) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return self._batches


def divide_stream(loader: Any, swarm: Any, slot: int = 0) -> Callable[[], None]:
    """Make a loader for which `is_stream` holds yield only this member's batches.

    Args:
        loader: It is changed in place.
        swarm: A `Swarm` or `Ranks`.
        slot: Tells the loop's streams apart, in the same way on all members.

    Returns:
        A function that restores the loader.
    """
    inner = inner_loader(loader)
    vars(loader).update({"skip_batches": 0} if "skip_batches" in vars(loader) else {})  # the claims say where to resume
    is_dispatched = type(loader).__name__ == "DataLoaderDispatcher"  # only the first rank reads it
    # Ranks that read different shards would not come to the ends of their lanes together.
    may_cut = is_dispatched or not (distributed.is_available() and distributed.is_initialized())
    batches = _Batches(inner, partial(swarm.with_bulletin, on_all_ranks=not is_dispatched), slot, may_cut)
    hooks = ExitStack()
    hooks.callback(batches.reader.close)
    hooks.callback(vars(inner).update, persistent_workers=inner.persistent_workers)
    hooks.callback(vars(inner).pop, "_get_iterator", None)
    vars(inner).update(persistent_workers=False, _get_iterator=batches.epoch)

    def resume(skip: Callable[..., Any], resumed: Any, num_batches: int = 0) -> Any:
        """Replace Trainer's way to resume, which makes an undivided loader, and counts only this member's batches."""
        if resumed is not loader:
            return skip(resumed, num_batches)
        batches.resumed_items = num_batches * (loader.state.num_processes if is_dispatched else 1)
        return loader

    if hasattr(trainer := sys.modules.get("transformers.trainer"), "skip_first_batches"):
        hooks.enter_context(replaced(trainer, "skip_first_batches", resume))
    return hooks.close


def divide_batch_sampler(loader: Any, swarm: Any, slot: int = 0) -> Callable[[], None]:
    """Like `divide_stream`, for a DataLoader with indices. The other members' batches are not loaded."""
    loader = inner_loader(loader)
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    original = getattr(loader, name)
    stream = Stream(open=lambda *_: original, batch=loader.batch_size or 1)
    vars(loader)[name] = _OwnIndices(original, Reader(stream, swarm.with_bulletin, slot))
    return lambda: vars(loader).update({name: original})


class _OwnIndices:
    def __init__(self, sampler: Any, reader: Reader) -> None:
        self._sampler, self._reader = sampler, reader

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        return self._reader.epoch()


class _Leftover:
    """The last samples of a lane, which are too few for a batch."""

    def __init__(self, samples: list[Any]) -> None:
        self.samples = samples


def _collate_if_full(collate: Callable[[Any], Any], size: int, samples: list[Any]) -> Any:
    return collate(samples) if len(samples) == size else _Leftover(samples)


class _Batches:
    """The batches of a loader as it was before it was divided. Cutting it into lanes adds no incomplete ones."""

    def __init__(self, loader: Any, ask: Ask, slot: int, may_cut: bool) -> None:
        self.resumed_items = 0
        self._loader = copy.copy(loader)
        self._loader._iterator = None
        self._leftovers: list[Any] = []
        shards = find_shards(loader.dataset)
        self._shards = shards if shards and may_cut else Shards()
        lanes = self._shards.total // self._shards.mixed // max(1, loader.num_workers)
        stream = Stream(
            open=self._open,
            batch=loader.batch_size or 1,
            lanes=max(1, min(lanes, LANES_MAX)),
            lanes_max=self._shards.total,
            may_be_random=shards is None,
        )
        self.reader = Reader(stream, ask, slot)

    def epoch(self) -> Iterator[Any]:
        loader = self._loader
        if self.resumed_items:
            self.reader.resume_at(self.resumed_items)
            self.resumed_items = 0
        for batch in self.reader.epoch():
            if not isinstance(batch, _Leftover):
                yield batch
                continue
            self._leftovers += batch.samples
            if len(self._leftovers) >= loader.batch_size:
                samples, self._leftovers = self._leftovers[: loader.batch_size], self._leftovers[loader.batch_size :]
                yield loader.collate_fn(samples)
        if self._leftovers and self.reader.had_whole_pass:
            samples, self._leftovers = self._leftovers, []
            if not loader.drop_last:
                yield loader.collate_fn(samples)

    def _open(self, pass_number: int, lane: int, lanes: int) -> Iterable[Any]:
        loader = self._loader
        if lanes > 1 and self._shards.cut is not None:
            loader = copy.copy(loader)
            workers = min(loader.num_workers, self._shards.total // lanes)
            vars(loader).update(dataset=self._shards.cut(lane, lanes), num_workers=workers, persistent_workers=False)
            if loader.batch_size:
                collate = partial(_collate_if_full, loader.collate_fn, loader.batch_size)
                vars(loader).update(collate_fn=collate, drop_last=False)
        if hasattr(loader.dataset, "set_epoch"):  # the members' trainers count epochs differently
            loader.dataset.set_epoch(pass_number)
        return loader
