"""Publishes what a member knows of its data in its status, and reads what its peers have published."""

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import msgspec

from gossip.loop.node import BackgroundNode
from gossip.loop.streams.claims import NO_LANE, Claims, PassEnd, Record, Turn
from gossip.swarm.engine import Engine
from gossip.swarm.protocol.interface.messages import STREAMS_BYTES_MAX, Status
from gossip.util.atomic_files import write_atomically

# A block lasts this long for each peer, so that news of a claim arrive before it is used, and traffic stays flat.
BLOCK_S = 0.25
# But it has at most this share of the run, since a member that leaves takes its blocks with it, unless that is shorter
# than a round trip may take.
BLOCK_SHARE_MAX, BLOCK_MIN_S = 0.01, 0.15
SAVE_EVERY_SHARE = 0.005  # of the run; a member that continues alone repeats or misses about so much
# A peer's positions are ignored beyond so many items for each of the run's steps so far, and for some more steps.
ITEMS_PER_STEP_MAX, SLACK_STEPS = 1024, 64


class Bulletin:
    """A member's line to its peers about data. `node` returns its node, which is replaced when layers are unfrozen."""

    def __init__(self, node: Callable[[], BackgroundNode]) -> None:
        self._node = node
        self._shares: dict[int, Share] = {}
        self._fields: dict[str, bytes] = {}

    @property
    def peers(self) -> list[Status]:
        """The statuses of the other members, except those that the swarm ignores."""
        return [status for status in self._node().others if not status.is_ignored]

    def refresh(self) -> None:
        """Make `peers` current."""
        self._node().refresh()

    def post(self, **fields: bytes) -> None:
        """Set fields of this member's status, and tell the neighbours at once if that changes it."""

        def publish(engine: Engine) -> None:
            engine.node.membership.set_status(**changed)
            engine.act(lambda now: engine.node.membership.broadcast_updates(engine.node.links.up))

        if (changed := self._fields | fields) != self._fields:
            self._fields = changed
            self._node().call(publish, timeout_s=0.0)

    def has_posted(self, field: str) -> bool:
        return field in self._fields

    def share(self, slot: int, batch: int, lanes: int, lanes_max: int) -> Share:
        """Return this member's share of the loop's stream with the number `slot`. See `Claims` for the rest.

        A stream that replaces another one in its slot, as a loader that is made for each epoch, begins a new pass.
        """
        own = Record(int.from_bytes(self._node().key[:4]), batch, [0] * lanes)
        earlier = self._shares.get(slot)
        self._shares[slot] = share = Share(self, self._node, slot, own, lanes_max, earlier)
        return share

    def post_shares(self) -> None:
        records = {slot: share.claims.own for slot, share in sorted(self._shares.items())}
        while len(encoded := msgspec.msgpack.encode(records)) > STREAMS_BYTES_MAX:
            records.popitem()
        self.post(streams=encoded)


class Share:
    """A member's claims on one stream, which follow its peers' and are saved in its run folder.

    The file holds a record for many values of the progress, because the model that a restarted member continues from
    may be older than its last claim.
    """

    def __init__(
        self,
        bulletin: Bulletin,
        node: Callable[[], BackgroundNode],
        slot: int,
        own: Record,
        lanes_max: int,
        earlier: Share | None,
    ) -> None:
        self._bulletin, self._node, self._slot = bulletin, node, slot
        self._file = Path(node().folder or "") / f"stream-{slot}.json"
        self._history: list[tuple[float, Record]] = earlier._history if earlier else self._load()
        self._first_pass: int | None = None
        self._block_items = 1
        self._is_per_epoch = earlier is not None
        bulletin.refresh()
        peers = self._peers(own.batch)
        self.is_new = not (earlier or self._history or peers)  # nobody is known to have read any of the stream
        if earlier is not None:
            last = earlier.claims.own
            own.is_apart = last.is_apart
            own.pass_number = last.pass_number + (last.pass_number == earlier._first_pass)
        elif self._history and all(peer.is_apart for peer in peers):
            saved = self._history[-1][1]
            if saved.batch == own.batch and saved.lane < len(saved.frontiers) <= lanes_max:
                own = _copy(saved)
        self.claims: Claims = Claims(own, lanes_max)

    @property
    def repeats_per_item(self) -> float:
        """How many of the others' items to use for each own one, if the stream is an iterator made for one epoch.

        Steps in a swarm count less than in full, so the epoch would end too early, and such a stream has no next pass.
        """
        worths = [status.worth for status in self._bulletin.peers if status.step]
        return min(len(worths), len(worths) / max(sum(worths), 1e-6) - 1) if worths and self._is_per_epoch else 0.0

    def take(self, item_s: float, signature: bytes) -> Turn | PassEnd:
        """Return the next turn, given the seconds that this member needs for an item, and its lane's signature."""
        node, own = self._node(), self.claims.own
        own.signature = signature or own.signature
        peers = self._peers(own.batch)
        rate = 1 / max(item_s, 1e-6)
        items = min(rate * BLOCK_S * max(1, len(peers)), max(BLOCK_SHARE_MAX * node.total_steps, rate * BLOCK_MIN_S))
        claimed = own.reserved
        turn = self.claims.take(peers, max(1, min(int(items), self._block_items)))
        if own.reserved != claimed:  # blocks grow slowly, since a loop that prefetches seems fast at first
            self._block_items = min(2 * self._block_items, 1 + int(items))
        if self._first_pass is None and isinstance(turn, Turn):
            self._first_pass = turn.pass_number
        self._bulletin.post_shares()
        if own.lane != NO_LANE and node.progress >= SAVE_EVERY_SHARE + (self._history[-1][0] if self._history else 0):
            self._save()
        return turn

    def _peers(self, batch: int) -> list[Record]:
        node = self._node()
        limit = ITEMS_PER_STEP_MAX * (node.progress * node.total_steps + SLACK_STEPS) * batch
        records = (_decode(status.streams).get(self._slot) for status in self._bulletin.peers)
        return [peer for peer in records if peer and max(*peer.frontiers, *peer.current, *peer.reserved) < limit]

    def _save(self) -> None:
        self._history.append((self._node().progress, _copy(self.claims.own)))
        with suppress(OSError):  # a full disk is reported when the model is saved
            write_atomically(self._file, msgspec.json.encode(self._history), durable=False)

    def _load(self) -> list[tuple[float, Record]]:
        try:
            history = msgspec.json.decode(self._file.read_bytes(), type=list[tuple[float, Record]])
        except OSError, msgspec.DecodeError:
            return []
        return [entry for entry in history if entry[0] <= self._node().progress]


def _copy(record: Record) -> Record:
    return msgspec.structs.replace(record, frontiers=list(record.frontiers))


@lru_cache(256)
def _decode(streams: bytes) -> dict[int, Record]:
    """Parse `Status.streams`. Malformed records count as none."""
    try:
        return msgspec.msgpack.decode(streams, type=dict[int, Record])
    except msgspec.DecodeError, RecursionError:
        return {}
