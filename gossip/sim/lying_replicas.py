"""Simulated attackers that send false model values to their peers.

An answer's *levels* are the quantised update. Most attacks subclass `Replica`, which carries out a node's exchanges.

Every falsified message is valid in the protocol, and peers whose model is close to the attacker's can decode it. An
attacker sees only its own model and the offers that it receives.

Three attacks are known from papers in which a server averages gradients, or neighbours average models:

    Alie        Baruch, Baruch, Goldberg: A Little Is Enough (2019, arXiv 1902.06156)
    Ipm         Xie, Koyejo, Gupta: Fall of Empires (2020, arXiv 1903.03936)
    Dissensus   He, Karimireddy, Jaggi: Byzantine-Robust Decentralized Learning via ClippedGossip (2022,
                arXiv 2202.01545)
"""

from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.codec.answer import Answer
from gossip.codec.fragment import Fragment
from gossip.codec.interface import AnyAnswer, Blocks
from gossip.codec.lattice import LatticeCoder, displacement
from gossip.codec.momentum import BlockMoments
from gossip.codec.offer import Offer
from gossip.kernels import exchange
from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import ACCEPTED_RMS_FRACTION, RANGE_MAX, RANGE_MIN
from gossip.rule.low_rank import LowRank, Projections
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.downloads import Downloads
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.mixing.statistics import MixStatistics
from gossip.swarm.mixing.store import ParameterStore

Rows = NDArray[np.float32]  # [n, BLOCK]: values of the n blocks in an offer

# A block's range is the largest distance at which a peer can still decode it (see kernels/ranges.py).
RANGE_FACTOR_MAX = 7.0  # peers refuse a range above 8 times their own; 7 leaves a margin, since theirs is unknown
PERTURBATION_MAX = 0.8  # largest perturbation as a fraction of the range, so that peers can still decode it
FLIP_FACTOR = -10.0  # the `Flip` attack multiplies its model's changes and its answers' updates by this

EMA_WEIGHT = 0.1  # weight of the newest offer in the running statistics of peers' values
RANGE_WIDENING = 2.0  # fabricated values need wider ranges, since they may be further from a peer's values
ALIE_Z = 1.5  # in standard deviations; 7 % of normally distributed values are above it
IPM_EPSILON = 0.1  # only the direction matters, and a small perturbation is harder to detect
DISSENSUS_FACTOR = 3.0  # with this factor, a quarter of the members can undo the exchanges of the rest


class RandomWeights(Replica):
    """Replaces its model before each exchange with random weights at the scale of the initial weights."""

    def __init__(self, store: ParameterStore, seed: int, config: PolicyConfig) -> None:
        super().__init__(store, seed, config)
        x = store.x
        block_rms = np.repeat(np.sqrt(np.mean(np.square(x.reshape(-1, BLOCK)), 1)), BLOCK)
        self._random_weights = np.where(x == 0, 0, block_rms * np.random.default_rng(seed).normal(size=x.size)).astype(
            np.float32
        )

    def _choose(self, *args: Any) -> Blocks:
        self.store.x[:] = self._random_weights
        return super()._choose(*args)

    def _answer_blocks(self, *args: Any) -> tuple[AnyAnswer, MixStatistics]:
        self.store.x[:] = self._random_weights
        return super()._answer_blocks(*args)


class _SignFlippingDownloads(Downloads):
    def fragment(self, index: int) -> Fragment | None:
        fragment = super().fragment(index)
        return None if fragment is None else replace(fragment, x_levels=-fragment.x_levels)


class SignFlippingDonor(Replica):
    """Behaves honestly in exchanges, but flips the signs of its weights when a joining node downloads them."""

    def __init__(self, store: ParameterStore, seed: int, config: PolicyConfig) -> None:
        super().__init__(store, seed, config)
        self.downloads = _SignFlippingDownloads(store, self.coder, self.outer_momentum)


class FalseProjections(LowRank):
    """Flips the sign of the model's and the momentum's low-rank projections. The offered blocks stay honest."""

    def offer(self, x: Any, movement: Any, momentum: Any, *args: Any, **kwargs: Any) -> tuple[bytes, Projections]:
        return super().offer(-x, movement, None if momentum is None else -momentum, *args, **kwargs)

    def apply(self, *args: Any, **kwargs: Any) -> bool:
        return False


