"""Averages one node's model with the models of its peers, one pair of nodes at a time.

The model is a flat vector `x`. In an exchange, two nodes average ("mix") some of its blocks. They call these methods,
from left to right:

    offerer     offer, encode_offer ──►                                         ──► decode_answer, apply
    responder                           decode_offer, respond, encode_answer

A node waits for the blocks of a streamed model to be copied (pipeline.py). So it splits `offer` into `choose` and
`offer_chosen`, and calls `fetch_to_respond` and `fetch_to_apply` ahead of the other two.

The responder moves its blocks half way towards the offered values, and sends that update back as the answer. The
offerer subtracts the same update exactly once, even if the answer is late. The sum of the two models therefore does not
change. Before averaging a block, each node applies its outer momentum to the block (rule/outer_momentum.py). On a slow
link, the values that the two compare lie a few steps ahead (rule/look_ahead.py).

Three components take part. The *codec* compresses the messages and computes the update. The *defence* rejects some or
all of a harmful update. The *update rule* observes the accepted part, and scores the blocks for the next offer by their
drift. policy.py runs the rule, and defence.py the defence.

A message may also carry the optimizer's moments (moments.py) and low-rank projections of the weight matrices
(projecting.py). A node uses them only if the defence has accepted the blocks of the same message. downloads.py reads
and writes the model for newcomers.

This module uses no sockets or clocks, and identifies a peer by its public key. Only one thread at a time may change a
`Replica`. Its encoding and decoding methods change no state, so another thread may call them concurrently.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.body import Encoded, malformed
from gossip.codec.fragment import fragment_count
from gossip.codec.interface import AnyAnswer, AnyOffer, AnyOfferRecord, Blocks, Mask, Vector
from gossip.codec.momentum import BlockMoments
from gossip.codec.projections import BLOCKS_SHARE, attach_to, detach
from gossip.errors import InvariantError
from gossip.kernels.blocks import BLOCK, add_to_rows
from gossip.rule.candidates import Candidates, peer_tag
from gossip.rule.low_rank import Projections
from gossip.rule.outer_momentum import OuterMomentum
from gossip.swarm.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.swarm.mixing.defence import Defence
from gossip.swarm.mixing.downloads import Downloads
from gossip.swarm.mixing.moments import MomentExchanges
from gossip.swarm.mixing.pipeline import Copy, find_blocks
from gossip.swarm.mixing.policy import ExchangePolicy
from gossip.swarm.mixing.projecting import LowRankExchanges
from gossip.swarm.mixing.selection import indices_of_highest
from gossip.swarm.mixing.statistics import ExchangeCounts, MixStatistics
from gossip.swarm.mixing.store import Moments, ParameterStore
from gossip.swarm.mixing.update import Update
from gossip.swarm.protocol.interface.events import Turn


class Outgoing[Part](NamedTuple):
    """An offer or an answer before it is encoded."""

    part: Part  # the codec's message, which holds the blocks
    projections: bytes = b""


class Incoming[Part](NamedTuple):
    """A peer's offer or answer after it was decoded."""

    part: Part
    projections: Projections | None = None


class Choice(NamedTuple):
    """An offer whose blocks are chosen, but not yet read."""

    exchange_id: int
    copy: Copy | None  # must be complete before the offer is made
    with_moments: bool
    bits: int
    is_compact: bool
    with_projections: bool
    projects_momentum: bool


@dataclass(slots=True)
class _OpenOffer:
    blocks: Blocks
    copy: Copy | None  # of a streamed model's blocks. The answer is applied to it too, unless that comes late.
    offered: AnyOfferRecord | None = None  # the codec's record, which is needed to decode and apply the answer
    step: int = 0  # our step count when the offer was made
    is_timed_out: bool = False  # the answer has timed out, so the blocks may be offered again


