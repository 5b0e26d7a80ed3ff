"""One node's side of an exchange: makes an offer, answers one, and applies an answer.

Knows blocks of 256 parameters, and which of them are in flight (offered, but not answered yet). Its policy takes the
decisions, and its codec computes the update. Does not know exchange ids, clocks or bytes; a peer is only a key.

The training thread alone calls it, and passes x each time. The caller must apply an answer at most once per exchange: a
displacement is not idempotent.

Momentum may be averaged too, by looser rules. Each side moves towards what the other had when it sent its message, so
the pair's sum is kept on average only. Momentum that never arrives does not have to be made up for. Nodes that train
with Adam average its second moments in the same place.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace

import numpy as np

from gossip.codec.fragment import Fragment, fragment_of, fragment_span
from gossip.codec.interface import AnyAnswer, AnyOffer, AnyOffered, Applied, Codec
from gossip.codec.lattice import LATTICE
from gossip.codec.momentum import Momentum
from gossip.codec.offer import MODEL_BLOCKS_MAX
from gossip.errors import InvariantError
from gossip.kernels import momentum as momentum_kernels
from gossip.kernels.blocks import BLOCK
from gossip.kernels.optimizer import SEGMENT, TRAINED
from gossip.mixing.config import TrustConfig
from gossip.mixing.frozen import Frozen
from gossip.mixing.policy import Policy
from gossip.mixing.running_variances import RunningVariances
from gossip.mixing.second_moments import SecondMoments
from gossip.mixing.trust import Trust
from gossip.mixing.update import Update
from gossip.rule import low_rank

# Blocks whose drift is measured for one offer: 4 million parameters, which takes some 2 ms. In a larger model the rest
# keep their last measured drift: measuring all of 125 million parameters kept the trainer waiting for a whole step.
SURVEYED_MAX = 16_384

# Weight of the newest exchange in a recent average: about the last 20 count.
RECENT_RATE = 0.05


Averaged = np.ndarray | SecondMoments | None  # what exchanges average beside x


@dataclass(frozen=True, slots=True)
class MixStatistics:
    """How one exchange changed our x."""

    blocks: int  # in the offer
    failed: int  # of these, blocks that were not mixed, for whatever reason
    refused: int  # of the failed, blocks in which the codec found the peer too far away
    displacement_rms: float  # over the coordinates of mixed blocks
    relative_distance: float  # |peer - own| / |own| on mixed blocks; after an offer of ours, from the answer's levels
    momentum_mixed: int = 0  # blocks whose momentum was averaged too
    taken: tuple[int, ...] = ()  # blocks that no peer could read: replaced by this peer's
    is_followed: bool = True  # false where our policy dropped some or all of the update


@dataclass(slots=True)
class MixerStatistics:
    """Totals since the start, and averages of about the last 20 exchanges. Checkpoints keep them by these names."""

    offers: int = 0
    answers: int = 0  # to offers of peers
    applied: int = 0  # answers of peers to our offers
    blocks_mixed: int = 0
    blocks_failed: int = 0
    blocks_refused: int = 0
    momentum_mixed: int = 0  # blocks
    draws: int = 0  # how often momentum was quantised: each time takes a new key
    failed_share: float = 0.0  # of blocks
    relative_distance: float = 0.0  # between peers' models and ours. From their offers: an answer lacks their values


class Mixer:
    """Exchange state of one x: 4 bytes per parameter and a few per block, however many peers there are.

    ref: float32[dim], x right after each block was last mixed. coder: this node's side of the codec.
    A checkpoint keeps `arrays` and `counters`. It does not keep which blocks are in flight: after a restart no answer
    to an earlier offer is applied.
    """

    def __init__(
        self,
        x: np.ndarray,
        seed: int = 0,
        frozen: Frozen | None = None,
        policy: Policy | None = None,
        variances: RunningVariances | None = None,
        codec: Codec = LATTICE,
    ) -> None:
        """x: float32[dim], dim a multiple of BLOCK, zeros in the padding. Raises InvariantError.

        seed: 0 to 2**64 - 1, for the random rounding of momentum. frozen: parameters that exchanges must not change.
        policy: plain averaging unless given. variances: those of the model's batch normalisations.
        """
        if x.dtype != np.float32 or x.ndim != 1 or x.size % BLOCK or not 0 < x.size <= MODEL_BLOCKS_MAX * BLOCK:
            raise InvariantError(f"a mixer for {x.dtype}{x.shape}: expected float32[n * {BLOCK}]")
        self.n_blocks = x.size // BLOCK
        self.ref = x.copy()
        self.frozen = frozen or Frozen(np.array([(0, x.size, TRAINED)], SEGMENT), x.size)
        self.coder = codec.coder(self.ref, seed)
        self._seed = np.uint64(seed)
        self.in_flight = np.zeros(self.n_blocks, np.int32)  # unanswered offers that hold the block
        self._mixed_in = np.zeros(self.n_blocks, np.int32)  # count of exchanges when the block was last mixed
        self._drift = np.zeros(self.n_blocks, np.float32)  # as last measured: 0 right after mixing, -1 if not finite
        self._every_block = np.arange(self.n_blocks, dtype=np.int32)
        self._surveyed = 0  # blocks measured since `_survey` last began with the first
        self.policy = policy or Policy()
        self.variances = variances or RunningVariances([])
        self._draw = np.random.default_rng(seed)  # of the coordinates that stay of an update
        self.counts = MixerStatistics()
        self.applied_in_part = 0  # answers since this process began, of whose update the policy dropped some or all

    def offer(
        self, x: np.ndarray, fraction: float, skip_in_flight: bool, momentum: Averaged = None, bits: int = 4
    ) -> AnyOffer | None:
        """Offer the blocks with the highest scores by the policy, and mark them as in flight.

        Returns None if no block can be offered: each is in flight, frozen or not finite.
        fraction: share of the blocks that are not frozen, 0 < fraction <= 1; as far as one body holds them.
        momentum: float32[dim], sent along for these blocks. bits: per parameter, 3, 4 or 8, for the lattice codec.
        skip_in_flight: leave out blocks whose answer is awaited. Otherwise the same difference is halved several times,
        and swarms diverge at a round trip of two exchange periods. Leaving them out costs nothing below one period, and
        little accuracy up to two.
        """
        self._survey(x)
        # At least 0: a checkpoint writes a large array some exchanges later than their count.
        ages = np.maximum(self.exchanges - self._mixed_in, 0)
        score = self.policy.scores(self._drift, ages)
        is_open = (self._drift >= 0.0) & ~self.frozen.blocks
        if skip_in_flight:
            is_open &= self.in_flight == 0
        candidates = is_open.nonzero()[0]
        score[self.coder.lost_blocks()] = np.inf
        wanted = math.ceil(fraction * self.frozen.exchanged / BLOCK)
        count = min(candidates.size, wanted, self.coder.blocks_max(bits, momentum is not None))
        if count == 0:
            return None
        if count < candidates.size:
            candidates = candidates[_highest(score[candidates], count)]
        blocks = self._finite(x, candidates.astype(np.int32))
        if blocks.size == 0:
            return None
        self.in_flight[blocks] += 1
        self.counts.offers += 1
        return self.coder.offer(x, blocks, bits, self._quantised_momentum(momentum, blocks))

    def respond(
        self,
        x: np.ndarray,
        offer: AnyOffer,
        momentum: Averaged = None,
        unmoved: np.ndarray | None = None,
        peer: bytes = b"?",
    ) -> tuple[AnyAnswer, MixStatistics]:
        """Move x half way to a peer's offer, in place, and return the answer that moves the peer by the same amount.

        momentum: float32[dim]. If the offer brings momentum, that is averaged into ours, and the answer returns ours as
        it was before.
        unmoved: bool[blocks in the offer], true for blocks that neither side may move; None if all may move.
        A block of our own that is in flight is answered like any other: if it were refused, some would starve.
        A peer with a worse model gets its whole update even if we drop ours, or an honest one could never recover.
        Raises PeerError, with x unchanged, if the codec cannot read the offer.
        """
        if self.coder.needs_survey:
            self._survey(x)
        n = offer.blocks.size
        with self.frozen.held(x, self.ref), self.variances.widened(x):
            applied = self.coder.respond(x, offer, np.zeros(n, np.bool_) if unmoved is None else unmoved)
            told = applied._replace(levels=applied.levels.copy()) if self.policy.is_worse(peer) else applied
            update, share = self._follow(x, offer.blocks, applied, peer)
        failed = applied.failed
        self.counts.answers += 1
        self.policy.learn(update, failed)
        own, momentum_mixed, mixed = None, 0, _without(offer.blocks, failed)
        if offer.momentum is not None and momentum is not None and share == 1.0 and mixed.size:
            own = self._quantised_momentum(momentum, mixed)
            given = offer.momentum if mixed.size == n else offer.momentum.only(~failed)
            momentum_mixed = self._mix_momentum(momentum, mixed, given)
        statistics, counts = self._record(applied, mixed, momentum_mixed, share), self.counts
        if statistics.failed < statistics.blocks and share == 1.0:
            change = statistics.relative_distance - counts.relative_distance
            counts.relative_distance += _rate(counts.answers) * change
        return self.coder.answer(x, offer, told, own, peer), statistics

    def apply(
        self,
        x: np.ndarray,
        offered: AnyOffered,
        answer: AnyAnswer,
        momentum: Averaged = None,
        *,
        peer: bytes = b"?",
        was_given_up: bool = False,
    ) -> MixStatistics:
        """Move x by our half of an exchange that we began, in place; to be called once, however late the answer is.

        peer: key of the node that answered. If several peers cannot read a block, the next offer asks for theirs.
        momentum: float32[dim], averaged with the answer's unless `was_given_up`: a late answer may be of any age, while
        momentum forgets within ten steps, and unlike a displacement it need not be applied.
        was_given_up: `give_up` has already freed the blocks. Raises InvariantError if offer and answer do not belong
        together; `decode_answer` has made sure that they do.
        """
        blocks = offered.blocks
        if blocks.size != answer.failed.size:
            raise InvariantError(f"an answer for {answer.failed.size} blocks to an offer of {blocks.size}")
        if not was_given_up:
            self.give_up(blocks)
        with self.frozen.held(x, self.ref):
            with self.variances.widened(x):
                applied = self.coder.apply(x, offered, answer)
                update, share = self._follow(x, blocks, applied, peer)
            taken = self.coder.finish(x, offered, answer, peer, share == 1.0)
        self.counts.applied += 1
        self.applied_in_part += share < 1.0 and update.length > 0.0
        self.policy.learn(update, applied.failed)
        mixed, momentum_mixed = _without(blocks, applied.failed), 0
        if answer.momentum is not None and momentum is not None and share == 1.0 and not was_given_up:
            given = answer.momentum
            if mixed.size < given.codes.size:
                given = given.only(~applied.failed[~answer.failed])
            momentum_mixed = self._mix_momentum(momentum, mixed, given)
        return self._record(applied, np.append(mixed, taken) if taken else mixed, momentum_mixed, share, taken)

    def _follow(self, x: np.ndarray, blocks: np.ndarray, applied: Applied, peer: bytes) -> tuple[Update, float]:
        """Drop the part of an update to x that the policy does not allow. Returns what stays, and its share."""
        levels = applied.levels
        update = Update(peer, blocks, levels, applied.by, (applied.moved_squares / levels.size) ** 0.5)
        share = self.policy.share_of(update)
        has_changed = update.length > 0.0
        if share < 1.0:
            update.take_from(x, self.ref)
            # Each coordinate stays in full or not at all.
            levels *= self._draw.random(levels.shape, np.float32) < share * share
            update.add_to(x, self.ref)
            has_changed = bool(levels.any())
        self.variances.widen(x)
        if has_changed and not self.policy.accepts(update, x, self.ref):
            levels[:] = share = 0
        self.coder.on_followed(blocks, applied, share)
        return update, share

    def give_up(self, blocks: np.ndarray) -> None:
        """Stop waiting for an answer about these blocks. Raises InvariantError if one is not in flight."""
        in_flight = self.in_flight[blocks]
        if np.count_nonzero(in_flight) < blocks.size:
            raise InvariantError("giving up blocks that are not in flight")
        self.in_flight[blocks] = in_flight - 1

    def fragment(self, x: np.ndarray, momentum: np.ndarray | None, index: int) -> Fragment | None:
        """Fragment `index` of our state, see `fragment_of`. Raises IndexError beyond the last."""
        first, count = fragment_span(self.n_blocks, index)
        return fragment_of(x, momentum, first, self.coder.range_codes(slice(first, first + count)))

    def load_fragment(self, x: np.ndarray, momentum: np.ndarray | None, fragment: Fragment) -> None:
        """Replace blocks by a donor's, in place: x, ref, the codec's state, and momentum unless it is None."""
        fragment.write(x, self.ref, momentum=momentum)
        self.coder.on_loaded(slice(fragment.first, fragment.first + fragment.count), fragment.range_codes)
        self._surveyed = 0

    # -- What a checkpoint keeps -----------------------------------------------------------------------

    def arrays(self) -> dict[str, np.ndarray]:
        """The arrays themselves, not copies."""
        return {"ref": self.ref, **self.coder.arrays(), "mixed_at": self._mixed_in}

    def counters(self) -> dict[str, float]:
        """The plain numbers, by name."""
        return self.coder.counters() | asdict(self.counts)

    def restore_counters(self, counters: Mapping[str, float]) -> None:
        """Continue from a checkpoint's counters. The caller restores the arrays."""
        self.coder.restore_counters(counters)
        for name in asdict(self.counts):
            setattr(self.counts, name, counters[name])

    @property
    def ranges(self) -> np.ndarray:
        """Those of the lattice codec, float32[blocks]. Raises KeyError with another."""
        return self.coder.arrays()["ranges"]

    @property
    def relative_distance(self) -> float:
        """Between peers' models and ours, an average of about the last 20 offers."""
        return self.counts.relative_distance

    def statistics(self) -> MixerStatistics:
        """A copy of `counts` as they are now."""
        return replace(self.counts)

    def _survey(self, x: np.ndarray) -> None:
        """Measure drifts: of all blocks at first, later of the next SURVEYED_MAX."""
        due = self._every_block
        if not self.coder.needs_survey:
            due = due[self._surveyed : self._surveyed + SURVEYED_MAX]
        self.coder.measure(x, self._drift, due)
        self._surveyed = (self._surveyed + due.size) % self.n_blocks
        if not self._surveyed:
            self.coder.on_surveyed()

    def _finite(self, x: np.ndarray, blocks: np.ndarray) -> np.ndarray:
        """The chosen blocks that are finite now: the survey may have measured them some offers ago."""
        if self.n_blocks <= SURVEYED_MAX:
            return blocks
        self.coder.measure(x, self._drift, blocks)
        return blocks[self._drift[blocks] >= 0.0]

    def _quantised_momentum(self, momentum: Averaged, blocks: np.ndarray) -> Momentum | None:
        if momentum is None:
            return None
        codes = np.empty(blocks.size, np.uint8)
        signs, outer = np.empty((2, blocks.size * momentum_kernels.BLOCK_BYTES), np.uint8)
        self.counts.draws += 1
        key = momentum_kernels.key_of(self._seed, np.uint64(self.counts.draws))
        if isinstance(momentum, SecondMoments):
            return momentum.quantised(blocks, key)
        momentum_kernels.quantise(momentum, blocks, np.uint64(key), codes, signs, outer)
        return Momentum(int(key), codes, signs, outer)

    @staticmethod
    def _mix_momentum(momentum: np.ndarray | SecondMoments, blocks: np.ndarray, given: Momentum) -> int:
        if isinstance(momentum, SecondMoments):
            return momentum.mix(blocks, given)
        return int(momentum_kernels.mix(momentum, blocks, np.uint64(given.key), given.codes, given.signs, given.outer))

    def _record(
        self, applied: Applied, mixed: np.ndarray, momentum_mixed: int, share: float, taken: tuple[int, ...] = ()
    ) -> MixStatistics:
        """mixed: the blocks that did not fail, and those `taken`. share: of the update, that has stayed."""
        offered, failures, refusals = applied.failed.size, applied.failures - len(taken), applied.refusals
        self._mixed_in[mixed], self._drift[mixed] = self.exchanges, 0.0
        self.counts.blocks_mixed += offered - failures
        self.counts.blocks_failed += failures
        self.counts.blocks_refused += refusals
        self.counts.momentum_mixed += momentum_mixed
        self.counts.failed_share += _rate(self.exchanges) * (failures / offered - self.counts.failed_share)
        coordinates = max(1, offered - failures) * BLOCK
        return MixStatistics(
            blocks=offered,
            failed=failures,
            refused=refusals,
            displacement_rms=(applied.moved_squares / coordinates) ** 0.5,
            relative_distance=(applied.gap_squares / applied.squares) ** 0.5 if applied.squares > 0.0 else 0.0,
            momentum_mixed=momentum_mixed,
            taken=taken,
            is_followed=bool(share == 1.0),
        )

    @property
    def exchanges(self) -> int:
        return self.counts.answers + self.counts.applied


