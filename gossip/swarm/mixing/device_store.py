"""A parameter store for a large model that stays in the user's tensors, perhaps on a GPU, and is never fully copied.

An exchange works on a copy of its blocks, and its changes are added to the tensors afterwards (pipeline.py). To
estimate drift without a second copy of the model, the store keeps a 32-byte count sketch of each block as it was when
last averaged. Where exchanges are rare, a *survey* measures the drift in the next slice of the model. Each offer takes
its blocks from one region (regions.py). The update rule receives only an evenly spaced sample of the blocks.

It works only with the lattice codec, and without low-rank averaging, which reads whole tensors.
"""

from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager

import numpy as np

from gossip.codec.interface import Blocks, Codec, Coder, Mask, Vector
from gossip.codec.lattice import Lattice, LatticeCoder
from gossip.codec.momentum import GROUPS
from gossip.codec.offer import BITS, offer_blocks_max
from gossip.errors import InvariantError
from gossip.kernels import copies
from gossip.kernels.blocks import BLOCK
from gossip.rule import Layout
from gossip.swarm.mixing.device_model import SIGNS, DeviceModel, Quantity, read_now
from gossip.swarm.mixing.pipeline import Change, Copy, Pipeline, Read, Scaling
from gossip.swarm.mixing.regions import Regions
from gossip.swarm.mixing.running_variances import RunningVariances
from gossip.swarm.mixing.second_moments import SecondMoments
from gossip.swarm.mixing.store import Estimate, Moments, ParameterStore, is_finite
from gossip.swarm.mixing.update import Update

# Size of a surveyed slice, as a multiple of an offer's size. Larger slices give a better choice of blocks, but take
# longer to measure.
SLICE_TO_OFFER_RATIO = 8
SURVEYED_MAX = 1 << 14  # maximum number of blocks in a surveyed slice
RUN_BLOCKS_MAX, RUNS_MIN = 16, 4096  # a CPU adds to runs of 16 blocks twice as fast as to single ones
SKETCHED_BLOCKS = 2048  # at a time, when the whole model is sketched
RULE_SAMPLE_BLOCKS = 128  # approximate number of blocks in the update rule's sample
MOMENTS_SAMPLE_BLOCKS = 512  # blocks from which the mean and the largest second moment are estimated
# A drift below this share of a sketch's squared norm counts as 0: the device and the CPU round their sums differently.
SKETCH_ROUNDING_TOLERANCE = 1e-11
# Second moments are multiplied by at most this factor, and the rest of an increase is added. The factor is applied a
# few steps after it was computed, and a tiny moment may have grown in the meantime.
SQUARES_FACTOR_MAX = 4.0


