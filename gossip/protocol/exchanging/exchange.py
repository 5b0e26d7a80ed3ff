"""Pairwise exchange: offered -> answered -> mixed, or given up.

Knows exchange ids, peers, deadlines and how many exchanges may be open. Does not know arrays, sockets or clocks: bodies
pass through untouched, and `now` (seconds, monotonic) is always an argument. Methods return effects. The engine has
them carried out, by the trainer or a link, and reports back through `on_offer_ready`, `on_answer_ready` and `on_mixed`.

One rule governs all of this: an answer is a displacement that the peer has already applied to its own model, so we
apply our half exactly once per exchange id, however late the answer comes. A deadline therefore frees the slot and the
blocks, never the id. The id of an unanswered offer is forgotten only when more than LATE_MAX are waiting, and the log
names each. If an answer never comes, only the peer has moved: a difference remains, which later exchanges remove.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from gossip.protocol.exchanging.config import DEFAULTS, DeadlineConfig
from gossip.protocol.exchanging.queueing_delay import lag, stamp
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.bookkeeping import Backoff, SmoothedTime, put_newest
from gossip.protocol.interface.events import Effect, Emit
from gossip.protocol.interface.messages import Header, PayloadKind, Refusal

OPEN_MAX = 4  # exchanges that a node may have open at once
OPEN_MIN = 2  # fewest exchanges per congestion window: one can be sent while the other waits for its answer
LATE_MAX = 64  # late exchanges that are remembered
SERVED_MAX = 512  # answered ids that are remembered, so that a duplicated offer does not move our model twice
ANSWERING_MAX = 8  # offers that are answered at once; further ones are refused as BUSY
ROUND_TRIPS_MAX = 64  # peers whose round trips are remembered


@dataclass(slots=True)
class _Exchange:
    """One exchange that we began."""

    peer: bytes
    fraction: float  # share of the model
    began_at: float
    deadline: float  # infinite once it is given up or answered
    sent: bool = False
    given_up: bool = False  # its answer is still applied if it comes
    sent_at: float = math.inf
    mixing: bool = False  # its answer is being applied


@dataclass(frozen=True, slots=True)
class Counts:
    """How many exchanges there are in each state."""

    open: int  # begun and not given up
    late: int  # given up, but remembered for a late answer
    answering: int  # offers of peers that are being answered


class Exchanges:
    """The exchanges that this node has begun, and the offers that it answers."""

    def __init__(
        self,
        incarnation: int = 0,
        first_id: int = 1,
        bits: int = 4,
        key: bytes = b"",
        config: DeadlineConfig = DEFAULTS.deadlines,
    ) -> None:
        """Start with no open exchanges.

        Args:
            incarnation: This node's incarnation, for payload headers.
            first_id: The first exchange id. Should be random, so that a restarted node does not reuse ids.
            bits: Bits per parameter in our offers. Peers choose their own.
            key: This node's public key.
            config: Timeouts and back-off.
        """
        self.completed = 0  # including those answered late
        self.failed = 0  # given up, refused or undecodable; one that is answered late also counts as completed
        self.answered = 0
        self.blocks_offered = 0  # in completed exchanges
        self._incarnation = incarnation
        self._next_id = first_id
        self._bits = bits
        self._key = key
        self._config = config
        self._initiated: dict[int, _Exchange] = {}  # by exchange id, in the order they began
        self._served: dict[tuple[bytes, int, int], None] = {}
        self._answering: dict[tuple[bytes, int], tuple[Header, int]] = {}  # the offer's header, and its `lag`
        self._trips: dict[bytes, SmoothedTime] = {}  # per peer, since a peer with slow steps answers later
        self._overall_trip = SmoothedTime()  # over all peers, for one that has not been measured
        # Time from choosing an offer's blocks to applying its answer, for a typical peer; 0 if unknown. It is read a
        # dozen times for each exchange.
        self.round_trip_s = 0.0
        self._overdue_s = math.inf  # time after which a typical peer's answer is overdue
        self._backoffs: dict[bytes, Backoff] = {}  # of peers that refused

    # -- Queries -------------------------------------------------------------------------------------

    def round_trip_with(self, peer: bytes) -> float:
        """Returns `round_trip_s` of `peer`, or of a typical peer if this one has not been measured."""
        trip = self._trips.get(peer)
        return self.round_trip_s if trip is None else trip.mean_s

    @property
    def share_preparing(self) -> float:
        """The total model fraction in offers that are being encoded. Their bytes are not counted as sent yet."""
        return sum(
            exchange.fraction for exchange in self._initiated.values() if not exchange.sent and not exchange.given_up
        )

    @property
    def share_under_way(self) -> float:
        """The total model fraction in all open exchanges."""
        return sum(exchange.fraction for exchange in self._initiated.values() if not exchange.given_up)

    def longest_wait_s(self, now: float) -> float:
        """Returns the typical round-trip time or the age of the newest unanswered offer, whichever is longer."""
        waits = [
            now - exchange.sent_at for exchange in self._initiated.values() if exchange.sent and not exchange.given_up
        ]
        return max(self.round_trip_s, min(waits, default=0.0))

    def share_under_way_with(self, peer: bytes) -> float:
        """Returns the total model fraction in open exchanges with `peer`."""
        return sum(
            exchange.fraction
            for exchange in self._initiated.values()
            if not exchange.given_up and exchange.peer == peer
        )

    def offered_fraction(self, exchange_id: int) -> float | None:
        """Returns the share of the model in an exchange that we began; None if it is closed."""
        exchange = self._initiated.get(exchange_id)
        return None if exchange is None else exchange.fraction

    def peer_of(self, exchange_id: int) -> bytes | None:
        """Returns the partner in an exchange that we began; None if it is closed."""
        exchange = self._initiated.get(exchange_id)
        return None if exchange is None else exchange.peer

    def pending_offer(self, peer: bytes, exchange_id: int) -> tuple[float, float] | None:
        """Returns when an offer was sent, and its share of the model; None unless `peer` still has to answer it."""
        exchange = self._initiated.get(exchange_id)
        if exchange is None or exchange.peer != peer or not exchange.sent or exchange.mixing:
            return None
        return exchange.sent_at, exchange.fraction

    def state_dict(self) -> dict[str, int]:
        """Returns the counts that continue after a restart; open exchanges do not."""
        return {"completed": self.completed, "failed": self.failed, "answered": self.answered}

    def restore(self, state: Mapping[str, int]) -> None:
        self.completed = state["completed"]
        self.failed = state["failed"]
        self.answered = state["answered"]

    def open_partners(self) -> list[bytes]:
        return [exchange.peer for exchange in self._initiated.values() if not exchange.given_up]

    def counts(self) -> Counts:
        open_count = len(self.open_partners())
        return Counts(open_count, len(self._initiated) - open_count, len(self._answering))

    def next_deadline(self) -> float:
        return min((exchange.deadline for exchange in self._initiated.values()), default=math.inf)

    # -- Exchanges we begin --------------------------------------------------------------------------

    def begin(
        self,
        peer: bytes,
        fraction: float,
        every_s: float,
        now: float,
        with_momentum: bool = False,
        slots: int = OPEN_MAX,
        bits: int | None = None,
        **offer_options: Any,
    ) -> list[Effect]:
        """Starts an exchange if a slot is free.

        Args:
            peer: The partner.
            fraction: The fraction of the model to offer.
            every_s: The time between two exchanges.
            now: The current time in seconds.
            with_momentum: Whether to average the momentum too.
            slots: How many exchanges may be open at once.
            bits: Bits per parameter, or None for this node's default.
            **offer_options: Other fields of `PickBlocks`.
        """
        # An exchange with a slow peer does not count, so it cannot block the others.
        slots_in_use = sum(
            not exchange.given_up and now - exchange.began_at <= self._overdue_s
            for exchange in self._initiated.values()
        )
        if slots_in_use >= slots or len(self.open_partners()) >= OPEN_MAX:
            return [Emit("exchange_skipped", {"why": "as many are open as are useful", "open": slots})]
        exchange_id = self._next_id
        self._next_id += 1
        # Blocks whose answer is awaited are not offered again once a round trip takes longer than the time between two
        # exchanges. Without this rule four nodes that offer everything every 4 steps diverge when an answer takes
        # 8 steps. With shorter round trips it changes nothing.
        skip_in_flight = self.round_trip_s > every_s or any(
            not exchange.given_up and (now - exchange.began_at > every_s or not self.round_trip_s)
            for exchange in self._initiated.values()
        )
        timeout_s = self._timeout_s(self._trips.get(peer, self._overall_trip))
        self._initiated[exchange_id] = _Exchange(peer, fraction, now, now + timeout_s)
        pick = ev.PickBlocks(
            exchange_id, fraction, skip_in_flight, with_momentum, bits or self._bits, peer=peer, **offer_options
        )
        return [*self._evict(), pick]

    def on_offer_ready(self, exchange_id: int, body: bytes | None, step: int, now: float) -> list[Effect]:
        exchange = self._initiated.get(exchange_id)
        if exchange is None:
            return []
        if body is None or exchange.given_up:
            # The offer was never sent, so no answer can come, and the id need not be remembered.
            del self._initiated[exchange_id]
            why = "its deadline passed before it was sent" if exchange.given_up else "no block is free to be offered"
            return [ev.Forget(exchange_id), Emit("exchange_skipped", {"why": why})]
        exchange.sent = True
        exchange.sent_at = now
        header = Header(PayloadKind.OFFER, self._incarnation, exchange_id, step, stamp(now))
        return [ev.SendPayload(exchange.peer, header, body)]

    def on_answer(self, peer: bytes, header: Header, body: bytes) -> list[Effect]:
        """Applies an answer once per exchange, however late: the peer has already moved by the same amount.

        A second answer, one that was not asked for, or one from another peer changes nothing.
        """
        if not self.pending_offer(peer, header.number):
            return [self._dropped_event("answer", peer, header.number)]
        if header.incarnation != self._incarnation:
            # It answers an offer from before our restart, with other blocks and ranges than the one we remember.
            return [self._dropped_event("answer of a former start", peer, header.number)]
        exchange = self._initiated[header.number]
        exchange.mixing = True
        exchange.deadline = math.inf
        return [ev.Apply(peer, header, body)]

    def on_mixed(self, event: ev.Mixed, now: float) -> list[Effect]:
        exchange = self._initiated.pop(event.exchange_id, None)
        if exchange is None:
            return []
        self.completed += 1
        self.blocks_offered += event.blocks
        self._backoffs.pop(exchange.peer, None)
        self._measure(exchange.peer, now - exchange.began_at)
        fields = {"id": event.exchange_id, "peer": exchange.peer.hex()[:8], **_block_counts(event)}
        return [
            Emit("exchange_mixed", fields | {"seconds": round(now - exchange.began_at, 4), "late": exchange.given_up})
        ]

    def is_backing_off(self, peer: bytes, now: float) -> bool:
        """Returns whether `peer` has refused an offer so recently that another one would be wasted."""
        return peer in self._backoffs and now < self._backoffs[peer].until

    def on_refusal(self, peer: bytes, exchange_id: int, code: str, now: float) -> list[Effect]:
        if not self.pending_offer(peer, exchange_id):
            return [self._dropped_event("refusal", peer, exchange_id)]
        first_s = self._config.min_s
        max_s = self._config.backoff_max_s
        self._backoffs.setdefault(peer, Backoff(min(first_s, max_s))).fail(now, max_s)
        return self._fail(exchange_id, code)

    def on_unreadable(self, exchange_id: int, code: str) -> list[Effect]:
        """The answer could not be decoded. Only the peer has moved, so a difference remains between the models."""
        return self._fail(exchange_id, code) if exchange_id in self._initiated else []

    def on_link_down(self, peer: bytes) -> list[Effect]:
        """Frees slots and blocks, but keeps the ids: answers of `peer` can still come over another link."""
        if self._trips.pop(peer, None) is not None:
            self._update_round_trip()
        self._backoffs.pop(peer, None)
        lost = [
            number
            for number, exchange in self._initiated.items()
            if exchange.peer == peer and exchange.deadline < math.inf
        ]
        return [effect for number in lost for effect in self._give_up(number, "link lost")]

    def on_tick(self, now: float) -> list[Effect]:
        # The wait is not measured as a round trip (Karn's rule): a lost message says nothing about the network.
        # Measured, it would double the deadline each time, until every slot waits `max_s`.
        late = [number for number, exchange in self._initiated.items() if exchange.deadline <= now]
        return [effect for number in late for effect in self._give_up(number, "no answer in time")]

    # -- Exchanges we answer -------------------------------------------------------------------------

    def on_offer(
        self,
        peer: bytes,
        header: Header,
        body: bytes,
        now: float,
        is_ready: bool,
        is_busy: bool = False,
        with_momentum: bool = True,
    ) -> list[Effect]:
        """Answers or refuses an offer. A duplicate is dropped.

        An overlap with blocks that we are offering ourselves is no reason to refuse, since nodes would then starve.

        Args:
            peer: The sender.
            header: The offer's header.
            body: The encoded offer.
            now: The current time in seconds.
            is_ready: Whether this node has a trained model.
            is_busy: Whether an answer would have to wait, for example for the upload cap.
            with_momentum: Whether the peer's momentum may be averaged with ours.
        """
        key = (peer, header.incarnation, header.number)
        if key in self._served or (peer, header.number) in self._answering:
            return [self._dropped_event("offer", peer, header.number)]
        if not is_ready or is_busy or len(self._answering) >= ANSWERING_MAX:
            return self._refuse(peer, header.number, "BUSY" if is_ready else "NOT_READY")
        put_newest(self._served, key, None, SERVED_MAX)
        self._answering[peer, header.number] = header, lag(header.sent_at, now)
        return [ev.Respond(peer, header, body, self._crossing_offers(peer), with_momentum)]

    def _crossing_offers(self, peer: bytes) -> tuple[int, ...]:
        """Returns our open offers to `peer` whose blocks must stay unchanged when we answer the peer's own offer.

        If two offers of the same blocks cross on the way, each would move both models by half of their difference. The
        models would swap places instead of meeting, again and again, and what they learn meanwhile would drive them
        apart. So the node with the lower key leaves those blocks alone: the answer to its own offer moves them. Two
        nodes with half of MNIST's shards end at 58.5 % accuracy with this rule, and at 33 to 38 % without it
        (gossip simulate SPEC --nodes 2 --delay 30ms --step 3ms).
        """
        if self._key >= peer:
            return ()
        return tuple(
            number for number, exchange in self._initiated.items() if exchange.peer == peer and not exchange.given_up
        )

    def on_answer_ready(self, event: ev.AnswerReady, step: int, now: float) -> list[Effect]:
        peer = event.peer
        exchange_id = event.exchange_id
        header, offer_lag = self._answering.pop((peer, exchange_id))
        self.answered += 1
        # The offer's incarnation goes back, so that the peer can tell whether it has restarted since.
        answer = Header(PayloadKind.ANSWER, header.incarnation, exchange_id, step, stamp(now), offer_lag)
        fields = {"peer": peer.hex()[:8], "id": exchange_id, **_block_counts(event)}
        return [ev.SendPayload(peer, answer, event.body), Emit("exchange_answered", fields)]

    def on_offer_unreadable(self, peer: bytes, exchange_id: int, code: str) -> list[Effect]:
        self._answering.pop((peer, exchange_id), None)
        return self._refuse(peer, exchange_id, code)

    # -- Internals -----------------------------------------------------------------------------------

    def _refuse(self, peer: bytes, exchange_id: int, code: str) -> list[Effect]:
        fields = {"peer": peer.hex()[:8], "id": exchange_id, "code": code}
        return [ev.Send(peer, Refusal(PayloadKind.OFFER, exchange_id, code)), Emit("offer_refused", fields)]

    def _give_up(self, exchange_id: int, why: str) -> list[Effect]:
        """Frees the slot and the blocks of an exchange; a late answer is still applied."""
        exchange = self._initiated[exchange_id]
        exchange.given_up = True
        exchange.deadline = math.inf
        self.failed += 1
        fields = {"id": exchange_id, "peer": exchange.peer.hex()[:8], "why": why}
        return [ev.GiveUp(exchange_id), Emit("exchange_failed", fields)]

    def _fail(self, exchange_id: int, code: str) -> list[Effect]:
        """Closes an exchange for good: the peer has not moved, or we cannot learn how."""
        exchange = self._initiated.pop(exchange_id)
        if exchange.given_up:
            return [ev.Forget(exchange_id)]
        self.failed += 1
        fields = {"id": exchange_id, "peer": exchange.peer.hex()[:8], "why": code}
        return [ev.Forget(exchange_id), Emit("exchange_failed", fields)]

    def _evict(self) -> list[Effect]:
        """Forgets the oldest late exchange if there are more than LATE_MAX."""
        late = [
            exchange_id
            for exchange_id, exchange in self._initiated.items()
            if exchange.given_up and not exchange.mixing
        ]
        if len(late) <= LATE_MAX:
            return []
        oldest = self._initiated.pop(late[0])
        fields = {"id": late[0], "peer": oldest.peer.hex()[:8]}
        return [ev.Forget(late[0]), Emit("exchange_evicted", fields)]

    def _dropped_event(self, what: str, peer: bytes, exchange_id: int) -> Emit:
        return Emit("exchange_dropped", {"what": what, "peer": peer.hex()[:8], "id": exchange_id})

    def _measure(self, peer: bytes, seconds: float) -> None:
        """Records a round-trip time. All but the first are clipped, because the peer may have been paused."""
        put_newest(self._trips, peer, self._trips.get(peer) or SmoothedTime(), ROUND_TRIPS_MAX)
        for trip in (self._overall_trip, self._trips[peer]):
            trip.measure(min(seconds, 2 * self._timeout_s(trip)) if trip.mean_s else seconds)
        self._update_round_trip()

    def _timeout_s(self, trip: SmoothedTime) -> float:
        """Returns how long to wait for an answer."""
        config = self._config
        return min(config.max_s, max(config.min_s, trip.timeout_estimate_s)) if trip.mean_s else config.first_s

    def _update_round_trip(self) -> None:
        trips = [trip.mean_s for trip in self._trips.values()]
        self.round_trip_s = statistics.median_low(trips) if trips else 0.0
        self._overdue_s = (
            statistics.median_low(trip.timeout_estimate_s for trip in self._trips.values()) if trips else math.inf
        )


def _block_counts(event: ev.Mixed | ev.AnswerReady) -> dict[str, int]:
    return {"blocks": event.blocks, "blocks_failed": event.failed, "momentum_mixed": event.momentum_mixed}
