"""Replicas of bad members that lie about their model, to their peers or to newcomers.

Each lie is one that the protocol lets pass: it can be decoded, and peers with a model like the liar's can read it. A
liar sees its own model and its peers' offers, and does not know the others'.

Three attacks are known from papers in which a server averages gradients, or neighbours average models:

    Alie        Baruch, Baruch, Goldberg: A Little Is Enough (2019, arXiv 1902.06156)
    Ipm         Xie, Koyejo, Gupta: Fall of Empires (2020, arXiv 1903.03936)
    Dissensus   He, Karimireddy, Jaggi: Byzantine-Robust Decentralized Learning via ClippedGossip (2022,
                arXiv 2202.01545)
"""

from __future__ import annotations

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
from gossip.kernels.ranges import RANGE_MAX, RANGE_MIN, STRAY_SHARE
from gossip.mixing.config import PolicyConfig
from gossip.mixing.replica import Replica
from gossip.mixing.statistics import MixStatistics
from gossip.mixing.store import ParameterStore
from gossip.protocol.interface.events import Turn
from gossip.rule.low_rank import LowRank, Subspace

Rows = NDArray[np.float32]  # [n, BLOCK]: values of the n blocks in an offer

ACCEPTED = 7.0  # a peer refuses a range above 8 times its own; its own is not known exactly
REACH = 0.8  # of the range: how far a lie may be from the liar's own values, so that peers can still read it
FLIPPED = -10.0  # displacements are multiplied by this

NEWEST = 0.1  # weight of the newest offer in what is known of peers: about the last 10 count
WIDER = 2.0  # ranges of a member that makes up its values, relative to honest ones: peers may be on the other side
DEVIATIONS = 1.5  # z of Alie: of normally distributed values, 7 % are further out on that side
EPSILON = 0.1  # of Ipm: what counts is the direction; the shorter the lie, the less it stands out
APART = 3.0  # of Dissensus: so where a quarter of the members are bad, they undo what the others' exchanges do


class RandomWeights(Replica):
    """The model is replaced by random weights of its initial size before each exchange."""

    def __init__(self, store: ParameterStore, seed: int, config: PolicyConfig) -> None:
        super().__init__(store, seed, config)
        x = store.x
        sizes = np.repeat(np.sqrt(np.mean(np.square(x.reshape(-1, BLOCK)), 1)), BLOCK)
        self._weights = np.where(x == 0, 0, sizes * np.random.default_rng(seed).normal(size=x.size)).astype(np.float32)

    def _choose(self, count: int, skip_in_flight: bool, peer: bytes, turn: Turn | None) -> Blocks:
        self.store.x[:] = self._weights
        return super()._choose(count, skip_in_flight, peer, turn)

    def _answer_blocks(self, *given: Any) -> tuple[AnyAnswer, MixStatistics]:
        self.store.x[:] = self._weights
        return super()._answer_blocks(*given)


class SpoiledDonor(Replica):
    """Honest in exchanges. Newcomers get its weights with the wrong signs."""

    def fragment(self, *given: Any, **named: Any) -> Fragment | None:
        fragment = super().fragment(*given, **named)
        return None if fragment is None else replace(fragment, x_levels=-fragment.x_levels)


class FalseProjections(LowRank):
    """Offers the projections of its model and its momentum with the wrong sign, beside honest blocks."""

    def offer(self, x: Any, movement: Any, momentum: Any, *given: Any, **named: Any) -> tuple[bytes, Subspace]:
        return super().offer(-x, movement, None if momentum is None else -momentum, *given, **named)

    def apply(self, *given: Any, **named: Any) -> bool:
        return False


