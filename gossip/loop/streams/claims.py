"""Decides which member trains on which part of a stream. Knows neither the data, nor a clock, nor the network.

A member claims the next block of positions that nobody has claimed, and publishes that. So fast members take more,
and a latecomer begins where the others are. Each block is claimed one block ahead: if two members claim the same, they
find out before they use it. A member that leaves takes at most two blocks with it.

A stream with shards is cut into *lanes*, which can be read independently. A member reads a lane of its own while there
is one, and then helps in another member's. A *pass* ends when every lane has been read to its end.
"""

from collections.abc import Sequence
from typing import Annotated, NamedTuple

import msgspec

from gossip.loop.streams.signatures import LEAVES_MAX, is_same_order

LANES_MAX = 16  # more would spare a little reading at the end of a pass, but lengthen every status
NO_LANE = -1

Count = Annotated[int, msgspec.Meta(ge=0, lt=2**48)]
Block = tuple[Count, Count]  # the first position, and the one after the last
EMPTY: Block = (0, 0)


class Record(msgspec.Struct, array_like=True):
    """What a member publishes of one stream. Positions count samples, so that batch sizes may differ.

    Attributes:
        member: Of two members that claim the same block, the lower number keeps it.
        batch: The positions that one item of the stream covers.
        frontiers: For each lane, the first position that nobody has claimed, or its length if it is finished.
        finished: A bit for each lane whose end some member has reached.
        since: From this position up to `current`, the member has used everything. A slow peer may look only later.
        signature: Of the first items of `lane`; empty until these are read.
        is_apart: This member's order is its own, so its positions mean nothing to others.
    """

    member: Count
    batch: Count
    frontiers: Annotated[list[Count], msgspec.Meta(min_length=1, max_length=LANES_MAX)]
    pass_number: Annotated[int, msgspec.Meta(ge=0, lt=2**30)] = 0
    finished: Annotated[int, msgspec.Meta(ge=0, lt=2**LANES_MAX)] = 0
    lane: Annotated[int, msgspec.Meta(ge=NO_LANE, lt=LANES_MAX)] = NO_LANE
    current: Block = EMPTY
    reserved: Block = EMPTY
    since: Count = 0
    signature: Annotated[bytes, msgspec.Meta(max_length=2 * LEAVES_MAX)] = b""
    is_apart: bool = False


class Turn(NamedTuple):
    """The item that a member trains on next. `item` counts the items of the lane."""

    pass_number: int
    lane: int
    lanes: int
    item: int


class PassEnd(NamedTuple):
    """A pass is over. All members together had so many `items` in it."""

    items: int


