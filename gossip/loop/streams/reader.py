"""Reads the items of a stream that this member has claimed, and skips the others."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from gossip.loop.streams import signatures
from gossip.loop.streams.bulletin import Bulletin, Share
from gossip.loop.streams.claims import PassEnd, Turn

NEW_DURATION_SHARE = 0.1  # weight of the latest item in the mean duration; accumulated batches are fetched in bursts

# Calls a function with the member's bulletin in the process that has one, and returns its result in all that read.
Ask = Callable[[Callable[[Bulletin], Any]], Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Stream:
    """Data that are read in order.

    Attributes:
        open: Returns the items of a lane from its beginning, given the pass, the lane and the number of lanes.
        batch: The samples in an item; 1 if unknown.
        lanes: Into how many lanes this member would cut it, of at most `lanes_max`.
        may_be_random: Whether each member may have an order of its own, which makes skipping useless.
        is_repeatable: False for an iterator, which has only one pass.
    """

    open: Callable[[int, int, int], Iterable[Any]]
    batch: int = 1
    lanes: int = 1
    lanes_max: int = 1
    may_be_random: bool = True
    is_repeatable: bool = True


class Reader:
    """This member's part of a stream. An iteration that is broken off is continued by the next one.

    Attributes:
        had_whole_pass: Whether this member alone has read the pass that has ended last.
    """

    def __init__(self, stream: Stream, ask: Ask, slot: int = 0) -> None:
        self.had_whole_pass = False
        self._stream, self._ask, self._slot = stream, ask, slot
        self._share: Share | None = None
        self._items: Iterator[Any] = iter(())
        self._lane: tuple[int, ...] = ()  # the arguments with which `_items` were opened
        self._read = self._taken = 0  # the items read in the lane, and those used in the pass
        self._checksums: list[list[tuple[int, bool]]] = []
        self._item_s, self._returned_at = 0.0, time.perf_counter()
        self._is_spent = False
        self._repeats_due = 0.0  # the other members' items that this one should use too
        self._postponed: Turn | None = None
        self._lock = threading.Lock()  # TensorFlow prefetches on several threads

    def epoch(self) -> Iterator[Any]:
        """Yield as many items as a pass has, so that a trainer's epochs last as long as it has planned.

        Together with other members, that takes several passes. Alone, it is one.
        """
        count = length = 0
        while not (self._is_spent or 0 < length <= count):
            if not isinstance(item := self._next(), PassEnd):
                count += 1
                yield item
            elif not item.items:
                return
            elif count:
                length = item.items

    __iter__ = epoch

    def endless(self) -> Iterator[Any]:
        """Yield items until the stream has no more in any pass."""
        while not self._is_spent:
            if not isinstance(item := self._next(), PassEnd):
                yield item
            elif not item.items:
                return

    def resume_at(self, items: int) -> None:
        """Drop the first items, which a checkpoint has trained on, unless the swarm knows how far the stream is."""
        if self._with_share(lambda share: share.is_new):
            for _ in islice(self.endless(), items):
                pass

    def close(self) -> None:
        """Release the open lane, with its files and workers."""
        self._items, self._lane = iter(()), ()

    def _next(self) -> Any:
        """Return this member's next item, or a PassEnd."""
        with self._lock:
            self._item_s += NEW_DURATION_SHARE * (time.perf_counter() - self._returned_at - self._item_s)
            while isinstance(turn := self._next_turn(), Turn):
                try:
                    if self._read < turn.item and self._repeats_due >= 1:
                        self._repeats_due, self._postponed = self._repeats_due - 1, turn
                    elif not self._skip_to(turn.item):
                        continue
                    self._returned_at = time.perf_counter()  # skipping says nothing about this member's pace
                    item = self._read_item()
                except StopIteration:
                    self._postponed = None
                    self._with_share(lambda share: share.claims.on_lane_end(self._read))
                else:
                    self._taken += 1
                    return item
            self.had_whole_pass, self._taken = self._taken >= turn.items, 0
            self._is_spent, self._checksums = not self._stream.is_repeatable, []
            self.close()
            return turn

    def _next_turn(self) -> Turn | PassEnd:
        """Take a turn, and open its lane."""
        if (turn := self._postponed) is not None:
            self._postponed = None
            return turn
        taken = self._with_share(lambda share: share.take(self._item_s, self._signature))
        if not self._stream.is_repeatable:
            self._repeats_due += self._with_share(lambda share: share.repeats_per_item)
        if isinstance(taken, Turn) and taken[:3] != self._lane:
            self.close()
            self._items, self._lane = iter(self._stream.open(*taken[:3])), taken[:3]
            self._read, self._checksums = 0, []
        return taken

    def _skip_to(self, item: int) -> bool:
        """Skip the other members' items. Return False instead if this member turns out to have an order of its own."""
        while self._read < min(item, signatures.SIGNED_ITEMS):
            self._read_item()
        if self._read < item and not self._with_share(
            lambda share: share.claims.must_skip(self._signature, self._read)
        ):
            return False
        while self._read < item:
            self._read_item()
        return True

    def _read_item(self) -> Any:
        item = next(self._items)
        self._read += 1
        if self._read <= signatures.SIGNED_ITEMS and self._stream.may_be_random:
            self._checksums.append(signatures.checksums(item))
        return item

    @property
    def _signature(self) -> bytes:
        return signatures.signature(*self._checksums) if len(self._checksums) == signatures.SIGNED_ITEMS else b""

    def _with_share[Result](self, action: Callable[[Share], Result]) -> Result:
        def act(bulletin: Bulletin) -> Result:
            if self._share is None:
                stream = self._stream
                self._share = bulletin.share(self._slot, stream.batch, stream.lanes, stream.lanes_max)
            return action(self._share)

        result: Result = self._ask(act)
        return result
