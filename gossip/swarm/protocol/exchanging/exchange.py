"""The state machine of an exchange.

Subtracting an answer's update from the model is called *mixing*. Each open exchange occupies one of a few *slots*.

This module tracks exchange ids, peers and deadlines. It treats message bodies as opaque bytes, and takes the monotonic
time `now` as an argument. Methods return *effects*, requests that the engine passes to the trainer or the network. The
results come back through `on_offer_ready`, `on_answer_ready` and `on_mixed`.

The peer has already applied its update when it answers. To preserve the sum of the two models, we must apply each
answer exactly once, however late it arrives. A timeout therefore frees the slot and the blocks, but the exchange id is
remembered. An id is forgotten, with a log entry, only when more than LATE_MAX answers are overdue. If an answer never
arrives, only the peer's model has changed, and later exchanges remove the remaining difference.
"""

import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from gossip.swarm.protocol.exchanging.config import DEFAULTS, DeadlineConfig
from gossip.swarm.protocol.exchanging.queueing_delay import PEERS_MAX, lag, stamp
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.bookkeeping import Backoff, SmoothedTime, put_newest
from gossip.swarm.protocol.interface.events import Effect, Emit
from gossip.swarm.protocol.interface.messages import Header, PayloadKind, Refusal

OPEN_MAX = 4  # maximum number of exchanges that a node may have open simultaneously
# A congestion window is divided into at least this many exchanges, so that one offer can be sent while another waits
# for its answer.
OPEN_MIN = 2
LATE_MAX = 64  # maximum number of timed-out exchanges that are remembered in case their answer arrives
# Number of answered offers that are remembered, so that a duplicate offer is not applied twice.
ANSWERED_OFFERS_MAX = 512
ANSWERING_MAX = 8  # maximum number of offers being answered concurrently; further offers are refused as BUSY
# Replaces OPEN_MAX and ANSWERING_MAX for a streamed model, whose exchanges take a few steps and start many at a time.
STREAMED_OPEN_MAX = 128


@dataclass(slots=True)
class _Exchange:
    """One exchange that this node started."""

    peer: bytes
    fraction: float  # share of the model
    began_at: float
    deadline: float  # infinite once the exchange is given up or answered
    sent: bool = False
    given_up: bool = False  # whether the exchange timed out or lost its connection; a late answer is still applied
    sent_at: float = math.inf
    mixing: bool = False  # whether the answer is being applied


