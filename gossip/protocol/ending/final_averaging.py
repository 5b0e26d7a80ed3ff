"""The final averaging: after training, nodes keep averaging in pairs until their models agree or time runs out.

A block *fails* if the two models differ so much that the receiver cannot decode its quantised values. Members in the
final averaging are in the phase SETTLING.

Without training, every exchange brings two models closer. For example, the four nodes of
deploy/experiments/mnist-mlp.toml end at the same accuracy. If all members have stopped training and are fully
connected, they follow a *plan* that gives each node one partner per round (dimension_exchange.py). Partners are random
instead if some members still train, if connections are missing, or if a member of the plan has gone. They also become
random after a plan whose last round shows that the models still differ.

An offer normally holds the whole model, or as much as fits in a message. On a slow connection, such an offer would
delay liveness probes for many seconds, and several rounds would send as many bytes as a short run. So if any member's
connection is slow, all members average in *pieces*: small offers of the size that they used during training. They also
run only the minimum number of rounds that yields the mean.

A node does not wait for dead members. It waits for members that still train for at most AVERAGING_TIMEOUT_S plus the
duration of a step, because a training node answers only between steps.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable

from gossip.protocol.ending.dimension_exchange import ROUNDS_MIN, DimensionExchange
from gossip.protocol.interface.events import AnswerReady, Mixed
from gossip.protocol.interface.messages import Phase, State
from gossip.protocol.members.membership import Member, Membership, is_alive_with_model

OFFER_BYTES_MAX = 890_000  # maximum size of the parameters in one offer
FINE_BITS = 8  # bits per parameter if the usual quantisation is too coarse for the models to agree
EXCHANGE_EVERY_S = 0.05  # interval at which a node checks whether to start an exchange
# The mean time between the exchanges that a node starts, in round trips, and its maximum in seconds. Overlapping
# exchanges work on stale values, and so correct a difference that another exchange has already removed. With this
# spacing, eight nodes need half as many exchanges to agree.
SPACING_ROUND_TRIPS = 3.0
SPACING_MAX_S = 0.5
# Minimum and maximum number of times that a node offers its whole model after the last member has stopped training. The
# node continues beyond the minimum while its last exchange showed a distance above AGREEMENT_DISTANCE.
# After small and frequent exchanges, one offer per node is enough. The minimum is higher because a lost message would
# leave a node without any exchange. The maximum is for nodes that exchanged rarely during training.
EXCHANGES_MIN = 2
EXCHANGES_MAX = 10
# Relative distance |x - y| / |x| below which two models agree. Non-IID data need a low threshold: at a distance of 0.1,
# members with different classes can still differ by several points of accuracy.
AGREEMENT_DISTANCE = 0.03
FAILED_SHARE_MAX = 0.1  # if this fraction of an exchange's blocks fails, the measured distance is unreliable
# With random partners, a node continues while more than this fraction of blocks fails. One diverged block can ruin the
# accuracy, and is replaced only after three partners have failed to decode it (codec/unreadable_blocks.py).
RESIDUAL_FAILURES_MAX = 0.002
NO_PARTNER_TIMEOUT_S = 1.0  # after this long without a partner, the remaining members are assumed to have left
# After this time plus three round trips, we begin an exchange that the partner should have begun. The partner may have
# no plan, or a different one.
OVERDUE_S = 1.0
LINGER_S = 0.3  # we stay this long, plus two round trips, after our last answer, which may have to be repeated
AVERAGING_TIMEOUT_S = 8.0  # time limit of the final averaging, including the wait for members that still train
TIMEOUT_PER_EXCHANGE_S = 1.0  # added to the time limit for each further exchange that a large model takes
# Up to this many members download each other's models; for more, pairwise averaging is cheaper.
DOWNLOADING_MEMBERS_MAX = 4
# A connection is slow if sending the whole model takes longer than this, because a liveness probe queued behind the
# model would time out.
SLOW_OFFER_S = 0.5
FAILED_BLOCK_WEIGHT = 0.25  # fraction of a piece's failed blocks that count as done; the rest is offered again
# The node that answers pieces moves to its next round once this fraction of the model is averaged. The value is below 1
# because the partner may have counted one more piece, such as an exchange from the end of training. The answering node
# would then wait for a last piece that never comes.
ANSWERED_SHARE = 0.9
# The first pieces of a round, up to this fraction of the model, get more bits per value because they hold the running
# statistics of batch normalisation.
HIGH_PRECISION_SHARE = 0.05
ROUNDING_TOLERANCE = 1e-9  # tolerance for rounding errors in a sum of fractions
PEER_STEP_RATIO_MAX = 10.0  # we wait for a partner's training step for at most this multiple of our own step time


class FinalAveraging:
    """Decides when to exchange and with whom, and when the models agree well enough."""

    def __init__(self, membership: Membership, exchanges: int = 1, is_streamed: bool = False) -> None:
        """Prepares the final averaging, which starts with `begin`.

        Args:
            membership: The member table.
            exchanges: The number of exchanges needed to average the whole model once.
            is_streamed: Whether the model is a large one, for which members always download each other's models.
        """
        self.averaged = 0  # number of exchanges completed during the final averaging
        self.is_cut_short = False  # whether the time limit was reached before the models agreed
        # Whether the members download each other's models instead of exchanging. The trainer then computes the mean
        # (loop/means.py) and calls `release`.
        self.averages_by_download = is_streamed
        self.averages_in_pieces = False  # whether the members average in pieces, because a connection is slow
        self._is_complete = False
        self._has_trainer_computed_mean = False  # whether `release` has been called
        self._averaged_at = -math.inf
        self.exchanges = exchanges  # number of exchanges needed to average the whole model once
        self._membership = membership
        self.began_at = math.inf
        self._step_s = 0.0  # duration of the slowest training step that we may have to wait for
        self._completed_exchanges = 0.0  # number of completed full-size exchanges that we started
        self._max_blocks = 0  # number of blocks in our largest offer so far
        # The value of `_completed_exchanges` when the last partner stopped training.
        self._exchanges_at_training_end: float | None = None
        self._next_check_at = math.inf  # the next check whether an exchange should begin
        self._exchange_at: float | None = None  # when the next exchange may begin
        self._no_partner_since = math.inf  # since when there has been no partner
        self._distance = 0.0  # relative distance to the partner's model in the last exchange; infinite if unknown
        self._has_failed_blocks = False  # whether too many blocks failed in the last exchange
        # The fraction of the model that has been averaged in pieces with each partner.
        self._averaged_share_by_peer: defaultdict[bytes, float] = defaultdict(float)
        # Partners with which many blocks failed. A partner is removed when decoding works again.
        self._undecodable_peers: set[bytes] = set()
        self._plan: DimensionExchange | None = None  # None: partners are random
        self._round = 0  # the current round of the plan
        self._has_plan_failed = False  # whether the models still differed when the plan should have made them equal
        # Our latest partner. It now has our model, so the next random partner should be another member.
        self.last_partner: bytes | None = None
        self._sends_offers = False  # whether this node sends the offers in the current round of pieces
        self._answered_at = -math.inf  # when we last answered an exchange of the plan
        self._round_trip_s = 0.0

    @property
    def has_begun(self) -> bool:
        return self.began_at < math.inf

    @property
    def partner(self) -> bytes | None:
        """The partner of the next exchange; None for a random one."""
        return self._plan.partner if self._plan else None

    @property
    def _overdue_s(self) -> float:
        return OVERDUE_S + 3 * self._round_trip_s

    def next_deadline(self) -> float:
        return self._next_check_at

    def begin(self, now: float, step_s: float = 0.0) -> None:
        """Starts the final averaging. `step_s` is the duration of one of our training steps."""
        self.began_at = self._next_check_at = now
        statuses = [member.status for member in self._membership.alive() if is_alive_with_model(member)]
        self.averages_by_download = self.would_download()
        peer_step_times = [status.run_s / status.step for status in statuses if status.step > 0]
        self._step_s = max(step_s, min(PEER_STEP_RATIO_MAX * step_s, max(peer_step_times, default=0.0)))

    def would_download(self) -> bool:
        """Returns whether the current members would average by downloading each other's models, not by exchanges."""
        statuses = [member.status for member in self._membership.alive() if is_alive_with_model(member)]
        all_support_download = all(status.reads_differences for status in (self._membership.status, *statuses))
        return self.averages_by_download or (all_support_download and len(statuses) < DOWNLOADING_MEMBERS_MAX)

    def release(self) -> None:
        """Allows this node to leave: the trainer has computed the mean, and no longer needs the other members."""
        self._has_trainer_computed_mean = True

    def decide_on_pieces(self, all_support_pieces: bool) -> None:
        """Switches to averaging in pieces if a member's link is slow. The choice is final once nobody trains."""
        if self._exchanges_at_training_end is None:
            statuses = (self._membership.status, *(member.status for member in self._membership.alive()))
            self.averages_in_pieces = all_support_pieces and any(status.has_slow_link for status in statuses)

    def on_exchanged(self, peer: bytes, result: AnswerReady | Mixed, now: float) -> None:
        """Records the result of an exchange: a peer's offer that we answered, or our own final-averaging offer."""
        has_answered = isinstance(result, AnswerReady)
        if self.averages_in_pieces and self.has_begun:
            # `result.offered` is the fraction of the model in the offer, and `result.failed` counts its failed blocks.
            done_share = result.offered * (1 - (1 - FAILED_BLOCK_WEIGHT) * result.failed / result.blocks)
            self._on_piece(peer, done_share, now, has_answered)
            return
        if result.failed < result.blocks:
            if self._plan and peer == self._plan.partner and self._plan.is_repeating:
                self._has_plan_failed = result.distance >= AGREEMENT_DISTANCE
            self.on_averaged(peer, now, has_answered)
        self.record_failed_blocks(peer, result.blocks, result.failed)
        if not has_answered:
            self.on_mixed(result.distance, result.blocks, result.failed)

    def _on_piece(self, peer: bytes, share: float, now: float, has_answered: bool) -> None:
        """Records that the fraction `share` of the model was averaged with `peer`.

        Both nodes count the piece, even if they have no plan yet or have not reached their round with each other.
        """
        self.averaged += 1
        self._completed_exchanges += 0.0 if has_answered else share * self.exchanges
        member = self._membership.members.get(peer)
        # Offers from a member that still trains are not pieces. EXCHANGES_MAX keeps a peer from delaying us forever.
        if (
            member is not None
            and member.status.phase == Phase.SETTLING
            and self._averaged_share_by_peer[peer] < EXCHANGES_MAX
        ):
            self._averaged_share_by_peer[peer] += share
            self._averaged_at = now
            self._answered_at = now if has_answered else self._answered_at

    def on_averaged(self, peer: bytes, now: float, has_answered: bool) -> None:
        """Records an exchange with `peer` that changed our model. `has_answered` means that the peer began it."""
        if self.has_begun:
            self.averaged += 1
            self.last_partner = peer
        if self._plan and peer == self._plan.partner:
            self._averaged_at = now
            self._plan.on_averaged(peer)
            if has_answered:
                self._answered_at = now

    def record_failed_blocks(self, peer: bytes, blocks: int, failed: int) -> None:
        """Records the number of failed blocks in an exchange with `peer`, whichever side began it.

        An offer can be decoded only if the two models are within its quantisation range, and these ranges shrink as the
        models converge. A member that has missed a round may therefore be too far away for decoding. Each failure
        widens the ranges, so the member's partners keep exchanging until decoding succeeds.
        """
        if not self.has_begun or 2 * blocks <= self._max_blocks:  # small exchanges are ignored, as in `on_mixed`
            return
        if failed <= RESIDUAL_FAILURES_MAX * blocks:
            self._undecodable_peers.discard(peer)
        elif failed >= FAILED_SHARE_MAX * blocks:
            self._undecodable_peers.add(peer)

    def on_mixed(self, distance: float, blocks: int, failed: int) -> None:
        """Records the result of an exchange that we began, with an offer of the whole model.

        If several exchanges are open simultaneously, the later offers hold only the few blocks that the first offer
        left out. Such small exchanges are ignored. An exchange in which all blocks failed does not count either.

        Args:
            distance: The relative distance to the peer's model over the averaged blocks. It omits the failed blocks,
                which differ most, so it is used only if few blocks have failed.
            blocks: The number of offered blocks.
            failed: The number of blocks that could not be averaged.
        """
        self._max_blocks = max(self._max_blocks, blocks)
        if 2 * blocks <= self._max_blocks:
            return
        if failed < blocks:
            self._completed_exchanges += 1
        self._distance = distance if failed < FAILED_SHARE_MAX * blocks else math.inf
        self._has_failed_blocks = failed > RESIDUAL_FAILURES_MAX * blocks

    def is_exchange_check_due(self, now: float) -> bool:
        """Returns True once every EXCHANGE_EVERY_S. The caller should then call `is_over` and `should_exchange`."""
        if now < self._next_check_at:
            return False
        self._next_check_at = now + EXCHANGE_EVERY_S
        return True

    def should_exchange(self, round_trip_s: float, jitter: float, now: float) -> bool:
        """Returns whether an exchange should begin now. `jitter` is a random number in [0, 1)."""
        if self.averages_by_download or self._is_complete:
            return False
        spacing_s = min(SPACING_ROUND_TRIPS * round_trip_s, SPACING_MAX_S)
        self._round_trip_s = round_trip_s
        # Delay the first exchange, so that the other members can stop training and a plan can be made.
        if self._exchange_at is None:
            self._exchange_at = now + SPACING_MAX_S * (0.5 + jitter)
        if self.averages_in_pieces:
            return self._is_piece_due(now)
        if self._plan:
            if self._round < self._plan.round:
                self._round = self._plan.round
                self._exchange_at += spacing_s
            wait_s = 0.0 if self._plan.starts_exchange else self._overdue_s
            return not self._plan.is_over and now >= self._exchange_at + wait_s
        if now < self._exchange_at:
            return False
        self._exchange_at = now + spacing_s * (0.5 + jitter)
        return True

    def _is_piece_due(self, now: float) -> bool:
        """Returns whether to offer a piece now.

        Pieces wait until all members have stopped training, because further steps would undo the averaging.
        """
        if self._plan is None:
            return self._exchanges_at_training_end is not None
        is_overdue = now - max(self._averaged_at, self._exchange_at or 0.0) >= self._overdue_s
        self._sends_offers = self._plan.starts_exchange or self._sends_offers or is_overdue
        return self._sends_offers and not self._plan.is_over

    def piece(self, default_share: float, in_flight: float) -> float:
        """Returns the model fraction for the next piece: `default_share`, or less at the end of a round, possibly 0.

        `in_flight` is the total fraction in our open offers.
        """
        remaining = 1.0 - self._averaged_share_by_peer[self.partner] if self.partner else 1.0
        return max(0.0, min(default_share, remaining - in_flight))

    def piece_needs_more_bits(self, in_flight: float) -> bool:
        """Returns whether the next piece may hold running statistics, and therefore needs more bits."""
        return self.partner is None or self._averaged_share_by_peer[self.partner] + in_flight < HIGH_PRECISION_SHARE

    def is_over(self, linked: Collection[bytes], now: float) -> bool:
        """Return whether this node may leave. It stays up to AVERAGING_TIMEOUT_S for a peer that is still joining."""
        if not self._is_complete:
            self._is_complete = self._do_models_agree(linked, now)
        joining = (member.key for member in self._membership.alive() if member.status.phase == Phase.JOINING)
        return self._is_complete and (
            now - self.began_at > AVERAGING_TIMEOUT_S or not any(key in linked for key in joining)
        )

    def _do_models_agree(self, linked: Iterable[bytes], now: float) -> bool:
        """Returns whether all partners have stopped training and agree with our model, or waiting is pointless."""
        if not self.has_begun or self.averages_by_download:
            return self.has_begun and self._has_trainer_computed_mean
        others = self._membership.alive()
        timeout_s = AVERAGING_TIMEOUT_S + self._step_s + TIMEOUT_PER_EXCHANGE_S * (self.exchanges - 1)
        if self.averages_in_pieces and self._plan:  # allow time to send the offers ourselves if the partner is silent
            timeout_s += self._overdue_s
        if all(member.status.phase == Phase.DONE for member in others):
            return True
        if self.averages_in_pieces and self._exchanges_at_training_end is None and now - self.began_at > timeout_s:
            # Begin without the members that still train.
            self._exchanges_at_training_end = self._completed_exchanges
            self._averaged_at = now
        # If the model needs several exchanges, each successful exchange restarts the timeout. This cannot go on
        # forever, because a plan has a fixed number of exchanges.
        needs_one_exchange = self.exchanges == 1 and not self.averages_in_pieces
        if now - self.began_at > timeout_s and (needs_one_exchange or now - self._averaged_at > timeout_s):
            self.is_cut_short = (
                bool(self._plan) or self.averaged < self.exchanges or self._distance >= AGREEMENT_DISTANCE
            )
            return True
        # Consider only directly connected members. Our information about other members is delayed, and their parameters
        # reach us only through the connected members.
        members = self._membership.members
        partners = {peer: members[peer] for peer in linked if peer in members and self._must_agree_with(members[peer])}
        self._no_partner_since = math.inf if partners else min(self._no_partner_since, now)
        if not partners:
            return now - self._no_partner_since >= NO_PARTNER_TIMEOUT_S
        waits_for_training_partners = self._exchanges_at_training_end is None or not self.averages_in_pieces
        if waits_for_training_partners and any(member.status.phase != Phase.SETTLING for member in partners.values()):
            return False
        if self._exchanges_at_training_end is None:
            self._exchanges_at_training_end = self._completed_exchanges
            if len(partners) == sum(map(self._must_agree_with, others)) and not self._membership.status.is_ignored:
                rounds = 1 if self.averages_in_pieces else ROUNDS_MIN
                self._plan = DimensionExchange(self._membership.key, partners, self.exchanges, rounds)
                # The partner makes its plan at its next check. An earlier exchange would count only for us, and the
                # partner's later rounds would then be out of order. Pieces count even without a plan.
                self._exchange_at = now if self.averages_in_pieces else now + EXCHANGE_EVERY_S + self._round_trip_s
        if self.averages_in_pieces:
            return self._are_pieces_done(partners, now)
        are_partners_decodable = self._undecodable_peers.isdisjoint(partners)
        if self._plan:
            partner = partners.get(self._plan.partner or b"")
            if partner and partner.state == State.ALIVE:
                return False
            has_mean = self._plan.is_over and self._plan.is_exact and not self._has_plan_failed
            if has_mean and self._distance < math.inf and are_partners_decodable:
                return now - self._answered_at >= LINGER_S + 2 * self._round_trip_s
            self._plan = None
        rounds = EXCHANGES_MIN if self._distance < AGREEMENT_DISTANCE and not self._has_failed_blocks else EXCHANGES_MAX
        rounds = rounds if are_partners_decodable else 2 * EXCHANGES_MAX
        return self._completed_exchanges - self._exchanges_at_training_end >= rounds * self.exchanges

    def _must_agree_with(self, member: Member) -> bool:
        """Returns whether our model must agree with the model of `member`.

        We do not wait for a member that is ignored as an outlier, although we still answer its offers.
        """
        is_ignored = member.status.is_ignored or self._membership.status.is_ignoring(member.key)
        return is_alive_with_model(member) and not is_ignored

    def _are_pieces_done(self, partners: Collection[bytes], now: float) -> bool:
        """Advances the plan, and returns whether averaging in pieces is complete.

        It is complete after one pass over the model with each planned partner. If the plan does not give the exact
        mean, further passes with random partners follow.
        """
        while self._plan and self._plan.partner:
            plan = self._plan
            partner = self._plan.partner
            share = self._averaged_share_by_peer[partner]
            is_linked = partner in partners
            if is_linked and share < (1.0 - ROUNDING_TOLERANCE if plan.starts_exchange else ANSWERED_SHARE):
                return False
            # A partner may have left because, by its own count of the pieces, the round was complete. So keep the plan
            # if most of the round was done.
            self._plan = plan if is_linked or share > 0.5 else None
            self._sends_offers = False
            self._exchange_at = now
            plan.next_round()
        if self._plan and self._plan.is_exact:
            return now - self._answered_at >= LINGER_S + 2 * self._round_trip_s
        self._plan = None
        return self._completed_exchanges - (self._exchanges_at_training_end or 0.0) >= EXCHANGES_MIN * self.exchanges


def is_link_slow(bytes_per_s: float, parameters: int, bits: int) -> bool:
    """Returns whether a link is too slow for offers of the whole model at `bits` per parameter."""
    return min(OFFER_BYTES_MAX, parameters * bits / 8) > SLOW_OFFER_S * bytes_per_s


def exchanges_per_model(parameters: int, bits: int) -> int:
    """Returns how many exchanges the whole model takes."""
    return max(1, math.ceil(parameters * bits / 8 / OFFER_BYTES_MAX))
