"""Adds low-rank averaging (rule/low_rank.py) to a node's exchanges, and limits the resulting updates.

An offer and its answer may also carry *projections* of whole weight matrices on a few directions, so that the matrices
are averaged along these directions too. The *factors* of Adam's second moments are their row and column means. `x` is
the flat parameter vector.
"""

import math
from functools import partial

import numpy as np

from gossip.codec.body import malformed
from gossip.codec.projections import Group
from gossip.kernels.blocks import BLOCK
from gossip.rule import factored_moments
from gossip.rule.low_rank import STALE_STEPS, LowRank, Projections, Subspace, bring_up_to_date
from gossip.swarm.mixing.policy import ExchangePolicy
from gossip.swarm.mixing.second_moments import SecondMoments
from gossip.swarm.mixing.statistics import MixStatistics
from gossip.swarm.mixing.store import ParameterStore
from gossip.swarm.mixing.update import Update, Vector

# Bytes of projections that any offer may carry. A large offer may carry one byte per value in its blocks.
PROJECTION_BUDGET_MIN_BYTES = 8192
# The fraction of a slow link's bandwidth that projections in offers may use. Their answers need another third of that
# amount.
LINK_SHARE = 0.3


class LowRankExchanges:
    """One node's side of low-rank averaging. Remembers the directions of each open exchange."""

    def __init__(self, store: ParameterStore, policy: ExchangePolicy, seed: int) -> None:
        """Set up low-rank averaging. It stays inactive if the store's layout lists no tensors."""
        self.low_rank = LowRank(policy.layout.tensors, seed)
        self._x = store.x
        self._store = store
        self._policy = policy
        moments = store.moments
        self._momentum = moments if isinstance(moments, np.ndarray) else None
        # For each tensor, whether its next projections carry the factors of Adam's second moments.
        self.are_factors_due = np.zeros(len(policy.layout.tensors), np.bool_)
        self._open_subspaces: dict[int, Subspace] = {}  # the directions of each unanswered offer, by exchange id
        self._sent_projections: dict[int, Projections] = {}  # by exchange id; only where the answer will be stale
        self._next_allowed_step = 0.0  # our step from which the link's budget allows more projections

    @property
    def is_active(self) -> bool:
        return bool(self._policy.controls.rank and self._policy.layout.tensors)

    @property
    def has_factors(self) -> bool:
        """Whether offers can carry the factors of Adam's second moments. False if any tensor is too large."""
        return self._policy.layout.is_adam and self.low_rank.every_tensor_fits(self._policy.controls.rank)

    def offer(self, exchange_id: int, blocks: int, pending_offers: int, with_momentum: bool) -> bytes:
        """Return the encoded projections for an offer, or b"" if the budget allows none.

        Args:
            exchange_id: Identifies the exchange in later calls.
            blocks: The number of blocks in the offer.
            pending_offers: The number of our other offers that are unanswered.
            with_momentum: Whether the momentum may be projected too.
        """
        policy = self._policy
        x = self._x
        momentum = self._momentum
        if policy.steps < self._next_allowed_step:
            return b""
        if (
            group := self.low_rank.next_group(policy.controls.rank, max(PROJECTION_BUDGET_MIN_BYTES, blocks * BLOCK))
        ) is None:
            return b""
        movement = (x, self._store.ref) if momentum is None else (momentum, None)
        weights = policy.config.rule.weights(pending_offers, policy.rule_state.round_trip)
        # weights[0] is the mixing weight of the parameters, and weights[1] that of the momentum.
        sent_momentum = momentum if with_momentum and weights[1] else None
        first, count, _ = group.key  # the group's first tensor, and its number of tensors
        factors = self._encode_factors(group) if self.are_factors_due[first] else b""
        self.are_factors_due[first : first + count] = False
        data, sent = self.low_rank.offer(x, movement, sent_momentum, group, weights, factors)
        self._open_subspaces[exchange_id] = sent.subspace
        if policy.rule_state.round_trip >= STALE_STEPS:
            self._sent_projections[exchange_id] = sent
        # `cost` is the number of steps whose byte budget this offer uses up. Unused budget from earlier steps carries
        # over, but at most `cost` steps' worth.
        cost = len(data) / (LINK_SHARE * policy.rule_state.bytes_per_step)
        self._next_allowed_step = max(self._next_allowed_step, policy.steps - cost) + cost
        return data

    def answer(self, offer: Projections, before: Vector, block_stats: MixStatistics, peer: bytes) -> bytes:
        """Move towards a peer's projections, and return the encoded answer, or b"" if x has not moved.

        Call it after mixing the offer's blocks. `before` holds our projections from before that mixing.
        """
        max_norm = self._max_norm(block_stats)
        if not max_norm or not self._policy.are_projections_near(peer, offer.x_part, before):
            return b""
        data = self.low_rank.answer(self._x, self._momentum, offer, before, max_norm, partial(self._apply_update, peer))
        if data and offer.factors:
            data += self._encode_factors(offer.subspace.group)
            self._average_factors(offer)
        return data

    def decode_answer(self, exchange_id: int, data: bytes) -> Projections:
        """Decode the projections in an answer, on any thread. Raises PeerError if they are malformed."""
        if (subspace := self._open_subspaces.get(exchange_id)) is None:
            raise malformed("projections in the answer to an offer that had none")
        return self.low_rank.decode_answer(data, subspace)

    def apply(
        self, exchange_id: int, answer: Projections | None, block_stats: MixStatistics, peer: bytes, is_late: bool
    ) -> None:
        """Apply an answer's low-rank update, after its blocks. A late answer's momentum is stale, and is dropped.

        If a round trip takes several steps, these and other exchanges have changed x and the momentum since the offer
        was sent. The update is then corrected so that it leads from their current values towards the peer. The two
        nodes' updates no longer cancel exactly, which does less harm than applying a stale update.
        """
        sent_offer = self._sent_projections.pop(exchange_id, None)
        if self._open_subspaces.pop(exchange_id, None) is None or answer is None:
            return
        if sent_offer is not None:
            answer = bring_up_to_date(answer, sent_offer, self._x, self._momentum)
        max_norm = self._max_norm(block_stats)
        momentum = None if is_late else self._momentum
        if max_norm and self.low_rank.apply(momentum, answer, max_norm, partial(self._apply_update, peer)):
            self._average_factors(answer)

    def forget(self, exchange_id: int) -> None:
        self._open_subspaces.pop(exchange_id, None)
        self._sent_projections.pop(exchange_id, None)

    def _encode_factors(self, group: Group) -> bytes:
        moments = self._store.moments
        return factored_moments.encode(moments.squares, group) if isinstance(moments, SecondMoments) else b""

    def _average_factors(self, received: Projections) -> None:
        moments = self._store.moments
        if received.factors and isinstance(moments, SecondMoments):
            factored_moments.average(moments.squares, received.subspace.group, received.factors)
            moments.apply_lower_bound(received.subspace.group.span)

    def _max_norm(self, block_stats: MixStatistics) -> float:
        """Return the norm limit of a low-rank update: half the models' distance, estimated from accepted blocks."""
        # If most blocks could not be decoded, the distance to the peer is unknown and may be huge.
        if self._policy.judges_by_distance and 2 * block_stats.failed > block_stats.blocks:
            return 0.0
        if not block_stats.is_fully_accepted:
            return 0.0
        return block_stats.displacement_rms * math.sqrt(self._store.exchanged)

    def _apply_update(self, peer: bytes, subspace: Subspace, update: Vector) -> bool:
        x = self._x
        policy = self._policy
        span = subspace.group.span
        first = span.start // BLOCK
        end = -(-span.stop // BLOCK)
        rows = x.reshape(-1, BLOCK)[first:end]
        rows_before = rows.copy() if policy.judges_low_rank else None
        with (
            policy.rule_state.measured.recording_changes(x, slice(first, end)),
            policy.look_ahead.leaving_out(slice(first, end)),
        ):
            with self._store.variances.widened(x):
                subspace.add(x, update)
            if rows_before is None:
                return True
            blocks = np.arange(first, end, dtype=np.int32)
            # Relative to the whole model: a group of small tensors has far larger values than a group of large ones.
            norm = math.sqrt(update @ update / x.size)
            block_update = Update(
                peer, blocks, np.subtract(rows, rows_before, out=rows_before), np.ones(end - first, np.float32), norm
            )
            return policy.accepts_low_rank(block_update, x)