class Replica:
    """Makes offers, answers them and applies answers, for one member's model.

    It keeps a few bytes of state per block, however many peers there are.

    Args:
        store: Holds the model.
        seed: 0 to 2**64 - 1, for random rounding and directions.
        config: The update rule with its codec, and the defence.
    """

    def __init__(self, store: ParameterStore, seed: int = 0, config: PolicyConfig = DEFAULT_POLICY) -> None:
        self.store = store
        self.rule = config.rule
        self.fragments = fragment_count(store.blocks)
        self.policy = ExchangePolicy(store.layout, config, store.statistics, seed)
        self.coder = store.coder(config.rule.codec, seed)
        self.projecting = LowRankExchanges(store, self.policy, seed)
        self.outer_momentum = OuterMomentum(store.blocks)
        # A hook with which the simulator tracks the changes that outer momentum makes.
        self.on_outer_step: Callable[[Blocks, Vector], None] = lambda blocks, change: None
        self.counts = ExchangeCounts()
        # Number of answers, since this process started, whose update the defence has rejected fully or in part.
        self.answers_not_fully_applied = 0
        # For each block, the number of our unanswered offers that contain it.
        self.in_flight = np.zeros(store.blocks, np.int32)
        self._open_offers: dict[int, _OpenOffer] = {}  # by exchange id, until the answer is applied
        self._mixed_at = np.zeros(store.blocks, np.int32)  # count of exchanges when the block was last mixed
        self._last_partner_tags = np.zeros(store.blocks, np.int32)  # hash of the peer's key in that exchange
        # Each block's squared drift when it was last measured: 0 right after mixing, and -1 if the block is not finite.
        self._drift = np.zeros(store.blocks, np.float32)
        self.has_statistics = np.zeros(store.blocks, np.bool_)  # blocks with running statistics
        for span in store.statistics:
            self.has_statistics[span.start // BLOCK : -(-span.stop // BLOCK)] = True
        self._has_chosen_by_age = False
        self.downloads = Downloads(store, self.coder, self.outer_momentum)
        self._defence = Defence(store, self.policy, self.coder, self.has_statistics, seed)
        self._moments = MomentExchanges(store, self.counts, seed)

    # -- 1. The offer --------------------------------------------------------------------------------

    def offer(self, exchange_id: int, fraction: float, **options: Any) -> Outgoing[AnyOffer] | None:
        """Choose blocks and offer them. See `choose` and `offer_chosen`."""
        choice = self.choose(exchange_id, fraction, **options)
        return choice and self.offer_chosen(choice)

    def choose(
        self,
        exchange_id: int,
        fraction: float,
        *,
        peer: bytes = b"?",
        turn: Turn | None = None,
        budget: float = math.inf,
        skip_in_flight: bool = True,
        with_moments: bool = False,
        with_square_means: bool = False,
        bits: int = 4,
        is_compact: bool = False,
        with_projections: bool = True,
        projects_momentum: bool = True,
        by_age: bool = False,
    ) -> Choice | None:
        """Choose the blocks that the rule scores highest, and remember them until the answer comes.

        Args:
            exchange_id: Names the exchange in later calls.
            fraction: The fraction of the non-frozen blocks to offer, in (0, 1]. The offer never exceeds one message.
            peer: The partner's key.
            turn: The peer's position in the fixed cycle in which we visit our partners. Passed to the update rule.
            budget: The link's bandwidth, in bits per parameter and step. Passed to the update rule.
            skip_in_flight: Leave out blocks that are part of an unanswered offer. Otherwise several answers correct the
                same difference and overshoot. Training then diverges once a round trip takes twice the time between
                exchanges.
            with_moments: Send our momentum, or the row and column means of Adam's second moments, and ask the peer to
                do the same.
            with_square_means: If the second moments cannot be sent as row and column means, exchange one mean for each
                group of 32 values. If false, that is done only `with_moments`.
            bits: Bits per value with the lattice codec: 3, 4 or 8, or 5 in a compact offer.
            is_compact: Use the codec's form that takes fewer bytes and more CPU time.
            with_projections: Add the low-rank part, if the rule and the store have one.
            projects_momentum: Let the low-rank part cover the momentum too.
            by_age: Spare a streamed model the measurement of its drift, and prefer the blocks that have waited longest.

        Returns:
            The choice, or None if every block is in flight, frozen or not finite.
        """
        self.policy.rule_state.budget = budget
        if by_age and not self._has_chosen_by_age:  # the link has turned out to be fast
            self._has_chosen_by_age = True
            self.policy.rule_state.measured.restart_first_window()
        sends_projections = with_projections and self.projecting.is_active
        # Decide how the moments are sent. From here on, `with_moments` means that they are attached to the blocks,
        # rather than to the projections.
        if not self.store.has_second_moments:
            with_moments = with_moments and self.store.shares_momentum
        elif sends_projections and self.projecting.has_factors:
            self.projecting.are_factors_due |= with_moments
            with_moments = False
        elif with_square_means:
            share, period = self.policy.controls.second_moments, self.policy.rule_state.measured.current_period
            with_moments = self._moments.are_square_means_due(period, share) if by_age else share > 0
        if sends_projections:
            blocks_max = self._blocks_max_with_projections(bits, with_moments)
            fraction = min(fraction, (blocks_max - 1) / self.store.layout.exchanged)  # - 1: the count is rounded up
        count = min(math.ceil(fraction * self.store.exchanged / BLOCK), self.coder.blocks_max(bits, with_moments))
        blocks = self._choose(count, skip_in_flight, peer, turn, by_age)
        if not blocks.size:
            return None
        self.in_flight[blocks] += 1
        self._drift[blocks] = 0.0  # so that their region is not drawn again for them
        copy = self.store.fetch(blocks, with_moments)
        self._open_offers[exchange_id] = _OpenOffer(blocks, copy)
        return Choice(exchange_id, copy, with_moments, bits, is_compact, sends_projections, projects_momentum)

    def offer_chosen(self, choice: Choice) -> Outgoing[AnyOffer] | None:
        """Make an offer. Return None if no chosen block can be offered, or the exchange was given up meanwhile."""
        exchange_id = choice.exchange_id
        if (open_offer := self._open_offers.get(exchange_id)) is None or open_offer.is_timed_out:
            return None
        blocks = open_offer.blocks
        offer = None
        with self._open(blocks, choice.with_moments, choice.copy, keeps_copy=True) as moments:
            self._apply_outer_momentum(blocks, is_own_offer=True)
            # Measure the drift again: the value from `_choose` may be outdated, or only an estimate.
            self.coder.measure(self.store.x, self._drift, blocks)
            is_usable = self._drift[blocks] >= self.downloads.drift_to_offer(blocks)
            self.in_flight[blocks[~is_usable]] -= 1
            blocks = open_offer.blocks = blocks[is_usable]
            if blocks.size:
                self._defence.on_own_drift(blocks, self._drift)
                quantised_moments = self._moments.quantise(moments, blocks)
                offer = self._offer_blocks(blocks, choice.bits, quantised_moments, choice.is_compact)
        if offer is None:
            self.forget(exchange_id)
            return None
        open_offer.offered, open_offer.step = offer.offered, self.policy.steps
        self.counts.offers += 1
        if not choice.with_projections:
            return Outgoing(offer)
        other_offers = sum(not other.is_timed_out for other in self._open_offers.values()) - 1
        return Outgoing(offer, self.projecting.offer(exchange_id, blocks.size, other_offers, choice.projects_momentum))

    def _choose(self, count: int, skip_in_flight: bool, peer: bytes, turn: Turn | None, by_age: bool) -> Blocks:
        """Choose up to `count` blocks. Blocks that no peer can decode come first, to request the peer's values."""
        span = self.store.survey(self.coder, self._drift, count, self._waiting_time if by_age else None)
        drift = self._drift[span]
        squares = self.store.gradient_squares[span]
        last_partners = self._last_partner_tags[span]
        share = count * BLOCK / self.store.exchanged
        candidates = Candidates.of(span, squares, last_partners, share, peer, turn, self.store.run_blocks)
        candidates = candidates._replace(has_statistics=self.has_statistics[span])
        scores = self.policy.scores(drift, self._ages(span), candidates)
        undecodable = self.coder.lost_blocks() - span.start
        scores[undecodable[(undecodable >= 0) & (undecodable < scores.size)]] = np.inf
        is_eligible = drift >= self.downloads.drift_to_offer(span)
        is_eligible &= ~self.store.frozen_blocks[span]
        if skip_in_flight:
            is_eligible &= self.in_flight[span] == 0
        eligible = is_eligible.nonzero()[0]
        return (eligible[indices_of_highest(scores[eligible], count)] + span.start).astype(np.int32)

    def _ages(self, span: slice) -> NDArray[np.int32]:
        """Return the number of exchanges since each block was last mixed."""
        # A checkpoint may save `_mixed_at` a few exchanges later than their count, so clip the difference at 0.
        return np.maximum(self.counts.exchanges - self._mixed_at[span], 0)

    def _waiting_time(self, span: slice) -> Vector:
        """Return a stand-in for the drift, which grows with a block's age, and is 0 while it is being offered."""
        return (self._ages(span).astype(np.float32) + 1) * (self.in_flight[span] == 0)

    def _offer_blocks(self, blocks: Blocks, bits: int, moments: BlockMoments | None, is_compact: bool) -> AnyOffer:
        make_offer = self.coder.compact_offer if is_compact else self.coder.offer
        with self.policy.look_ahead.ahead(blocks, self.store.rows_of(blocks), self.store.x):
            return make_offer(self.store.x, blocks, bits, moments)

    def encode_offer(self, offer: Outgoing[AnyOffer]) -> Encoded:
        return attach_to(offer.projections, self.coder.encode_offer(offer.part))

    # -- 2. The peer's response ----------------------------------------------------------------------

    def decode_offer(self, body: bytes) -> Incoming[AnyOffer]:
        """Decode a peer's offer, or raise PeerError. A store without low-rank averaging ignores its projections."""
        projections, body = detach(body)
        offer = self.coder.decode_offer(body, self.store.frozen_blocks)
        if not projections or not self.store.layout.tensors:
            return Incoming(offer)
        if offer.blocks.size > self._blocks_max_with_projections(getattr(offer, "bits", 0), offer.momentum is not None):
            raise malformed(f"{offer.blocks.size} blocks with projections: the answer would not fit into a body")
        return Incoming(offer, self.projecting.low_rank.decode_offer(projections))

    def fetch_to_respond(self, offer: Incoming[AnyOffer], with_moments: bool) -> Copy | None:
        """Request the copy that `respond` needs."""
        return self.store.fetch(offer.part.blocks, with_moments and offer.part.momentum is not None)

    def respond(
        self,
        offer: Incoming[AnyOffer],
        peer: bytes = b"?",
        crossing: Iterable[int] = (),
        with_moments: bool = True,
        copy: Copy | None = None,
    ) -> tuple[Outgoing[AnyAnswer], MixStatistics]:
        """Move half way to a peer's offer, and make the answer that moves the peer by the other half.

        Blocks that are part of our own unanswered offers are averaged too. If we refused them, some blocks might never
        be averaged.

        Args:
            offer: From `decode_offer`.
            peer: The partner's key, for the defence.
            crossing: Ids of the offers that we sent to this peer while its offer was in transit. This exchange leaves
                their blocks unchanged on both nodes, because the answers to our offers will average them.
            with_moments: Average our moments with the moments in the offer, and put our previous moments in the answer.
            copy: From `fetch_to_respond`.

        Returns:
            The answer, and the statistics of this exchange.

        Raises:
            PeerError: If the codec cannot read the offer. The model is then unchanged.
        """
        blocks = offer.part.blocks
        peer_projections = offer.projections
        if self.coder.needs_survey:  # the codec needs every block's drift before its first exchange
            self.store.survey(self.coder, self._drift, 0)
        is_left_unchanged = np.zeros(blocks.size, np.bool_)
        for own in filter(None, map(self._open_offers.get, crossing)):
            if own.blocks[0] <= blocks[-1] and blocks[0] <= own.blocks[-1]:
                is_left_unchanged |= find_blocks(own.blocks, blocks)[1]
        with self._open(blocks, with_moments and offer.part.momentum is not None, copy) as moments:
            self._apply_outer_momentum(blocks)
            own_projections = None if peer_projections is None else peer_projections.subspace.project(self.store.x)
            answer, stats = self._answer_blocks(offer.part, is_left_unchanged, moments, peer)
        if peer_projections is None or own_projections is None:
            return Outgoing(answer), stats
        return Outgoing(answer, self.projecting.answer(peer_projections, own_projections, stats, peer)), stats

    def _answer_blocks(
        self, offer: AnyOffer, is_left_unchanged: Mask, moments: Moments, peer: bytes
    ) -> tuple[AnyAnswer, MixStatistics]:
        x = self.store.x
        blocks = offer.blocks
        is_coarse = self.downloads.coarse_mask(blocks, self._drift)
        # The defence needs our own drift, which `offer` normally records. Record it here if we have made no offer yet.
        if self.policy.judges_by_distance and self.policy.steps and not self.counts.offers:
            self.coder.measure(x, self._drift, blocks)
            self._defence.on_own_drift(blocks, self._drift)
        with self.store.variances.widened(x):
            with self.policy.look_ahead.ahead(blocks, self.store.rows_of(blocks), x, self.store.ref):
                applied = self.coder.respond(x, offer, is_left_unchanged)
            # Even if we refuse to move towards a distrusted peer, the peer must still move towards us. Otherwise its
            # model could never recover.
            peer_update = applied
            if self.policy.should_send_full_update(peer):
                peer_update = applied._replace(levels=applied.levels.copy())
            update, is_fully_accepted = self._defence.review(blocks, applied, peer)
            # Our copy of a coarse block (downloads.py) is less precise than the peer's. So adopt the peer's values by
            # adding the half-way update a second time, and leave the peer's block unchanged.
            if is_coarse is not None:
                rows = self.store.rows_of(blocks[is_coarse])
                Update(peer, rows, update.levels[is_coarse], update.scales[is_coarse], 0.0).add_to(x, self.store.ref)
                peer_update.levels[is_coarse] = 0
                self.outer_momentum.forget(blocks[is_coarse])
        mixed = _successful_blocks(blocks, applied.failed)
        own_moments = None
        moment_block_count = 0
        if offer.momentum is not None and is_fully_accepted and mixed.size:
            own_moments = self._moments.quantise(moments, mixed)
            moment_block_count = self._moments.average(moments, mixed, offer.momentum, ~applied.failed)
        stats = MixStatistics.of(applied, moment_block_count, is_fully_accepted)
        self.counts.on_answered(stats)
        self._on_mixed(mixed, update, applied.failed)
        answer = self.coder.answer(x, offer, peer_update, own_moments, peer)
        if is_fully_accepted and mixed.size:
            self.policy.on_distance(stats.relative_distance)
        return answer, stats

    def encode_answer(self, answer: Outgoing[AnyAnswer]) -> Encoded:
        return attach_to(answer.projections, self.coder.encode_answer(answer.part))

    # -- 3. The answer -------------------------------------------------------------------------------

    def decode_answer(self, exchange_id: int, body: bytes) -> Incoming[AnyAnswer]:
        """Decode the answer to one of our offers.

        Raises:
            PeerError: If the answer is malformed.
            InvariantError: If the exchange is not open.
        """
        projections, body = detach(body)
        answer = self.coder.decode_answer(body, self.offered(exchange_id))
        return Incoming(answer, self.projecting.decode_answer(exchange_id, projections) if projections else None)

    def fetch_to_apply(self, exchange_id: int) -> Copy | None:
        """Return the copy that `apply` needs. It is complete already, unless the offer has timed out."""
        open_offer = self._open_offers[exchange_id]
        open_offer.copy = open_offer.copy or self.store.fetch(open_offer.blocks, with_moments=False)
        return open_offer.copy

    def apply(self, exchange_id: int, answer: Incoming[AnyAnswer], peer: bytes = b"?") -> MixStatistics:
        """Complete an exchange that we started with `peer`, by subtracting the update in its answer from our model.

        The update is applied even if the answer has timed out. The moments in such an answer are ignored, because
        momentum is outdated after about ten steps.

        Raises:
            InvariantError: If the exchange is not open, or the answer belongs to another offer.
        """
        offered = self.offered(exchange_id)
        open_offer = self._open_offers[exchange_id]
        is_late = open_offer.is_timed_out
        if offered.blocks.size != answer.part.failed.size:
            raise InvariantError(f"an answer for {answer.part.failed.size} blocks to an offer of {offered.blocks.size}")
        copy, open_offer.copy = open_offer.copy, None
        self.give_up(exchange_id)
        self.policy.rule_state.round_trip = self.policy.steps - self._open_offers.pop(exchange_id).step
        with self._open(offered.blocks, answer.part.momentum is not None and not is_late, copy) as moments:
            stats = self._apply_blocks(offered, answer.part, moments, peer)
        self.projecting.apply(exchange_id, answer.projections, stats, peer, is_late)
        if stats.replaced_blocks:
            self.store.reset_optimizer(stats.replaced_blocks)
        return stats

    def _apply_blocks(self, offered: AnyOfferRecord, answer: AnyAnswer, moments: Moments, peer: bytes) -> MixStatistics:
        x = self.store.x
        blocks = offered.blocks
        with self.store.variances.widened(x):
            applied = self.coder.apply(x, offered, answer)
            update, is_fully_accepted = self._defence.review(blocks, applied, peer)
        # Replace the blocks that no peer can decode any more with this peer's values (codec/unreadable_blocks.py).
        replaced_blocks = self.coder.finish(x, offered, answer, peer, is_fully_accepted)
        if not is_fully_accepted and update.norm > 0.0:
            self.answers_not_fully_applied += 1
        mixed = _successful_blocks(blocks, applied.failed)
        moment_block_count = 0
        if answer.momentum is not None and is_fully_accepted:
            # The answer holds moments only for the blocks that did not fail at the responder.
            moment_block_count = self._moments.average(moments, mixed, answer.momentum, ~applied.failed[~answer.failed])
        stats = MixStatistics.of(applied, moment_block_count, is_fully_accepted, replaced_blocks)
        self.counts.on_applied(stats)
        self._on_mixed(np.append(mixed, replaced_blocks) if replaced_blocks else mixed, update, applied.failed)
        self.outer_momentum.forget(np.array(replaced_blocks, np.int32))
        return stats

    def offered(self, exchange_id: int) -> AnyOfferRecord:
        """Return the record of an exchange's offer. Raises InvariantError if the exchange is not open."""
        if (open_offer := self._open_offers.get(exchange_id)) is None or open_offer.offered is None:
            raise InvariantError(f"exchange {exchange_id} is not open in the trainer: answered twice, or forgotten")
        return open_offer.offered

    def give_up(self, exchange_id: int) -> None:
        """Mark an offer as timed out, so that its blocks may be offered again. A late answer can still be applied."""
        if (open_offer := self._open_offers.get(exchange_id)) is not None and not open_offer.is_timed_out:
            open_offer.is_timed_out = True
            self.in_flight[open_offer.blocks] -= 1
            self.store.release(open_offer.copy)
            open_offer.copy = None

    def forget(self, exchange_id: int) -> None:
        """Close an exchange whose answer will never be applied."""
        self.give_up(exchange_id)
        self.projecting.forget(exchange_id)
        self._open_offers.pop(exchange_id, None)

    # -- Both sides: outer momentum and bookkeeping --------------------------------------------------

    @contextmanager
    def _open(
        self, blocks: Blocks, with_moments: bool, copy: Copy | None, keeps_copy: bool = False
    ) -> Iterator[Moments]:
        """Open blocks in the store, for changes that are no steps of this member."""
        with (
            self.policy.look_ahead.leaving_out(blocks),
            self.store.open(blocks, with_moments, copy, keeps_copy) as moments,
        ):
            yield moments

    def _on_mixed(self, mixed: Blocks, update: Update, failed: Mask) -> None:
        self._mixed_at[mixed] = self.counts.exchanges
        self._drift[mixed] = 0.0
        self.policy.look_ahead.on_averaged(mixed)
        self._last_partner_tags[mixed] = peer_tag(update.peer)
        self.outer_momentum.on_update(update.blocks, update.levels, update.scales, self.policy.controls.repeated_share)
        self.downloads.on_mixed(mixed)
        self.policy.learn(*self.store.restrict_to_rule_sample(update, failed))

    def _apply_outer_momentum(self, blocks: Blocks, is_own_offer: bool = False) -> None:
        """Apply the outer momentum to blocks that are about to be averaged. The change adds to their drift.

        Call it inside `store.open`.
        """
        store = self.store
        momentum = self.policy.outer_momentum
        if not momentum:
            self.outer_momentum.forget(blocks)
            if store.is_streamed:  # the pipeline's buffers need the memory
                self.outer_momentum.release()
            return
        blocks = blocks[self.in_flight[blocks] == is_own_offer]  # the others made their step with an earlier offer
        rows = store.rows_of(blocks)
        change = self.outer_momentum.step(blocks, store.x.reshape(-1, BLOCK).take(rows, axis=0), momentum)
        store.clear_untrained(blocks, change)
        add_to_rows(store.x, rows, change)
        if is_own_offer:
            store.submit(blocks, change)
        self.on_outer_step(blocks, change)

    def _blocks_max_with_projections(self, bits: int, with_moments: bool) -> int:
        """Return how many blocks fit into a message body that also holds projections."""
        return int(BLOCKS_SHARE * self.coder.blocks_max(bits, with_moments))

    # -- Whole models and checkpoints ----------------------------------------------------------------

    def revert_to_last_exchange(self) -> None:
        """Reset each block to its value after its last exchange. Does nothing if the model is not finite."""
        if self.store.is_finite():
            self.store.revert()
            self.outer_momentum.forget()
            self.policy.on_new_state()

    def arrays(self) -> dict[str, NDArray[Any]]:
        """Return the arrays for a checkpoint, without copying. Open exchanges and outer momentum are not saved."""
        last_exchanges = {"mixed_at": self._mixed_at, "mixed_with": self._last_partner_tags}
        return self.store.arrays() | self.coder.arrays() | last_exchanges

    def counters(self) -> dict[str, float]:
        """Return the scalar state for a checkpoint, by name."""
        return self.coder.counters() | asdict(self.counts) | {"relative_distance": self.policy.rule_state.distance}

    def restore_counters(self, counters: Mapping[str, float]) -> None:
        """Continue from a checkpoint's counters. The caller restores the arrays."""
        self.coder.restore_counters(counters)
        self.policy.rule_state.distance = counters["relative_distance"]
        for name in asdict(self.counts):
            setattr(self.counts, name, counters[name])


class Exchanged(NamedTuple):
    """The two messages of one exchange, and the statistics of the offerer and of the responder."""

    offer: bytes
    answer: bytes
    offerer: MixStatistics
    responder: MixStatistics


def exchange(
    offerer: Replica, responder: Replica, fraction: float, keys: tuple[bytes, bytes] = (b"a", b"b"), **options: Any
) -> Exchanged | None:
    """Carry out a whole exchange between two replicas in one process, through the bytes that nodes would send.

    Args:
        offerer: The replica that makes the offer.
        responder: The replica that answers.
        fraction: The share of the model to offer.
        keys: The keys of the offerer and of the responder.
        **options: Passed to `Replica.offer`.

    Returns:
        Both messages and both sides' statistics, or None if the offerer has nothing to offer.
    """
    exchange_id = -1  # real exchanges never have a negative id
    if (offer := offerer.offer(exchange_id, fraction, peer=keys[1], **options)) is None:
        return None
    offer_body = offerer.encode_offer(offer).body
    answer, responder_stats = responder.respond(responder.decode_offer(offer_body), keys[0])
    answer_body = responder.encode_answer(answer).body
    offerer_stats = offerer.apply(exchange_id, offerer.decode_answer(exchange_id, answer_body), keys[1])
    return Exchanged(offer_body, answer_body, offerer_stats, responder_stats)


def _successful_blocks(blocks: Blocks, failed: Mask) -> Blocks:
    """Return the blocks that did not fail, without copying if none did."""
    return blocks[~failed] if np.count_nonzero(failed) else blocks
