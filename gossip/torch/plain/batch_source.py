"""Draws a member's batches for `swarm.batches`, whose epochs end early when other members make a part of them."""

import itertools
from collections.abc import Callable, Iterator, Sized
from contextlib import suppress
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from gossip.loop.streams.reader import Reader
from gossip.torch.plain.interface import LoopSwarm
from gossip.torch.sampler import SwarmSampler
from gossip.torch.sharding import ShardedBatches, divide_loader, is_shuffled
from gossip.torch.streams import inner_loader, is_stream, stream_of


class Batches:
    """Stands in for a loader, and iterates over it with `iterate`."""

    def __init__(self, loader: Any, iterate: Callable[[Any], Iterator[Any]]) -> None:
        vars(self).update(_loader=loader, _iterate=iterate)

    def __iter__(self) -> Iterator[Any]:
        return self._iterate(self._loader)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._loader, name, value)


class BatchSource:
    """A loader, divided among the members until `close` unless this member has its own data.

    A sequence of batches begins at `share_done` of its length, since the others have made that part of the epoch.
    """

    def __init__(self, loader: Any, swarm: LoopSwarm, share_done: float) -> None:
        self._loader = self._divided = loader
        self._has_own_data = swarm.has_own_data
        self._position: Iterator[Any] = iter(())
        self.close: Callable[[], None] = lambda: None
        inner = inner_loader(loader)
        is_indexed = isinstance(inner, DataLoader) and not is_stream(inner)
        self._is_shuffled = is_indexed and is_shuffled(inner)
        if self._has_own_data:
            with suppress(AttributeError, TypeError):
                swarm.on_dataset(len(inner.dataset), is_shared=False)
        elif is_indexed and isinstance(inner.sampler, SwarmSampler):
            self._is_shuffled = True
        elif isinstance(inner, DataLoader):
            self.close = divide_loader(loader, swarm)
        elif isinstance(loader, Sized) and hasattr(loader, "__getitem__") and not isinstance(loader, IterableDataset):
            if not len(loader):
                return
            self._divided = ShardedBatches(loader, shard := swarm.sampler(loader))
            done = sum(map(shard.owns, range(int(share_done * len(loader)))))
            self._position = itertools.islice(self._divided, done, None)
        elif not swarm.is_private:
            swarm.on_dataset(0, is_shared=True)
            self._divided = reader = Reader(stream_of(loader), swarm.with_bulletin)
            self.close = reader.close

    def is_of(self, loader: Any) -> bool:
        return loader is self._loader or (isinstance(loader, range) and loader == self._loader)

    def epoch(self, repeats: Callable[[], bool]) -> Iterator[Any]:
        """Yield as many batches as the loader has, and then more of a member's own data while `repeats()`.

        Data in a fixed order continue where the last epoch has ended, or their last part would never be reached.
        """
        try:
            length = len(self._loader)
        except TypeError:
            yield from self._divided
            return
        if self._is_shuffled:
            self._position = iter(())
        for number in itertools.count():
            if number >= length and not (self._has_own_data and repeats()):
                return
            if (batch := next(self._position, self)) is self:
                self._position = iter(self._divided)
                if (batch := next(self._position, self)) is self:
                    return
            yield batch