@dataclass(frozen=True, slots=True)
class Counts:
    """How many exchanges there are in each state."""

    open: int  # started and not timed out
    late: int  # timed out, but remembered in case the answer arrives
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
        is_streamed: bool = False,
    ) -> None:
        """Start with no open exchanges.

        Args:
            incarnation: A number that distinguishes this start of the node from earlier starts, for payload headers.
            first_id: The first exchange id. Should be random, so that a restarted node does not reuse ids.
            bits: Bits per parameter in our offers. Peers choose their own.
            key: This node's public key.
            config: Timeouts and back-off.
            is_streamed: Whether the model's blocks are copied and updated only between steps.
        """
        self.open_max = STREAMED_OPEN_MAX if is_streamed else OPEN_MAX
        self.answering_max = STREAMED_OPEN_MAX if is_streamed else ANSWERING_MAX
        # The time that an exchange may wait for steps to end. It is added to the timeouts.
        self.step_wait_s = 0.0
        self.mixed_share = 0.0  # the shares of the model in all exchanges that were completed or answered
        self.completed = 0  # number of completed exchanges, including exchanges with a late answer
        # Number of exchanges that timed out, were refused or could not be decoded. An exchange with a late answer
        # counts as both failed and completed.
        self.failed = 0
        self.answered = 0
        self.blocks_offered = 0  # total number of blocks in the completed exchanges
        self._is_streamed = is_streamed
        self._incarnation = incarnation
        self._next_id = first_id
        self._bits = bits
        self._key = key
        self._config = config
        self._initiated: dict[int, _Exchange] = {}  # by exchange id, in the order they began
        self._answered_offers: dict[tuple[bytes, int, int], None] = {}
        # (peer, exchange id) -> (the offer's header, the offer's `lag`)
        self._offers_being_answered: dict[tuple[bytes, int], tuple[Header, int]] = {}
        self._round_trips: dict[bytes, SmoothedTime] = {}  # per peer, since a peer with slow steps answers later
        self._overall_round_trip = SmoothedTime()  # round-trip time over all peers, the fallback for unmeasured peers
        # Time from choosing an offer's blocks to applying its answer, for the median peer; 0 if unknown. The value is
        # cached because it is read a dozen times per exchange.
        self.round_trip_s = 0.0
        self._overdue_s = math.inf  # time after which a typical peer's answer is overdue
        self._backoffs: dict[bytes, Backoff] = {}  # retry delays for peers that refused an offer

    # -- Queries -------------------------------------------------------------------------------------

    def round_trip_with(self, peer: bytes) -> float:
        """Returns the round-trip time to `peer`, or the median over all peers if `peer` has not been measured."""
        trip = self._round_trips.get(peer)
        return self.round_trip_s if trip is None else trip.mean_s

    @property
    def share_being_encoded(self) -> float:
        """The total model fraction in offers that are being encoded. Their bytes are not counted as sent yet."""
        return sum(
            exchange.fraction for exchange in self._initiated.values() if not exchange.sent and not exchange.given_up
        )

    @property
    def share_in_flight(self) -> float:
        """The total model fraction in all open exchanges."""
        return sum(exchange.fraction for exchange in self._initiated.values() if not exchange.given_up)

    def longest_wait_s(self, now: float) -> float:
        """Returns the typical round-trip time or the age of the newest unanswered offer, whichever is longer."""
        waits = [
            now - exchange.sent_at for exchange in self._initiated.values() if exchange.sent and not exchange.given_up
        ]
        return max(self.round_trip_s, min(waits, default=0.0))

    def share_in_flight_with(self, peer: bytes) -> float:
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
        """Returns the counters for a checkpoint. Open exchanges are not saved."""
        return {"completed": self.completed, "failed": self.failed, "answered": self.answered}

    def restore(self, state: Mapping[str, int]) -> None:
        self.completed = state["completed"]
        self.failed = state["failed"]
        self.answered = state["answered"]

    def open_partners(self) -> list[bytes]:
        return [exchange.peer for exchange in self._initiated.values() if not exchange.given_up]

    def counts(self) -> Counts:
        open_count = len(self.open_partners())
        return Counts(open_count, len(self._initiated) - open_count, len(self._offers_being_answered))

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
            slots: How many exchanges may be open concurrently.
            bits: Bits per parameter, or None for this node's default.
            **offer_options: Other fields of `PickBlocks`.
        """
        # An overdue exchange does not occupy a slot, so that a slow peer cannot block exchanges with other peers.
        slots_in_use = sum(
            not exchange.given_up and now - exchange.began_at <= self._overdue_s + self.step_wait_s
            for exchange in self._initiated.values()
        )
        if slots_in_use >= slots or len(self.open_partners()) >= self.open_max:
            return [Emit("exchange_skipped", {"why": "enough exchanges are open already", "open": slots})]
        exchange_id = self._next_id
        self._next_id += 1
        # Blocks whose answer is awaited are not offered again if a round trip takes longer than the time between two
        # exchanges. Without this rule, four nodes that offer their whole models every 4 steps diverge when an answer
        # takes 8 steps. With shorter round trips the rule has no effect.
        skip_in_flight = (
            self._is_streamed
            or self.round_trip_s > every_s
            or any(
                not exchange.given_up and (now - exchange.began_at > every_s or not self.round_trip_s)
                for exchange in self._initiated.values()
            )
        )
        timeout_s = self._timeout_s(self._round_trips.get(peer, self._overall_round_trip))
        self._initiated[exchange_id] = _Exchange(peer, fraction, now, now + timeout_s)
        pick = ev.PickBlocks(
            exchange_id, fraction, skip_in_flight, with_momentum, bits or self._bits, peer=peer, **offer_options
        )
        return [*self._evict_oldest_late_exchange(), pick]

    def on_offer_ready(self, exchange_id: int, body: bytes | None, step: int, now: float) -> list[Effect]:
        exchange = self._initiated.get(exchange_id)
        if exchange is None:
            return []
        if body is None or exchange.given_up:
            # The offer was never sent, so no answer can come, and the id need not be remembered.
            del self._initiated[exchange_id]
            reason = "its deadline passed before it was sent" if exchange.given_up else "no block is free to be offered"
            return [ev.Forget(exchange_id), Emit("exchange_skipped", {"why": reason})]
        exchange.sent = True
        exchange.sent_at = now
        header = Header(PayloadKind.OFFER, self._incarnation, exchange_id, step, stamp(now))
        return [ev.SendPayload(exchange.peer, header, body)]

    def on_answer(self, peer: bytes, header: Header, body: bytes) -> list[Effect]:
        """Applies an answer exactly once, even if it is late, because the peer has already changed its model.

        Duplicate answers, unsolicited answers and answers from the wrong peer are dropped. `header.number` is the
        exchange id.
        """
        if not self.pending_offer(peer, header.number):
            return [self._dropped_event("answer", peer, header.number)]
        if header.incarnation != self._incarnation:
            # This answers an offer from before our restart. Our current offer with the same id holds different blocks.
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
        self.mixed_share += event.offered
        self._backoffs.pop(exchange.peer, None)
        self._record_round_trip(exchange.peer, now - exchange.began_at)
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
        """Closes an exchange whose answer could not be decoded. Only the peer's model has been updated."""
        return self._fail(exchange_id, code) if exchange_id in self._initiated else []

    def on_link_down(self, peer: bytes) -> list[Effect]:
        """Gives up the exchanges with `peer`. Their ids are kept, since answers may arrive after a reconnection."""
        if self._round_trips.pop(peer, None) is not None:
            self._update_round_trip()
        self._backoffs.pop(peer, None)
        lost_ids = [
            exchange_id
            for exchange_id, exchange in self._initiated.items()
            if exchange.peer == peer and exchange.deadline < math.inf
        ]
        return [effect for exchange_id in lost_ids for effect in self._give_up(exchange_id, "link lost")]

    def on_tick(self, now: float) -> list[Effect]:
        # A timeout is not recorded as a round-trip time (Karn's rule), because a lost message says nothing about
        # latency. If it were recorded, each loss would double the timeout, until every exchange waited `max_s`.
        late_ids = [exchange_id for exchange_id, exchange in self._initiated.items() if exchange.deadline <= now]
        return [effect for exchange_id in late_ids for effect in self._give_up(exchange_id, "no answer in time")]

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

        An offer is answered even if it overlaps with our own open offers. If such offers were refused, busy nodes would
        hardly complete any exchange.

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
        if key in self._answered_offers or (peer, header.number) in self._offers_being_answered:
            return [self._dropped_event("offer", peer, header.number)]
        if not is_ready or is_busy or len(self._offers_being_answered) >= self.answering_max:
            return self._refuse(peer, header.number, "BUSY" if is_ready else "NOT_READY")
        put_newest(self._answered_offers, key, None, ANSWERED_OFFERS_MAX)
        self._offers_being_answered[peer, header.number] = header, lag(header.sent_at, now)
        return [ev.Respond(peer, header, body, self._crossing_offers(peer), with_momentum)]

    def _crossing_offers(self, peer: bytes) -> tuple[int, ...]:
        """Returns our open offers to `peer` whose blocks must stay unchanged when we answer the peer's own offer.

        Two nodes may offer each other the same blocks simultaneously. Each exchange would move both models by half of
        their difference, so the models would swap values instead of meeting in the middle. If this repeats, training
        drives the models apart. The node with the lower key therefore skips these blocks when it answers, and they are
        averaged by its own offer only. Two nodes with half of MNIST's shards reach 58.5 % accuracy with this rule, and
        33 to 38 % without it (gossip simulate SPEC --nodes 2 --delay 30ms --step 3ms).
        """
        if self._key >= peer:
            return ()
        return tuple(
            exchange_id
            for exchange_id, exchange in self._initiated.items()
            if exchange.peer == peer and not exchange.given_up
        )

    def on_answer_ready(self, event: ev.AnswerReady, step: int, now: float) -> list[Effect]:
        peer = event.peer
        exchange_id = event.exchange_id
        header, offer_lag = self._offers_being_answered.pop((peer, exchange_id))
        self.answered += 1
        self.mixed_share += event.offered
        # Echo the offer's incarnation, so that the peer can recognise an answer to an offer from before its restart.
        answer = Header(PayloadKind.ANSWER, header.incarnation, exchange_id, step, stamp(now), offer_lag)
        fields = {"peer": peer.hex()[:8], "id": exchange_id, **_block_counts(event)}
        return [ev.SendPayload(peer, answer, event.body), Emit("exchange_answered", fields)]

    def on_offer_unreadable(self, peer: bytes, exchange_id: int, code: str) -> list[Effect]:
        self._offers_being_answered.pop((peer, exchange_id), None)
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
        """Closes an exchange permanently, because the peer refused the offer or its answer could not be decoded."""
        exchange = self._initiated.pop(exchange_id)
        if exchange.given_up:
            return [ev.Forget(exchange_id)]
        self.failed += 1
        fields = {"id": exchange_id, "peer": exchange.peer.hex()[:8], "why": code}
        return [ev.Forget(exchange_id), Emit("exchange_failed", fields)]

    def _evict_oldest_late_exchange(self) -> list[Effect]:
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

    def _record_round_trip(self, peer: bytes, seconds: float) -> None:
        """Records a round-trip time. After the first measurement, outliers (as from a paused peer) are clipped."""
        put_newest(self._round_trips, peer, self._round_trips.get(peer) or SmoothedTime(), PEERS_MAX)
        for trip in (self._overall_round_trip, self._round_trips[peer]):
            trip.measure(min(seconds, 2 * self._timeout_s(trip)) if trip.mean_s else seconds)
        self._update_round_trip()

    def _timeout_s(self, trip: SmoothedTime) -> float:
        """Returns how long to wait for an answer."""
        config = self._config
        timeout_s = min(config.max_s, max(config.min_s, trip.timeout_estimate_s)) if trip.mean_s else config.first_s
        return timeout_s + self.step_wait_s

    def _update_round_trip(self) -> None:
        trips = [trip.mean_s for trip in self._round_trips.values()]
        self.round_trip_s = statistics.median_low(trips) if trips else 0.0
        self._overdue_s = (
            statistics.median_low(trip.timeout_estimate_s for trip in self._round_trips.values()) if trips else math.inf
        )


def _block_counts(event: ev.Mixed | ev.AnswerReady) -> dict[str, int]:
    return {"blocks": event.blocks, "blocks_failed": event.failed, "momentum_mixed": event.momentum_mixed}