class _Liar(Replica):
    """Offers other values than its own, and claims other displacements than it made. Its own model stays honest."""

    coder: LatticeCoder

    def _offer_blocks(self, blocks: Blocks, bits: int, moments: BlockMoments | None, is_compact: bool) -> Offer:
        return self._falsified(self.store.x, self.coder.offer(self.store.x, blocks, bits, moments))

    def _answer_blocks(self, offer: Any, *given: Any) -> tuple[Answer, MixStatistics]:
        answer, statistics = super()._answer_blocks(offer, *given)
        assert isinstance(answer, Answer)
        most = 2 ** (offer.bits - 1) - 1
        wanted = np.clip(self._levels(self.store.x.reshape(-1, BLOCK)[offer.blocks], offer, answer), -most, most)
        return replace(answer, levels=(wanted * ~answer.failed[:, None]).astype(np.int8).ravel()), statistics

    def _apply_blocks(self, *given: Any) -> MixStatistics:
        """The peer has moved towards a lie, which says nothing about where our own model should go."""
        x, ref = self.store.x, self.store.ref
        x_before, ref_before = x.copy(), ref.copy()
        done = super()._apply_blocks(*given)
        x[:], ref[:] = x_before, ref_before
        return done

    def _encoded(self, x: NDArray[np.float32], lies: Rows, widths: NDArray[Any], offer: Offer) -> Offer:
        """The offer with `lies` added to x, as far as ranges of these widths allow."""
        ranges, told = self.coder.ranges.copy(), x.copy()
        ranges[offer.blocks] = np.clip(widths, RANGE_MIN, RANGE_MAX)
        reach = REACH * ranges[offer.blocks][:, None]
        rows = told.reshape(-1, BLOCK)
        rows[offer.blocks] += np.clip(lies, -reach, reach) * (rows[offer.blocks] != 0)
        blocks = offer.blocks
        exchange.encode(told, blocks, ranges, offer.bits, blocks, offer.range_codes, offer.checks, offer.symbols)
        return offer

    def _widest(self, x: NDArray[np.float32], offer: Offer) -> NDArray[Any]:
        """The widest ranges that a peer with a model like ours accepts."""
        sizes = np.sqrt(np.mean(np.square(x.reshape(-1, BLOCK)[offer.blocks]), 1))
        return ACCEPTED * np.maximum(
            np.maximum(self.coder.ranges[offer.blocks], self.coder.median), STRAY_SHARE * sizes
        )

    def _falsified(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        raise NotImplementedError

    def _levels(self, rows: Rows, offer: Offer, answer: Answer) -> NDArray[Any]:
        """The displacements to claim, whole numbers[n, BLOCK] or infinite; the peer subtracts them.

        rows: our values of the offer's blocks, which have moved by the honest answer.
        """
        raise NotImplementedError


def needs_lattice(kind: type[Replica]) -> bool:
    """Whether this replica falsifies the lattice codec's messages, so that it works with no other."""
    return issubclass(kind, _Liar)


class Flip(_Liar):
    """Displacements have the wrong sign, and are ten times as long."""

    def _falsified(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        moved = (x - self.store.ref).reshape(-1, BLOCK)[offer.blocks]
        return self._encoded(x, (FLIPPED - 1) * moved, ACCEPTED * self.coder.ranges[offer.blocks], offer)

    def _levels(self, rows: Rows, offer: Offer, answer: Answer) -> NDArray[Any]:
        return FLIPPED * answer.levels.reshape(-1, BLOCK)


class Pull(_Liar):
    """Every weight that is not 0 is pulled up, as far as the range allows."""

    def _falsified(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        return self._encoded(x, np.full((offer.blocks.size, BLOCK), np.inf, np.float32), self._widest(x, offer), offer)

    def _levels(self, rows: Rows, offer: Offer, answer: Answer) -> NDArray[Any]:
        return np.where(rows != 0, -np.inf, 0)


class Fail(Pull):
    """Two exchanges fail on purpose, which widens the peers' ranges. The third one pulls."""

    _exchanges_begun = _exchanges_answered = 0

    def _falsified(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        self._exchanges_begun += 1
        offer = super()._falsified(x, offer)
        return offer if self._exchanges_begun % 3 == 0 else replace(offer, checks=offer.checks ^ np.uint16(1))

    def _answer_blocks(self, offer: Any, *given: Any) -> tuple[Answer, MixStatistics]:
        answer, statistics = super()._answer_blocks(offer, *given)
        self._exchanges_answered += 1
        if self._exchanges_answered % 3 == 0:
            return answer, statistics
        nothing, failed = np.zeros_like(answer.levels), np.ones_like(answer.failed)
        return replace(answer, levels=nothing, failed=failed, momentum=None), statistics


# -- Lies made up from what peers offer ------------------------------------------------------------------


class _Observer(_Liar):
    """Claims values made up from those that its peers offered."""

    def __init__(self, store: ParameterStore, seed: int, config: PolicyConfig) -> None:
        super().__init__(store, seed, config)
        # The mean of peers' values, relative to our own: these move on with every step, about as fast as the others'.
        self._offsets = np.zeros((store.blocks, BLOCK), np.float32)
        self._variance = np.zeros_like(self._offsets)  # of peers' values
        self._seen = np.zeros(store.blocks, np.int32)  # offers
        self._rng = np.random.default_rng(seed)
        self._ref_before: Rows = np.zeros((0, BLOCK), np.float32)  # `ref` as the present offer found it

    def _answer_blocks(self, offer: Any, *given: Any) -> tuple[Answer, MixStatistics]:
        self._ref_before = self.store.ref.reshape(-1, BLOCK)[offer.blocks]
        return super()._answer_blocks(offer, *given)

    def _falsified(self, x: NDArray[np.float32], offer: Offer) -> Offer:
        rows, ref = (values.reshape(-1, BLOCK)[offer.blocks] for values in (x, self.store.ref))
        lies = self._claimed(rows + self._offsets[offer.blocks], self._deviation(offer), ref, None) - rows
        return self._encoded(x, lies, WIDER * self.coder.ranges[offer.blocks], offer)

    def _levels(self, rows: Rows, offer: Offer, answer: Answer) -> NDArray[Any]:
        level = displacement(offer.range_codes, offer.bits, 1)[:, None]
        moved = level * answer.levels.reshape(-1, BLOCK)
        peer = rows + moved  # we have moved half way there
        self._offsets[offer.blocks] -= moved
        mean = rows + self._offsets[offer.blocks]
        told = self._claimed(mean, self._deviation(offer), self._ref_before, peer)
        was_read = moved.any(1)
        self._learn(offer.blocks[was_read], (peer - mean)[was_read], level[was_read])
        return np.rint((peer - told) / 2 / level)

    def _learn(self, blocks: NDArray[np.int32], off: Rows, level: NDArray[np.float32]) -> None:
        """Update the recent mean and variance with a peer's values. off: how far they are from the mean so far."""
        self._seen[blocks] += 1
        rate = np.maximum(NEWEST, 1 / self._seen[blocks])[:, None].astype(np.float32)
        self._offsets[blocks] += rate * off
        # Values offered and gaps answered are rounded to two levels, which adds a variance of (2 level)^2 / 12 each.
        spread = np.square(off) - np.square(level) * 2 / 3
        self._variance[blocks] = (1 - rate) * (self._variance[blocks] + rate * spread)

    def _deviation(self, offer: Offer) -> Rows:
        return np.sqrt(np.maximum(self._variance[offer.blocks], 0))

    def _claimed(self, mean: Rows, deviation: Rows, ref: Rows, peer: Rows | None) -> NDArray[Any]:
        """The values to claim, [n, BLOCK].

        mean, deviation: of peers' values. ref: our values when the blocks were last mixed. peer: the values of the peer
        that is told; None in an offer, which is made before anybody knows for whom.
        """
        raise NotImplementedError


class Alie(_Observer):
    """Claims to be above the mean of its peers, by not much more than these vary. All bad members do so alike."""

    def _claimed(self, mean: Rows, deviation: Rows, ref: Rows, peer: Rows | None) -> NDArray[Any]:
        return mean + DEVIATIONS * deviation


class Ipm(_Observer):
    """Claims to have moved a little the other way than its peers, on average, since the last exchange."""

    def _claimed(self, mean: Rows, deviation: Rows, ref: Rows, peer: Rows | None) -> NDArray[Any]:
        return ref - EPSILON * (mean - ref)


class Dissensus(_Observer):
    """Claims to be on the far side of each peer, as seen from the mean of the others.

    An offer takes its unknown reader to be on a side that is drawn anew.
    """

    def _claimed(self, mean: Rows, deviation: Rows, ref: Rows, peer: Rows | None) -> NDArray[Any]:
        if peer is None:
            peer = mean + self._rng.choice(np.array([-1, 1], np.float32), mean.shape) * deviation
        return peer + APART * (peer - mean)
