"""A parameter store for a large model that stays in the user's tensors, perhaps on a GPU, and is never fully copied.

`open` fetches the blocks of one exchange in a single transfer, and adds their changes to the tensors on exit. To
estimate drift without a second copy of the model, the store keeps a 32-byte count sketch of each block as it was when
last averaged. Before each offer to a peer, a *survey* measures the drift in the next slice of the model. The offer then
takes its blocks from one region (regions.py). The update rule receives only an evenly spaced sample of the blocks.

It works only with the lattice codec, and without low-rank averaging, which reads whole tensors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np

from gossip.codec.interface import Blocks, Codec, Coder, Mask, Vector
from gossip.codec.lattice import Lattice, LatticeCoder
from gossip.codec.offer import BITS, offer_blocks_max
from gossip.errors import InvariantError
from gossip.kernels.blocks import BLOCK
from gossip.mixing.device_model import SKETCH_SIZE, VALUES_PER_SKETCH_SUM, DeviceModel, count_sketch
from gossip.mixing.regions import Regions
from gossip.mixing.running_variances import RunningVariances
from gossip.mixing.second_moments import SecondMoments
from gossip.mixing.store import Moments, ParameterStore, is_finite
from gossip.mixing.update import Update
from gossip.rule import Layout

# Size of a surveyed slice, as a multiple of an offer's size. Larger slices give a better choice of blocks, but take
# longer to measure.
SLICE_TO_OFFER_RATIO = 8
SURVEYED_MAX = 1 << 14  # maximum number of blocks in a surveyed slice
RULE_SAMPLE_BLOCKS = 128  # approximate number of blocks in the update rule's sample
MOMENTS_SAMPLE_BLOCKS = 512  # blocks from which the mean and the largest second moment are estimated
# A drift below this share of a sketch's squared norm counts as 0: the device and NumPy round their sums differently.
SKETCH_ROUNDING_TOLERANCE = 1e-11


class DeviceStore(ParameterStore):
    """Fetches blocks from a `DeviceModel` on demand, and writes their changes back.

    Only the training thread may call it, between two steps. Other threads may read the update rule's cached sample.
    """

    shares_momentum = False

    def __init__(self, model: DeviceModel, seed: int) -> None:
        """Read the whole model once, to sketch it. `seed` is for stochastic rounding, and picks the first slice."""
        model.begin(seed)
        self.model = model
        self.blocks = model.blocks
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
        self._open_blocks = np.zeros(0, np.int32)
        self._sketches = _zero_non_finite(model.sketch(0, model.blocks))
        # Start at a random block, so that members do not all offer the same blocks.
        self._next_block = int(np.random.default_rng(seed).integers(model.blocks))
        self._regions = Regions(model.blocks, seed)
        # `| 1` makes the strides odd, so that the samples do not line up with the rows of a tensor.
        self._rule_stride = model.trained_blocks // RULE_SAMPLE_BLOCKS | 1
        self._rule_blocks = np.arange(0, model.trained_blocks, self._rule_stride, dtype=np.int32)
        moments_stride = model.trained_blocks // MOMENTS_SAMPLE_BLOCKS | 1
        self._moments_blocks = np.arange(0, model.trained_blocks, moments_stride, dtype=np.int32)
        self.layout = Layout(self._rule_blocks.size, is_adam=model.has_second_moments)
        self.has_invalid_blocks = False  # a survey has found a non-finite block
        self.reads = 0  # how often the rule's sample has been fetched
        self.read_sample()

    def coder(self, codec: Codec, seed: int) -> Coder:
        if not isinstance(codec, Lattice):
            raise InvariantError(f"the codec {codec.name} needs the whole model as one vector")
        self._coder = LatticeCoder(self.ref, self.blocks, self.rows_of)
        return self._coder

    def survey(self, coder: Coder, drift: Vector, offered: int) -> slice:
        """Estimate the drift in the next slice, and draw the region for an offer of `offered` blocks."""
        coder.on_surveyed()
        if not offered:
            return slice(0, 0)
        count = min(self.blocks, SLICE_TO_OFFER_RATIO * offered, SURVEYED_MAX)
        first = min(self._next_block, self.blocks - count)  # shift the last slice back, to keep its full length
        span = slice(first, first + count)
        self._next_block = span.stop % self.blocks
        sums = self.model.sketch(span.start, span.stop, self.has_second_moments)
        self.gradient_squares[span] = sums[:, SKETCH_SIZE:].sum(1)
        with np.errstate(over="ignore", invalid="ignore"):
            squared_drift = np.square(sums[:, :SKETCH_SIZE] - self._sketches[span]).sum(1)
            squared_drift[squared_drift < SKETCH_ROUNDING_TOLERANCE * np.square(self._sketches[span]).sum(1)] = 0.0
        drift[span] = np.where(np.isfinite(squared_drift), squared_drift, -1.0)
        self.has_invalid_blocks |= not np.isfinite(sums[:, :SKETCH_SIZE]).all()
        return self._regions.draw(span, drift, self.gradient_squares)

    @contextmanager
    def open(self, blocks: Blocks, with_moments: bool) -> Iterator[Moments]:
        moment_blocks = [blocks, self._moments_blocks] if with_moments and self.has_second_moments else []
        values_before, sample, *squares = self.model.read([blocks, self._rule_blocks], moment_blocks)
        self._store_sample(sample)
        self._open_blocks = blocks
        x, ref = (vector[: values_before.size].reshape(-1, BLOCK) for vector in (self.x, self.ref))
        x[:] = ref[:] = values_before
        with np.errstate(over="ignore", invalid="ignore"):
            # Adjust `ref` so that its sketch equals the block's stored sketch. Then |x - ref| estimates the drift.
            ref[:, ::VALUES_PER_SKETCH_SUM] -= count_sketch(values_before) - self._sketches[blocks]
            # In a low-precision dtype, rounding alone makes members differ in the last digit. So tell the coder to
            # allow for a difference of that size.
            block_rms = np.sqrt(np.einsum("ij,ij->i", values_before, values_before) / BLOCK)
            self._coder.allow(blocks, _zero_non_finite(block_rms * np.float32(self.model.resolution / 2)))
        # squares[0] holds the second moments of `blocks`, and squares[1] those of `_moments_blocks`.
        moments = SecondMoments(squares[0].flatten(), sample=squares[1]) if squares else None
        yield moments
        with np.errstate(over="ignore", invalid="ignore"):
            sketches = count_sketch(ref)
            self._sketches[blocks] = np.where(np.isfinite(sketches), sketches, self._sketches[blocks])
            _add_change(self.model.add, blocks, values_before, x)
            if moments is not None:
                _add_change(self.model.add_to_squares, blocks, squares[0], moments.squares.reshape(-1, BLOCK))

    def rows_of(self, blocks: Blocks) -> Blocks:
        return self._open_blocks.searchsorted(blocks).astype(np.int32)

    def clear_untrained(self, blocks: Blocks, change: Vector) -> None:
        change[blocks >= self.model.trained_blocks] = 0.0

    def load(self, blocks: Blocks, values: Vector, momentum: Vector | None) -> None:
        """Overwrite consecutive blocks. `momentum` is ignored: the user's optimizer keeps its state."""
        self.model.write(blocks, values)
        self._sketches[blocks] = _zero_non_finite(self.model.sketch(int(blocks[0]), int(blocks[-1]) + 1))

    # -- The update rule's sample --------------------------------------------------------------------

    def read_sample(self) -> None:
        """Fetch the rule's sample now. Opening any blocks does so too."""
        self._store_sample(self.model.read([self._rule_blocks])[0])

    def _store_sample(self, rows: Vector) -> None:
        self._sample = rows.flatten()
        self.reads += 1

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


def _add_change(add: Callable[[Blocks, Vector], None], blocks: Blocks, before: Vector, after: Vector) -> None:
    """Call `add` with the blocks that have changed and are finite, if there are any. Overwrites `before`."""
    change = np.subtract(after, before, out=before)
    has_changed = np.einsum("ij,ij->i", change, change) >= 0.0  # not NaN
    has_changed &= change.any(1)
    if has_changed.all():
        add(blocks, change)
    elif has_changed.any():
        add(blocks[has_changed], change[has_changed])


def _zero_non_finite(values: Vector) -> Vector:
    """Replace non-finite values by 0, in place, so that a block is usable again once the user has repaired it."""
    return np.nan_to_num(values, copy=False, posinf=0.0, neginf=0.0)
