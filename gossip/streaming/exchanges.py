"""A large model's side of each exchange. The messages are those of the lattice codec, as for any other model.

Offers go through the model slice by slice, as in Streaming DiLoCo (Douillard et al. 2025, arXiv 2501.18512), and hold
the blocks of a slice that have moved most. They are made and answered while the user's loop computes. Updates wait in a
queue until its step has ended, and their blocks take part in no other exchange until then.

A block that came coarsely from a donor takes the next offered value whole, and the peer stays as it is. That ends once
the block has moved further than its rounding error, since more would then be lost than gained.

The update rule sees an evenly spread sample of the blocks as its model. Callers hold the trainer's lock.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from gossip.codec.answer import Answer, Copies
from gossip.codec.fragment import fragment_count
from gossip.codec.interface import Blocks, Mask, Vector
from gossip.codec.lattice import displacement
from gossip.codec.momentum import Momentum
from gossip.codec.offer import Offer, Offered, offer_blocks_max
from gossip.kernels import ranges
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.kernels.ranges import CEILING_MULTIPLE, DRIFT_MULTIPLE, RANGE_FIRST, RANGES
from gossip.mixing.config import PolicyConfig
from gossip.mixing.mixer import RECENT_RATE, MixStatistics
from gossip.mixing.policy import ExchangePolicy
from gossip.mixing.update import Update
from gossip.rule import Layout
from gossip.streaming.device import DeviceModel, Survey

SLICE_OFFERS = 3  # a slice has so many times the blocks of an offer; more choose better, and take more time to survey
SAMPLE = 128  # blocks that the rule sees
QUEUED_SHARE = 0.25  # of the model, at a byte for each value; beyond it, exchanges wait for the end of the step
SIZE_MIN = 1e-3  # the least rms that bounds a block's range: one that is all 0 must be able to follow its peers


@dataclass(slots=True)
class _Open:
    offered: Offered
    size: Vector  # of its blocks
    is_given_up: bool = False


class StreamedReplica:
    """Keeps 9 bytes for each block. is_held: the tensors hold another model for now, so nothing is exchanged."""

    shares_momentum = False

    def __init__(self, model: DeviceModel, seed: int, config: PolicyConfig) -> None:
        model.begin(seed)
        self._model, self._draw = model, np.random.default_rng(seed)
        self.rule, self.has_second_moments = config.rule, model.has_second_moments
        self.exchanged, self.fragments = model.blocks * BLOCK, fragment_count(model.blocks)
        self._stride = model.trained_blocks // SAMPLE | 1
        self.sample = np.arange(0, model.trained_blocks, self._stride, dtype=np.int32)
        layout = Layout(self.sample.size, is_adam=model.has_second_moments)
        buffers = [slice(model.trained_blocks * BLOCK, self.exchanged)] * (model.trained_blocks < model.blocks)
        self.policy = ExchangePolicy(layout, config, buffers)
        self.is_held, self.relative_distance, self.failed_share = False, 0.0, 0.0
        self._ranges, self._noise = np.zeros((2, model.blocks), np.float32)
        self._is_queued, self._queued = np.zeros(model.blocks, np.bool_), 0
        self._queue: list[tuple[Update, Momentum | None]] = []
        self._open: dict[int, _Open] = {}
        self._next = int(self._draw.integers(model.blocks))  # members that began alike would offer the same blocks

    def offer(self, exchange_id: int, fraction: float, with_moments: bool, bits: int) -> Offer | None:
        """Up to this fraction of the model, from the next slice; None if none of its blocks can be offered."""
        if not self._has_room:
            return None
        model, with_moments = self._model, with_moments and self.has_second_moments
        count = min(math.ceil(fraction * model.blocks), offer_blocks_max(bits, with_moments))
        blocks = np.arange(self._next, min(model.blocks, self._next + SLICE_OFFERS * count), dtype=np.int32)
        self._next = (self._next + blocks.size) % model.blocks
        drift, size = survey = model.survey(blocks)
        is_open = (size < MAGNITUDE_MAX) & (drift > self._noise[blocks]) & ~self._is_busy(blocks, self._open)
        chosen = np.flatnonzero(is_open)
        if not (chosen := np.sort(chosen[np.argsort(-drift[chosen])[:count]])).size:
            return None
        offer = model.encode(blocks[chosen], _codes(self._ranges_of(blocks, survey)[chosen]), bits)
        offer = replace(offer, momentum=model.second_moments(offer.blocks) if with_moments else None)
        self._open[exchange_id] = _Open(offer.offered, size[chosen])
        return offer

    def respond(
        self, offer: Offer, crossing: Iterable[int], with_moments: bool, peer: bytes
    ) -> tuple[Answer, MixStatistics]:
        """As `Replica.respond`. The answer's ranges are those that both sides take for their next offers."""
        blocks, theirs, by = offer.blocks, RANGES[offer.range_codes], displacement(offer.range_codes, offer.bits, 1)
        levels, failed, survey = self._model.decode(offer)
        ours, size = self._ranges_of(blocks, survey), np.fmax(survey.size, SIZE_MIN)
        refused = ~(survey.size < MAGNITUDE_MAX) | (theirs > 8 * np.fmax(ours, ranges.STRAY_SHARE * size))
        failed |= refused | (offer.range_codes == 0)
        # Half of the way to twice the largest gap, geometrically; wider after a failure.
        fitted = np.sqrt(theirs * 4 * by * np.maximum(np.abs(levels).max(1), 1))
        self._set_ranges(blocks, np.select([refused, failed], [ours, np.fmax(ours, 2 * theirs)], fitted), size)

        levels[failed | self._is_busy(blocks, crossing) | (not self._has_room)] = 0
        is_coarse = self._noise[blocks] > survey.drift
        given = offer.momentum if with_moments and self.has_second_moments and not failed.all() else None
        update = Update(peer, blocks, levels, np.where(is_coarse, 2 * by, by), 0.0)
        done = self._enqueue(update, failed, size, given and given.only(~failed))
        levels[is_coarse] = 0
        own = self._model.second_moments(blocks[~failed]) if done.momentum_mixed else None
        lost = offer.offered.lost
        copies = Copies(np.zeros(lost, np.float32), np.zeros(lost * BLOCK, np.int8)) if lost else None  # none to give
        return Answer(_codes(self._ranges[blocks]), failed, levels.ravel(), own, copies, offer.bits), done

    def apply(self, exchange_id: int, answer: Answer, peer: bytes) -> MixStatistics:
        """Queue our half of an exchange that we began."""
        opened = self._open.pop(exchange_id)
        blocks, by = opened.offered.blocks, displacement(opened.offered.range_codes, answer.bits, -1)
        self._set_ranges(blocks, RANGES[answer.range_codes], opened.size)
        update = Update(peer, blocks, answer.levels.reshape(-1, BLOCK), by, 0.0)
        return self._enqueue(update, answer.failed, opened.size, answer.momentum)

    def offered(self, exchange_id: int) -> Offered:
        return self._open[exchange_id].offered

    def give_up(self, exchange_id: int) -> None:
        """Free the blocks of an offer whose answer is late. The answer can still be applied."""
        if exchange_id in self._open:
            self._open[exchange_id].is_given_up = True

    def forget(self, exchange_id: int) -> None:
        self._open.pop(exchange_id, None)

    def flush(self) -> None:
        """Add the queued updates to the model. For the user's thread, between two steps."""
        while self._queue:
            update, moments = self._queue.pop(0)
            self._is_queued[update.blocks] = False
            self._model.add(update)
            if moments is not None:
                self._model.average_second_moments(update.blocks, moments)
        self._queued = 0

    def on_given(self, blocks: Blocks, noise: Vector) -> None:
        """A newcomer has got these blocks with this rms error. It must be able to read our offers. On any thread."""
        self._ranges[blocks] = np.maximum(self._ranges[blocks], DRIFT_MULTIPLE * noise)

    def on_received(self, blocks: Blocks, noise: Vector) -> None:
        """We have got these blocks with this rms error."""
        self._ranges[blocks], self._noise[blocks] = DRIFT_MULTIPLE * noise, noise

    @property
    def _has_room(self) -> bool:
        return not self.is_held and self._queued < QUEUED_SHARE * self._model.blocks

    def _is_busy(self, blocks: Blocks, exchanges: Iterable[int]) -> Mask:
        """Which blocks are queued, or await the answer in one of these exchanges."""
        is_busy = self._is_queued[blocks]
        for opened in map(self._open.get, exchanges):
            if opened is not None and not opened.is_given_up:
                is_busy |= np.isin(blocks, opened.offered.blocks)
        return is_busy

    def _ranges_of(self, blocks: Blocks, survey: Survey) -> Vector:
        """Wide enough for our own drift, and for the last digit of the block's largest values."""
        floor = np.fmax(DRIFT_MULTIPLE * survey.drift, max(2.0**-16, 4 * self._model.resolution) * survey.size)
        return np.asarray(np.fmax(self._ranges[blocks], floor), np.float32)

    def _set_ranges(self, blocks: Blocks, wanted: NDArray[np.floating], size: Vector) -> None:
        """A peer that fails on purpose must not widen them without end."""
        self._ranges[blocks] = np.fmin(wanted, CEILING_MULTIPLE * np.fmax(size, SIZE_MIN))

    def _enqueue(self, update: Update, failed: Mask, size: Vector, moments: Momentum | None) -> MixStatistics:
        """Cuts the update's levels in place, as far as the defence demands. moments: of blocks that have not failed."""
        peer, blocks, levels, by, _ = update
        squares = np.square(levels, dtype=np.int16).sum(1, dtype=np.int32) * np.square(by) / BLOCK
        length, moved = math.sqrt(squares.mean()), squares > 0
        if (share := self.policy.share_of(update._replace(length=length))) < 1.0:
            levels *= self._draw.random(levels.shape, np.float32) < share * share
            moments = None
        if count := int(moved.sum()):
            kept = Update(peer, blocks[moved], levels[moved], by[moved], length)
            self._queue.append((kept, moments and moments.only(moved[~failed])))
            self._is_queued[kept.blocks], self._noise[kept.blocks], self._queued = True, 0.0, self._queued + count
        seen = moved & (blocks % self._stride == 0) & (blocks < self._model.trained_blocks)
        self.policy.learn(Update(peer, blocks[seen] // self._stride, levels[seen], by[seen], length), failed[seen])
        distance = 2 * math.sqrt(squares.sum() / max(1e-30, float(np.square(size[moved]).sum())))
        self.relative_distance += RECENT_RATE * (distance - self.relative_distance)
        self.failed_share += RECENT_RATE * (float(failed.mean()) - self.failed_share)
        counts = blocks.size, int(failed.sum()), 0
        return MixStatistics(*counts, length, distance, count if moments else 0, is_followed=count > 0 and share == 1.0)


def _codes(sizes: Vector) -> NDArray[np.uint8]:
    codes = np.empty(sizes.size, np.uint8)
    ranges.range_codes(sizes.clip(RANGE_FIRST, ranges.RANGE_MAX), codes)
    return codes