class DeviceStore(ParameterStore):
    """Works on copies of a `DeviceModel`'s blocks. The constructor and `load` run on the loop's thread.

    Args:
        model: The model. It is read once, to sketch it.
        seed: For stochastic rounding, and the choice of regions.
        on_work: See `Pipeline`.

    Attributes:
        earlier_readings: Of the blocks of each exchange; see `Pipeline.copy`.
        opened: The copy that `x` and `ref` hold, within `open`.
        rule_blocks: The blocks in the update rule's sample.
    """

    is_streamed = True
    shares_momentum = False

    def __init__(self, model: DeviceModel, seed: int, on_work: Callable[[], None] | None = None) -> None:
        model.begin(seed)
        self.model = model
        self.pipeline = Pipeline(model, on_work)
        self.blocks = model.blocks
        self.run_blocks = min(RUN_BLOCKS_MAX, 1 + model.blocks // RUNS_MIN)
        self.exchanged = model.blocks * BLOCK
        self.frozen_blocks = np.zeros(model.blocks, np.bool_)
        self.has_second_moments = model.has_second_moments
        self.gradient_squares = np.zeros(model.blocks, np.float32)
        # This store corrects no running variances: a mean and its variance may lie in different blocks, so `model.add`
        # does it on the device.
        self.variances = RunningVariances([])
        has_buffers = model.trained_blocks < model.blocks
        self.statistics = [slice(model.trained_blocks * BLOCK, self.exchanged)] if has_buffers else []
        # Buffers for the blocks of one exchange. They fit the largest offer: the fewest bits per value, and no moments.
        self.x, self.ref = np.zeros((2, min(model.blocks, offer_blocks_max(BITS[0], False)) * BLOCK), np.float32)
        self.earlier_readings = 0
        self.opened: Copy | None = None
        self._open_blocks = np.zeros(0, np.int32)
        self._sketches = np.empty((model.blocks, GROUPS), np.float32)
        for first in range(0, model.blocks, SKETCHED_BLOCKS):
            self._sketch(np.arange(first, min(model.blocks, first + SKETCHED_BLOCKS), dtype=np.int32))
        self._surveys: deque[tuple[slice, list[Read]]] = deque()  # requested, and not yet evaluated
        self._is_exchanged_since_survey = np.zeros(model.blocks, np.bool_)
        # Start at a random block, so that members do not all offer the same blocks.
        self._next_block = int(np.random.default_rng(seed).integers(model.blocks))
        self._regions = Regions(model.blocks, seed)
        # `| 1` makes the strides odd, so that the samples do not line up with the rows of a tensor.
        self._rule_stride = model.trained_blocks // RULE_SAMPLE_BLOCKS | 1
        self.rule_blocks = np.arange(0, model.trained_blocks, self._rule_stride, dtype=np.int32)
        moments_stride = model.trained_blocks // MOMENTS_SAMPLE_BLOCKS | 1
        self._moments_blocks = np.arange(0, model.trained_blocks, moments_stride, dtype=np.int32)
        self.layout = Layout(self.rule_blocks.size, is_adam=model.has_second_moments)
        self.has_invalid_blocks = False  # some block that was read was not finite
        self.read_sample()

    def coder(self, codec: Codec, seed: int) -> Coder:
        if not isinstance(codec, Lattice):
            raise InvariantError(f"the codec {codec.name} needs the whole model as one vector")
        self._coder = LatticeCoder(self.ref, self.blocks, self.rows_of)
        return self._coder

    # -- Surveys -------------------------------------------------------------------------------------

    def survey(self, coder: Coder, drift: Vector, offered: int, estimate: Estimate | None = None) -> slice:
        """Renew the drift of the next slice, and draw the region for an offer of `offered` blocks.

        A measurement arrives after a step or two, so it serves later offers.
        """
        if coder.needs_survey or not (self._next_block and estimate):
            coder.on_surveyed()
        if not offered:
            return slice(0, 0)
        count = min(self.blocks, SLICE_TO_OFFER_RATIO * offered, self.blocks if estimate else SURVEYED_MAX)
        first = min(self._next_block, self.blocks - count)  # shift the last slice back, to keep its full length
        span = slice(first, first + count)
        self._next_block = span.stop % self.blocks
        if estimate is None:
            self._request_survey(span)
        while self._surveys and self._surveys[0][1][-1].result.done():
            self._evaluate_survey(*self._surveys.popleft(), drift)
        if estimate is not None:
            drift[span] = estimate(span)
            self._regions.update(span, drift, self.gradient_squares)
        region = self._regions.draw(span.start, drift, self.gradient_squares)
        if estimate is not None:
            drift[region] = estimate(region)
        return region

    def _request_survey(self, span: slice) -> None:
        blocks = np.arange(span.start, span.stop, dtype=np.int32)
        quantities = [Quantity.SKETCH, Quantity.SQUARES] if self.has_second_moments else [Quantity.SKETCH]
        self._is_exchanged_since_survey[span] = False
        self._surveys.append((span, [self.pipeline.read(blocks, quantity) for quantity in quantities]))

    def _evaluate_survey(self, span: slice, reads: list[Read], drift: Vector) -> None:
        sketches, *squares = (read.result.result() for read in reads)
        if squares:
            self.gradient_squares[span] = squares[0].sum(1)
        with np.errstate(over="ignore", invalid="ignore"):
            measured = np.square(sketches - self._sketches[span]).sum(1)
            measured[measured < SKETCH_ROUNDING_TOLERANCE * np.square(self._sketches[span]).sum(1)] = 0.0
        measured[~np.isfinite(measured)] = -1.0
        np.copyto(drift[span], measured, where=~self._is_exchanged_since_survey[span])
        self.has_invalid_blocks |= not np.isfinite(sketches).all()
        self._regions.update(span, drift, self.gradient_squares)

    # -- Exchanges -----------------------------------------------------------------------------------

    def fetch(self, blocks: Blocks, with_moments: bool) -> Copy:
        squares = (blocks, self._moments_blocks) if with_moments and self.has_second_moments else ()
        return self.pipeline.copy(blocks, *squares, earlier_readings=self.earlier_readings)

    def release(self, copy: Copy | None) -> None:
        if copy is not None:
            self.pipeline.release(copy)

    @contextmanager
    def open(
        self, blocks: Blocks, with_moments: bool, copy: Copy | None = None, keeps_copy: bool = False
    ) -> Iterator[Moments]:
        copy = copy or self.fetch(blocks, with_moments)
        blocks = self._open_blocks = copy.blocks
        rms = np.empty(blocks.size, np.float32)
        if copies.open_blocks(copy.values(), blocks, self._sketches, SIGNS.ravel(), self.x, self.ref, rms):
            self.has_invalid_blocks |= not copy.is_outdated
        # In a low-precision dtype, rounding alone makes members differ in the last digit. So tell the coder to allow
        # for a difference of that size.
        self._coder.allow(blocks, rms * np.float32(self.model.resolution / 2))
        moments = None
        if with_moments and copy.moments:
            squares, sample = (read.result.result() for read in copy.moments)
            self.gradient_squares[blocks] = squares.sum(1)
            moments = SecondMoments(squares.flatten(), sample=sample, group_size=1)
        self.opened = copy
        yield moments
        self.opened = None
        if copy.is_outdated:  # as if the exchange had ended before the other model was loaded
            self.release(None if keeps_copy else copy)
            return
        if moments is not None:
            self._submit_scaling(blocks, squares, moments.squares.reshape(-1, GROUPS))
        if not keeps_copy:
            self.pipeline.release(copy, self._close(blocks, copy.values()))
            self._is_exchanged_since_survey[blocks] = True

    def submit(self, blocks: Blocks, change: Vector) -> None:
        is_valid = np.isfinite(change).all(1) & change.any(1)
        if is_valid.any():
            self.pipeline.submit(Change(blocks[is_valid], change[is_valid]))

    def _close(self, blocks: Blocks, values: Vector) -> Blocks:
        """Overwrite the first rows of `values` with the changes that x holds, and return their blocks."""
        changed = np.empty_like(blocks)
        return changed[: copies.close_blocks(values, blocks, self._sketches, SIGNS.ravel(), self.x, self.ref, changed)]

    def _submit_scaling(self, blocks: Blocks, before: Vector, after: Vector) -> None:
        """Have each group's sum of second moments, float32[n, GROUPS], changed from `before` to `after`."""
        has_changed = (after != before).any(1) & np.isfinite(after - before).all(1)
        if has_changed.any():
            before, after = before[has_changed], after[has_changed]
            factors = np.minimum(after, SQUARES_FACTOR_MAX * before) / np.where(before > 0, before, np.float32(1))
            offsets = np.maximum(after - SQUARES_FACTOR_MAX * before, 0) / copies.GROUP
            self.pipeline.submit(Scaling(blocks[has_changed], factors, offsets))

    def rows_of(self, blocks: Blocks) -> Blocks:
        if blocks.size == self._open_blocks.size:
            return np.arange(blocks.size, dtype=np.int32)
        return self._open_blocks.searchsorted(blocks).astype(np.int32)

    def clear_untrained(self, blocks: Blocks, change: Vector) -> None:
        change[blocks >= self.model.trained_blocks] = 0.0

    def load(self, blocks: Blocks, values: Vector, momentum: Vector | None) -> None:
        """Overwrite consecutive blocks. `momentum` is ignored: the user's optimizer keeps its state."""
        self.model.write(blocks, values)
        self._sketch(blocks)

    def _sketch(self, blocks: Blocks) -> None:
        """Store the blocks' current sketches. One that is not finite becomes 0, in case the user repairs the block."""
        self._sketches[blocks] = np.nan_to_num(read_now(self.model, blocks, Quantity.SKETCH), posinf=0.0, neginf=0.0)

    # -- The update rule's sample --------------------------------------------------------------------

    def read_sample(self) -> None:
        """Fetch the rule's sample now, on the loop's thread."""
        self._sample = read_now(self.model, self.rule_blocks).ravel()

    def request_sample(self) -> None:
        """Have the rule's sample fetched with the pipeline's next reads."""
        self.pipeline.read(self.rule_blocks, Quantity.VALUES).result.add_done_callback(self._on_sample)

    def _on_sample(self, result: Future[Vector]) -> None:
        self._sample = result.result().ravel()
        self.has_invalid_blocks |= not self.is_finite()

    def is_finite(self) -> bool:
        return is_finite(self._sample)

    @property
    def rule_values(self) -> Vector:
        return self._sample

    def restrict_to_rule_sample(self, update: Update, failed: Mask) -> tuple[Update, Mask]:
        peer, blocks, levels, scales, norm = update
        is_sampled = (blocks % self._rule_stride == 0) & (blocks < self.model.trained_blocks)
        sample_blocks = blocks[is_sampled] // self._rule_stride
        sampled_update = Update(peer, sample_blocks, levels[is_sampled], scales[is_sampled], norm)
        return sampled_update, failed[is_sampled]