def warm_up() -> None:
    """Compile every kernel of an exchange, or load it from the cache: two models of one block exchange."""
    x, y = np.ones((2, BLOCK), np.float32)
    i, j = Mixer(x), Mixer(y)
    momentum = np.ones(BLOCK, np.float32)
    low_rank.warm_up()
    trust = Trust(TrustConfig())
    trust.on_gradient(x, 1.0)
    for kind in (np.int8, np.float32):
        trust.share_of(Update(b"", np.zeros(1, np.int32), np.ones((1, BLOCK), kind), np.ones(1, np.float32), 1.0))
    for averaged in (momentum, SecondMoments(momentum)):
        offer = i.offer(x, 1.0, skip_in_flight=True, momentum=averaged)
        assert offer is not None
        answer, _ = j.respond(y, j.coder.decode_offer(i.coder.encode_offer(offer).body), averaged)
        i.apply(x, offer.offered, i.coder.decode_answer(j.coder.encode_answer(answer).body, offer.offered), averaged)
    fragment = i.fragment(x, x, 0)
    assert fragment is not None
    j.load_fragment(y, y, fragment)


def _without(blocks: np.ndarray, failed: np.ndarray) -> np.ndarray:
    """The blocks that did not fail. Not a copy where none did."""
    return blocks[~failed] if np.count_nonzero(failed) else blocks


def _highest(score: np.ndarray, count: int) -> np.ndarray:
    """Indices of the `count` highest scores, ascending. score: float32, not negative, more than `count`.

    Partitioning half a million scores takes 15 to 30 ms. Counting their highest 16 bits takes 7: these order like the
    numbers themselves, except among those within 1 % of each other. Up to SURVEYED_MAX scores are partitioned, so that
    simulations keep their results.
    """
    if score.size <= SURVEYED_MAX:
        rest = score.size - count
        is_taken = np.zeros(score.size, np.bool_)
        is_taken[score.argpartition(rest)[rest:]] = True
        return is_taken.nonzero()[0]
    keys = score.view(np.int32) >> 16
    from_above = np.cumsum(np.bincount(keys)[::-1])
    least = from_above.size - 1 - int(np.searchsorted(from_above, count))
    is_taken = keys > least
    is_taken[np.flatnonzero(keys == least)[: count - np.count_nonzero(is_taken)]] = True
    return np.flatnonzero(is_taken)


def _rate(count: int) -> float:
    """Weight of the count-th value in a recent average: that of a plain mean at first, later RECENT_RATE."""
    return max(RECENT_RATE, 1.0 / count)
