"""Implements `DeviceModel` (mixing/device_model.py) for PyTorch models that are too large to copy.

Only three operations run on the tensors' device: computing sketches, gathering blocks, and adding updates. `sketch` and
`read` wait for one copy to the CPU from each device involved. `add` and `add_to_squares` are asynchronous.

A block's sketch is a few sums of its values with random signs, from which changes of the block are estimated. "Squares"
are Adam's second moments.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
import torch

from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK
from gossip.mixing.device_model import SIGNS, SKETCH_SIZE, VALUES_PER_SKETCH_SUM
from gossip.torch.adam import adam_moments
from gossip.torch.blocks import PART_BLOCKS_MAX, Part, download, locate_blocks, upload, upload_row_indices, wait_for
from gossip.torch.tensors import Tensors, preserve_float64

DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}  # mantissa bits lost when converting from float32
NOISE_PERIOD = 1 << 16  # the length of the random sequence that stochastic rounding reuses
DEVICE_SKETCHES_MAX = 1 << 20  # the maximum number of block sketches on a device at a time; they take 32 MB

TensorLookup = Callable[[int], "torch.Tensor | None"]  # maps a tensor's index to the tensor, or to its second moments


class TorchModel:
    """Reads and updates blocks directly in a model's tensors. The methods are documented in `DeviceModel`."""

    def __init__(
        self,
        tensors: Tensors,
        trained_count: int,
        adams: Sequence[torch.optim.Optimizer],
        norms: Sequence[tuple[slice, slice]],
    ) -> None:
        """Index the tensors by their position in the flat vector.

        Args:
            tensors: The trained parameters, followed by the buffers.
            trained_count: The number of trained tensors.
            adams: The optimizers whose second moments are averaged.
            norms: The spans of each BatchNorm layer's running mean and variance.
        """
        self._tensors = tensors
        self._trained_count = trained_count
        self._adams = adams
        self._starts = np.array(tensors.starts, np.int64)
        self._ends = self._starts + [tensor.numel() for tensor in tensors.all()]
        indices = {(start, end): n for n, (start, end) in enumerate(zip(self._starts, self._ends, strict=True))}
        self._norms = [[indices[span.start, span.stop] for span in pair] for pair in norms]
        self.blocks = -(-tensors.size // BLOCK)
        self.trained_blocks = -(-[*tensors.starts, tensors.size][trained_count] // BLOCK)
        self.resolution = max(torch.finfo(tensor.dtype).eps for tensor in tensors.all())
        self.is_bfloat16 = all(tensor.dtype == torch.bfloat16 for tensor in tensors.all())
        self.has_second_moments = bool(adams)
        self._signs = functools.cache(lambda device: upload(SIGNS, device))
        self._rounding = _StochasticRounding(0)
        self.check()

    def begin(self, seed: int) -> None:
        self._rounding = _StochasticRounding(seed)

    def check(self) -> None:
        self._tensors.check()
        self._moments = adam_moments(self._adams, with_quantized=False)  # quantized moments would need a float32 copy

    def changed(self) -> list[torch.Tensor]:
        """Return all tensors that peers' updates are written to."""
        self.check()
        squares = map(self._squares, range(self._trained_count))
        return [*self._tensors.all(), *(moment for moment in squares if moment is not None)]

    def wait(self) -> None:
        for device in self._tensors.devices():
            wait_for(device)

    def sketch(self, first: int, end: int, with_squares: bool = False) -> Vector:
        result = np.zeros((end - first, SKETCH_SIZE + 1 if with_squares else SKETCH_SIZE), np.float32)
        tensor_indices = np.flatnonzero((self._ends > first * BLOCK) & (self._starts < end * BLOCK)).tolist()
        lookups = (self._values, self._squares) if with_squares else (self._values,)  # paged moments are on the CPU
        tensors = [tensor for lookup in lookups for i in tensor_indices if (tensor := lookup(i)) is not None]
        for index, device in enumerate(dict.fromkeys(tensor.device for tensor in tensors)):
            if index:  # sketches are linear, so the partial sketches from several devices can be summed
                result += self._sketch_on_device(device, first, np.empty_like(result))
            else:
                self._sketch_on_device(device, first, result)
        return result

    def read(self, values: Sequence[Blocks], squares: Sequence[Blocks] = ()) -> list[Vector]:
        requests = [*((blocks, self._values) for blocks in values), *((blocks, self._squares) for blocks in squares)]
        edges = np.cumsum([0, *(blocks.size for blocks, _ in requests)]).tolist()
        located_parts = [
            (
                tensor,
                part._replace(
                    span_in_blocks=slice(
                        part.span_in_blocks.start + row * BLOCK, part.span_in_blocks.stop + row * BLOCK
                    )
                ),
            )
            for (blocks, lookup), row in zip(requests, edges, strict=False)
            for tensor, part in self._locate(blocks, lookup)
        ]
        result = np.zeros(edges[-1] * BLOCK, np.float32)
        for index, (device, parts) in enumerate(_group_by_device(located_parts)):
            is_cpu = device.type == "cpu"
            rows = torch.from_numpy(result) if is_cpu else torch.zeros(result.size, dtype=torch.float32, device=device)
            for tensor, part in parts:
                part.read(tensor, rows[part.span_in_blocks])
            if not is_cpu:
                is_first_device = index == 0
                fetched = result if is_first_device else np.empty_like(result)
                download(rows, fetched)
                if not is_first_device:
                    for _, part in parts:
                        result[part.span_in_blocks] = fetched[part.span_in_blocks]
        return [result[first * BLOCK : end * BLOCK].reshape(-1, BLOCK) for first, end in itertools.pairwise(edges)]

    def add(self, blocks: Blocks, change: Vector) -> None:
        located_parts = self._locate(blocks, self._values)
        statistics_before = [
            (mean, variance, mean.clone(), variance / 2) for mean, variance in self._running_statistics(located_parts)
        ]
        for tensor, part, part_values in _parts_with_values(located_parts, change):
            with self._updating_copies(part):
                self._add(tensor, part, part_values)
        # Pooling data with different means increases their variance, so add the squared shift of the running mean.
        # An update may at most halve a running variance, which keeps it positive.
        for mean, variance, mean_before, half_variance in statistics_before:
            variance.add_((mean - mean_before).square_()).clamp_(min=half_variance)

    def add_to_squares(self, blocks: Blocks, change: Vector) -> None:
        bound_factors: dict[int, Any] = {}
        for tensor, part, part_values in _parts_with_values(self._locate(blocks, self._squares), change):
            moments = self._moments[self._values(part.tensor)]
            if part.tensor not in bound_factors:
                bound_factors[part.tensor] = moments.lower_bound_factor()
            first_moments = part.read(moments.first_moments().data, torch.empty_like(part_values))
            self._add(tensor, part, part_values, lower_bound=first_moments.square_().mul_(bound_factors[part.tensor]))

    def write(self, blocks: Blocks, values: Vector) -> None:
        located_parts = self._locate(blocks, self._values)
        for tensor, part, part_values in _parts_with_values(located_parts, values, may_change_later=True):
            exact = preserve_float64(part.read(tensor), part_values) if tensor.dtype == torch.float64 else part_values
            with self._updating_copies(part):
                part.write(tensor, exact)
        for _, variance in self._running_statistics(located_parts):
            variance.clamp_(min=0)

    def _updating_copies(self, part: Part) -> AbstractContextManager[None]:
        """Return a context that repeats changes to a part in the optimizers' weight copies, on any device."""
        if not (copies := self._tensors.copies):
            return nullcontext()

        def part_for(tensor: torch.Tensor) -> Part:
            return part if part.rows is None else part._replace(rows=part.rows.to(tensor.device))

        return copies.propagating_changes(
            self._values(part.tensor),
            lambda tensor: part_for(tensor).read(tensor),
            lambda tensor, new: part_for(tensor).write(tensor, new),
        )

    def _values(self, index: int) -> torch.Tensor:
        return self._tensors.all()[index]

    def _squares(self, index: int) -> torch.Tensor | None:
        parameter = self._tensors.all()[index]
        if index >= self._trained_count or parameter not in self._moments:
            return None
        return self._moments[parameter].second_moments()

    def _locate(self, blocks: Blocks, lookup: TensorLookup) -> list[tuple[torch.Tensor, Part]]:
        """Return (tensor, part) pairs for these blocks, skipping missing tensors. Autograd does not see writes."""
        parts = locate_blocks(blocks, self._starts, self._ends)
        return [(tensor.data, part) for part in parts if (tensor := lookup(part.tensor)) is not None]

    def _running_statistics(self, located_parts: Sequence[tuple[torch.Tensor, Part]]) -> list[list[torch.Tensor]]:
        """Return the mean and the variance of each batch normalisation that has values in these parts."""
        indices = {part.tensor for _, part in located_parts}
        return [[self._values(index).data for index in pair] for pair in self._norms if not indices.isdisjoint(pair)]

    def _add(
        self, tensor: torch.Tensor, part: Part, change: torch.Tensor, lower_bound: torch.Tensor | None = None
    ) -> None:
        is_16_bit = tensor.dtype in DROPPED_BITS
        sums = part.read(tensor, torch.empty_like(change) if is_16_bit else None).add_(change)
        if lower_bound is not None:
            sums.clamp_(min=lower_bound.to(sums.dtype))
        if is_16_bit:
            self._rounding.round(sums, tensor.dtype)
        part.write(tensor, sums)

    def _sketch_on_device(self, device: torch.device, first: int, out: Vector) -> Vector:
        """Write to `out` the sketches of blocks from `first` on, as if all values on other devices were 0."""
        scratch = torch.empty(
            min(len(out), PART_BLOCKS_MAX), SKETCH_SIZE, VALUES_PER_SKETCH_SUM, dtype=torch.float32, device=device
        )
        for begin in range(0, len(out), DEVICE_SKETCHES_MAX):
            target = out[begin : begin + DEVICE_SKETCHES_MAX]
            sums = torch.empty(target.shape, dtype=torch.float32, device=device)
            for row in range(0, len(target), PART_BLOCKS_MAX):
                rows = scratch[: len(target) - row]
                self._read_on_device(device, first + begin + row, rows.view(-1), self._values)
                # Avoid a matrix product: with TensorFloat-32, its rounding error would exceed the small parameter
                # changes that the sketch has to measure. Avoid `out=`: before macOS 15, it may not reach a view.
                sums[row : row + PART_BLOCKS_MAX, :SKETCH_SIZE].copy_(rows.mul_(self._signs(device)).sum(2))
                if out.shape[1] > SKETCH_SIZE:
                    self._read_on_device(device, first + begin + row, rows.view(-1), self._squares)
                    sums[row : row + PART_BLOCKS_MAX, SKETCH_SIZE].copy_(rows.view(-1, BLOCK).sum(1))
            if begin + DEVICE_SKETCHES_MAX < len(out):  # the last, blocking download also completes this copy
                torch.from_numpy(target).copy_(sums, non_blocking=True)
            else:
                download(sums, target)
        return out

    def _read_on_device(self, device: torch.device, first: int, out: torch.Tensor, lookup: TensorLookup) -> None:
        """Fill a vector with consecutive blocks; with 0 for values that are not on this device."""
        located_parts = self._locate(np.arange(first, first + len(out) // BLOCK, dtype=np.int32), lookup)
        located_parts = [(tensor, part) for tensor, part in located_parts if tensor.device == device]
        if sum(part.end - part.first for _, part in located_parts) < len(out):
            out.zero_()
        for tensor, part in located_parts:
            part.read(tensor, out[part.span_in_blocks])


class _StochasticRounding:
    """Rounds without bias, so that updates smaller than the dtype's precision still accumulate on average.

    The noise is a random permutation, read from a random offset. That is several times faster on a CPU than drawing
    each number, and leaves PyTorch's generators alone.
    """

    def __init__(self, seed: int) -> None:
        self._random = np.random.default_rng(seed)
        self._noise: dict[tuple[torch.device, torch.dtype], torch.Tensor] = {}

    def round(self, values: torch.Tensor, dtype: torch.dtype) -> None:
        """Round float32[at most PART_BLOCKS_MAX * BLOCK] in place, to numbers that the 16-bit `dtype` can hold."""
        unit = 1 << DROPPED_BITS[dtype]
        if (key := (values.device, dtype)) not in self._noise:
            period = self._random.permutation(NOISE_PERIOD).astype(np.int32) % unit
            self._noise[key] = upload(np.resize(period, NOISE_PERIOD + PART_BLOCKS_MAX * BLOCK), values.device)
        offset = int(self._random.integers(NOISE_PERIOD))
        # Add noise to the low mantissa bits that the conversion drops, and then clear these bits.
        values.view(torch.int32).add_(self._noise[key][offset : offset + len(values)]).bitwise_and_(-unit)


def _group_by_device(
    located_parts: Sequence[tuple[torch.Tensor, Part]],
) -> Iterator[tuple[torch.device, list[tuple[torch.Tensor, Part]]]]:
    """Group the parts by device, and upload their row indices."""
    for device in dict.fromkeys(tensor.device for tensor, _ in located_parts):
        tensors, parts = zip(*(pair for pair in located_parts if pair[0].device == device), strict=True)
        yield device, list(zip(tensors, upload_row_indices(device, parts), strict=True))


def _parts_with_values(
    located_parts: Sequence[tuple[torch.Tensor, Part]], values: Vector, may_change_later: bool = False
) -> Iterator[tuple[torch.Tensor, Part, torch.Tensor]]:
    """Yield each tensor and part with its share of `values`, float32[n, BLOCK], uploaded to its device.

    If the caller may change `values` before the upload ends, it sets `may_change_later`, and they are copied first.
    """
    for device, parts in _group_by_device(located_parts):
        part_values = upload(values.copy() if may_change_later and device.type != "cpu" else values, device).view(-1)
        for tensor, part in parts:
            yield tensor, part, part_values[part.span_in_blocks]