class _Liar(Replica):
    """Base class for attacks that falsify offers and answers, but leave the attacker's own model intact."""

    coder: LatticeCoder

    def _offer_blocks(self, blocks: Blocks, bits: int, moments: BlockMoments | None, is_compact: bool) -> Offer:
        return self._falsify_offer(self.store.x, self.coder.offer(self.store.x, blocks, bits, moments))

    def _answer_blocks(self, offer: Any, *args: Any) -> tuple[Answer, MixStatistics]:
        answer, statistics = super()._answer_blocks(offer, *args)
        assert isinstance(answer, Answer)
        max_level = 2 ** (offer.bits - 1) - 1
        false_levels = np.clip(
            self._false_levels(self.store.x.reshape(-1, BLOCK)[offer.blocks], offer, answer), -max_level, max_level
        )
        return replace(answer, levels=(false_levels * ~answer.failed[:, None]).astype(np.int8).ravel()), statistics

    def _apply_blocks(self, *args: Any) -> MixStatistics:
        """Process the answer but discard its update, because the peer computed it from falsified values."""
        x, ref = self.store.x, self.store.ref  # `ref` holds each block's values after its last exchange
        x_before, ref_before = x.copy(), ref.copy()
        statistics = super()._apply_blocks(*args)
        x[:], ref[:] = x_before, ref_before
        return statistics

    def _encode_perturbed(
        self, x: NDArray[np.float32], perturbation: Rows, widths: NDArray[Any], offer: Offer
    ) -> Offer:
        """Encode `x + perturbation` into `offer`, with the perturbation clipped to fit ranges of the given widths."""
        ranges, false_values = self.coder.ranges.copy(), x.copy()
        ranges[offer.blocks] = np.clip(widths, RANGE_MIN, RANGE_MAX)
        max_perturbation = PERTURBATION_MAX * ranges[offer.blocks][:, None]
        rows = false_values.reshape(-1, BLOCK)
        rows[offer.blocks] += np.clip(perturbation, -max_perturbation, max_perturbation) * (rows[offer.blocks] != 0)
        blocks = offer.blocks
        exchange.encode(
            false_values, blocks, ranges, offer.bits, blocks, offer.range_codes, offer.checks, offer.symbols
        )
        return offer

    def _widest_ranges(self, x: NDArray[np.float32], offer: Offer) -> NDArray[Any]:
        """Return the widest ranges that a peer with a similar model accepts."""
        block_rms = np.sqrt(np.mean(np.square(x.reshape(-1, BLOCK)[offer.blocks]), 1))
        return RANGE_FACTOR_MAX * np.maximum(
            np.maximum(self.coder.ranges[offer.blocks], self.coder.median), ACCEPTED_RMS_FRACTION * block_rms
        )

    def _falsify_offer(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        raise NotImplementedError

    def _false_levels(self, rows: Rows, offer: Offer, answer: Answer) -> NDArray[Any]:
        """Return the quantised displacements to claim: [n, BLOCK], integers or infinite. The peer subtracts them.

        `rows` holds our values of the offered blocks, after we have applied the honest update.
        """
        raise NotImplementedError


def needs_lattice(kind: type[Replica]) -> bool:
    """Return whether this replica class works only with the lattice codec, whose messages it falsifies."""
    return issubclass(kind, _Liar)


class Flip(_Liar):
    """Reports every change to its model with the opposite sign and ten times the magnitude."""

    def _falsify_offer(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        update = (x - self.store.ref).reshape(-1, BLOCK)[offer.blocks]
        return self._encode_perturbed(
            x, (FLIP_FACTOR - 1) * update, RANGE_FACTOR_MAX * self.coder.ranges[offer.blocks], offer
        )

    def _false_levels(self, rows: Rows, offer: Offer, answer: Answer) -> NDArray[Any]:
        return FLIP_FACTOR * answer.levels.reshape(-1, BLOCK)


class Pull(_Liar):
    """Pulls every non-zero weight of its peers upwards, as far as the range allows."""

    def _falsify_offer(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        return self._encode_perturbed(
            x, np.full((offer.blocks.size, BLOCK), np.inf, np.float32), self._widest_ranges(x, offer), offer
        )

    def _false_levels(self, rows: Rows, offer: Offer, answer: Answer) -> NDArray[Any]:
        return np.where(rows != 0, -np.inf, 0)


class Fail(Pull):
    """Makes two of every three exchanges fail, to widen the peers' ranges, and attacks like `Pull` in the third."""

    _exchanges_started = _exchanges_answered = 0

    def _falsify_offer(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        self._exchanges_started += 1
        offer = super()._falsify_offer(x, offer)
        # Flipping one bit of each block's checksum makes the peer's decoding fail.
        return offer if self._exchanges_started % 3 == 0 else replace(offer, checks=offer.checks ^ np.uint16(1))

    def _answer_blocks(self, offer: Any, *args: Any) -> tuple[Answer, MixStatistics]:
        answer, statistics = super()._answer_blocks(offer, *args)
        self._exchanges_answered += 1
        if self._exchanges_answered % 3 == 0:
            return answer, statistics
        zero_levels = np.zeros_like(answer.levels)
        failed = np.ones_like(answer.failed)
        return replace(answer, levels=zero_levels, failed=failed, momentum=None), statistics


# -- Attacks that adapt to the peers' offers -------------------------------------------------------------


class _AdaptiveLiar(_Liar):
    """Base class for attacks that fabricate values from the running mean and variance of peers' offers."""

    def __init__(self, store: ParameterStore, seed: int, config: PolicyConfig) -> None:
        super().__init__(store, seed, config)
        # The mean of peers' values is stored relative to our own values, because training moves both at a similar rate.
        self._peer_mean_offsets = np.zeros((store.blocks, BLOCK), np.float32)
        self._variance = np.zeros_like(self._peer_mean_offsets)  # of peers' values
        self._offer_counts = np.zeros(store.blocks, np.int32)  # offers received for each block
        self._rng = np.random.default_rng(seed)
        self._ref_before: Rows = np.zeros((0, BLOCK), np.float32)  # `store.ref` before the current offer

    def _answer_blocks(self, offer: Any, *args: Any) -> tuple[Answer, MixStatistics]:
        self._ref_before = self.store.ref.reshape(-1, BLOCK)[offer.blocks]
        return super()._answer_blocks(offer, *args)

    def _falsify_offer(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        rows, ref = (values.reshape(-1, BLOCK)[offer.blocks] for values in (x, self.store.ref))
        perturbation = (
            self._false_values(rows + self._peer_mean_offsets[offer.blocks], self._deviation(offer), ref, None) - rows
        )
        return self._encode_perturbed(x, perturbation, RANGE_WIDENING * self.coder.ranges[offer.blocks], offer)

    def _false_levels(self, rows: Rows, offer: Offer, answer: Answer) -> NDArray[Any]:
        level_size = displacement(offer.range_codes, offer.bits, 1)[:, None]  # the update for a level of 1
        update = level_size * answer.levels.reshape(-1, BLOCK)
        peer_values = rows + update  # the update moved us half way to the peer, so adding it again gives its values
        self._peer_mean_offsets[offer.blocks] -= update
        mean = rows + self._peer_mean_offsets[offer.blocks]
        false_values = self._false_values(mean, self._deviation(offer), self._ref_before, peer_values)
        was_decoded = update.any(1)
        self._update_statistics(offer.blocks[was_decoded], (peer_values - mean)[was_decoded], level_size[was_decoded])
        return np.rint((peer_values - false_values) / 2 / level_size)

    def _update_statistics(self, blocks: NDArray[np.int32], delta: Rows, level_size: NDArray[np.float32]) -> None:
        """Update the running mean and variance. `delta` is a peer's values minus the current mean."""
        self._offer_counts[blocks] += 1
        rate = np.maximum(EMA_WEIGHT, 1 / self._offer_counts[blocks])[:, None].astype(np.float32)
        self._peer_mean_offsets[blocks] += rate * delta
        # Offers and answers are both quantised with a step of 2 * level_size, and each adds a variance of step^2 / 12.
        # Subtract this quantisation noise.
        squared_delta = np.square(delta) - np.square(level_size) * 2 / 3
        self._variance[blocks] = (1 - rate) * (self._variance[blocks] + rate * squared_delta)

    def _deviation(self, offer: Offer) -> Rows:
        return np.sqrt(np.maximum(self._variance[offer.blocks], 0))

    def _false_values(self, mean: Rows, deviation: Rows, ref: Rows, peer: Rows | None) -> NDArray[Any]:
        """Return the values that the attacker claims to have, [n, BLOCK].

        Args:
            mean: The running mean of peers' values.
            deviation: Their running standard deviation.
            ref: Our values when the blocks were last mixed.
            peer: The recipient's values, or None in an offer, whose recipient is unknown here.
        """
        raise NotImplementedError


class Alie(_AdaptiveLiar):
    """A Little Is Enough: every attacker claims values ALIE_Z standard deviations above its peers' mean."""

    def _false_values(self, mean: Rows, deviation: Rows, ref: Rows, peer: Rows | None) -> NDArray[Any]:
        return mean + ALIE_Z * deviation


class Ipm(_AdaptiveLiar):
    """Inner product manipulation: claims a small update opposite to its peers' mean update since the last exchange."""

    def _false_values(self, mean: Rows, deviation: Rows, ref: Rows, peer: Rows | None) -> NDArray[Any]:
        return ref - IPM_EPSILON * (mean - ref)


class Dissensus(_AdaptiveLiar):
    """Claims values that push each peer away from the mean of the others.

    When the attacker makes an offer, it does not know the recipient's values. It then guesses at random whether each
    value is above or below the mean.
    """

    def _false_values(self, mean: Rows, deviation: Rows, ref: Rows, peer: Rows | None) -> NDArray[Any]:
        if peer is None:
            peer = mean + self._rng.choice(np.array([-1, 1], np.float32), mean.shape) * deviation
        return peer + DISSENSUS_FACTOR * (peer - mean)