class Claims:
    """One member's claims on one stream.

    Args:
        own: The record to begin with, which is then kept current.
        lanes_max: Into how many lanes the stream can be cut, if a peer has chosen another number.
    """

    def __init__(self, own: Record, lanes_max: int = 1) -> None:
        self.own = own
        self._lanes_max = lanes_max
        self._position = own.current[0]
        self._signatures = {own.signature} - {b""}  # that others have found in our lane, or we before a restart
        self._has_begun = own.lane != NO_LANE
        self._pass_items = 0  # of the last pass that was seen to its end

    def take(self, peers: Sequence[Record], block_items: int) -> Turn | PassEnd:
        """Return the next turn, given the peers' latest records and the number of items for a new block."""
        own = self.own
        peers = self._comparable(peers)
        newest = max((peer.pass_number for peer in peers), default=0)
        if own.lane == NO_LANE and newest > own.pass_number:  # a pass that we have not entered would seem empty
            self.begin_pass(newest)
        self._has_begun = True
        peers = [peer for peer in peers if peer.pass_number == own.pass_number]
        for peer in peers:
            self._merge(peer)
        if own.lane != NO_LANE and self._is_finished(own.lane):  # spares reading up to an end that is known
            beyond = own.frontiers[own.lane]
            own.current = own.current if self._position < beyond else EMPTY
            own.reserved = own.reserved if own.reserved[0] < beyond else EMPTY
        is_open = newest <= own.pass_number and self._should_stay(peers)
        if self._position >= own.current[1]:
            own.current, own.reserved = own.reserved, EMPTY
            if own.current == EMPTY and not is_open:
                if newest > own.pass_number or not self._enter_lane(peers):
                    return self._end_pass(max(newest, own.pass_number + 1))
                is_open = True
            own.current = self._claim(block_items) if own.current == EMPTY else own.current
            own.since = own.since if own.current[0] == self._position else own.current[0]
            self._position = own.current[0]
        if is_open and own.reserved == EMPTY:
            own.reserved = self._claim(block_items)
        self._position += own.batch
        return Turn(own.pass_number, own.lane, len(own.frontiers), self._position // own.batch - 1)

    def on_lane_end(self, items: int) -> None:
        """Record that our lane has only so many items."""
        own = self.own
        own.frontiers[own.lane] = items * own.batch
        own.finished |= 1 << own.lane
        own.current = own.reserved = EMPTY

    def must_skip(self, signature: bytes, items_read: int) -> bool:
        """Return whether our lane has the order that the others read. If not, go on alone after `items_read`."""
        if not self._signatures or any(is_same_order(signature, other) for other in self._signatures):
            return True
        own = self.own
        own.is_apart, own.finished, own.current, own.reserved = True, 0, EMPTY, EMPTY
        own.frontiers[own.lane] = items_read * own.batch
        self._signatures.clear()
        return False

    def begin_pass(self, number: int, lanes: int = 0) -> None:
        """Give up all claims, and forget those of the others."""
        own = self.own
        own.pass_number, own.frontiers, own.finished = number, [0] * (lanes or len(own.frontiers)), 0
        own.lane, own.current, own.reserved, own.signature = NO_LANE, EMPTY, EMPTY, b""
        self._signatures.clear()

    def _end_pass(self, next_number: int) -> PassEnd:
        """Begin another pass. Of one that the others have left, we may know only the beginning."""
        own = self.own
        items = sum(own.frontiers) // own.batch
        if all(map(self._is_finished, range(len(own.frontiers)))):
            self._pass_items = items
        self.begin_pass(next_number)
        return PassEnd(max(items, self._pass_items))

    def _comparable(self, peers: Sequence[Record]) -> list[Record]:
        """Return the peers whose positions mean the same as ours, after adopting the swarm's number of lanes."""
        own = self.own
        peers = [peer for peer in peers if not (own.is_apart or peer.is_apart)]
        first = min(peers, key=lambda peer: peer.member, default=own)
        is_ahead = first.member < own.member or not self._has_begun
        if is_ahead and len(own.frontiers) != len(first.frontiers) <= self._lanes_max:
            self.begin_pass(own.pass_number, len(first.frontiers))
        return [peer for peer in peers if len(peer.frontiers) == len(own.frontiers)]

    def _merge(self, peer: Record) -> None:
        own = self.own
        for lane, frontier in enumerate(peer.frontiers):
            if not self._is_finished(lane):
                is_finished = peer.finished >> lane & 1
                own.frontiers[lane] = frontier if is_finished else max(frontier, own.frontiers[lane])
                own.finished |= is_finished << lane
        if peer.lane != own.lane:
            return
        self._note_signature(peer)
        own.reserved = self._without(own.reserved, (peer.since, peer.current[1]))
        if peer.member < own.member:
            own.reserved = self._without(own.reserved, peer.reserved)
            if (rest := self._without((self._position, own.current[1]), peer.current)) == EMPTY:
                own.current = EMPTY
            if rest[0] > self._position:
                own.since = self._position = rest[0]

    def _note_signature(self, peer: Record) -> None:
        if peer.signature and peer.batch == self.own.batch and len(self._signatures) < LANES_MAX:
            self._signatures.add(peer.signature)

    def _without(self, block: Block, taken: Block) -> Block:
        """Return what remains of a block behind a part that another member has taken."""
        start = self._aligned(taken[1]) if block[0] < taken[1] and taken[0] < block[1] else block[0]
        return (start, block[1]) if start < block[1] else EMPTY

    def _should_stay(self, peers: Sequence[Record]) -> bool:
        """Return whether to claim more of our lane. Two members that have entered one at the same time part again."""
        own = self.own
        if own.lane == NO_LANE or self._is_finished(own.lane):
            return False
        gives_way = any(peer.lane == own.lane and peer.member < own.member for peer in peers)
        return not (gives_way and self._readers_by_lane(peers)[0][0] == 0)

    def _enter_lane(self, peers: Sequence[Record]) -> bool:
        """Choose the first of the unfinished lanes that have the fewest readers. Return False if there is none."""
        if not (lanes := self._readers_by_lane(peers)):
            return False
        self.own.lane, self.own.signature, self._position = lanes[0][1], b"", -1
        self._signatures.clear()
        for peer in peers:
            if peer.lane == self.own.lane:
                self._note_signature(peer)
        return True

    def _readers_by_lane(self, peers: Sequence[Record]) -> list[tuple[int, int]]:
        lanes = (lane for lane in range(len(self.own.frontiers)) if not self._is_finished(lane))
        return sorted((sum(peer.lane == lane for peer in peers), lane) for lane in lanes)

    def _claim(self, items: int) -> Block:
        own = self.own
        start = self._aligned(own.frontiers[own.lane])
        own.frontiers[own.lane] = stop = start + items * own.batch
        return start, stop

    def _aligned(self, position: int) -> int:
        return position + -position % self.own.batch

    def _is_finished(self, lane: int) -> bool:
        return bool(self.own.finished >> lane & 1)
