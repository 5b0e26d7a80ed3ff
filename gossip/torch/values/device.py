"""Implements `DeviceModel` (mixing/device_model.py) for PyTorch models that are too large to copy.

The tensors' device only gathers blocks, sums groups of their values, and adds updates. None of that makes the CPU wait
(transfers.py). "Squares" are Adam's second moments.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

import numpy as np
import torch

from gossip.codec.interface import Blocks, Mask, Vector
from gossip.codec.momentum import GROUPS
from gossip.kernels import copies
from gossip.kernels.blocks import BLOCK
from gossip.kernels.copies import GROUP
from gossip.swarm.mixing import rounding
from gossip.swarm.mixing.device_model import SIGNS, Fence, Quantity
from gossip.swarm.mixing.parts import Part, locate_blocks
from gossip.swarm.mixing.running_variances import widened_variance
from gossip.torch.values import cpu_tensors
from gossip.torch.values.blocks import DevicePart, upload, upload_row_indices
from gossip.torch.values.tensors import Tensors, preserve_float64
from gossip.torch.values.transfers import Transfers, new_buffer

CPU = torch.device("cpu")
DROPPED_BITS = {getattr(torch, name): bits for name, bits in rounding.DROPPED_BITS.items()}

TensorLookup = Callable[[int], "torch.Tensor | None"]  # maps a tensor's index to the tensor, or to its second moments
Located = list[tuple[torch.Tensor, Part]]
OnDevice = list[tuple[torch.Tensor, DevicePart]]


class AdamMoments(Protocol):
    """One parameter's moments, as `adam.Moments` presents them."""

    def first_moments(self) -> torch.Tensor: ...
    def second_moments(self) -> torch.Tensor: ...
    def lower_bound_factor(self) -> float | torch.Tensor: ...


class TorchModel:
    """Reads and updates blocks directly in a model's tensors. The methods are documented in `DeviceModel`."""

    def __init__(
        self,
        tensors: Tensors,
        trained_count: int,
        find_moments: Callable[[], Mapping[torch.Tensor, AdamMoments]] | None,
        norms: Sequence[tuple[slice, slice]],
    ) -> None:
        """Index the tensors by their position in the flat vector.

        Args:
            tensors: The trained parameters, followed by the buffers.
            trained_count: The number of trained tensors.
            find_moments: Returns the current moments of each parameter that has any; None without Adam.
            norms: The spans of each BatchNorm layer's running mean and variance.
        """
        self._tensors = tensors
        self._trained_count = trained_count
        self._find_moments = find_moments
        self._starts = np.array(tensors.starts, np.int64)
        self._ends = self._starts + [tensor.numel() for tensor in tensors.all()]
        indices = {(start, end): n for n, (start, end) in enumerate(zip(self._starts, self._ends, strict=True))}
        self._norms = [[indices[span.start, span.stop] for span in pair] for pair in norms]
        self.blocks = -(-tensors.size // BLOCK)
        self.trained_blocks = -(-[*tensors.starts, tensors.size][trained_count] // BLOCK)
        self.resolution = max(torch.finfo(tensor.dtype).eps for tensor in tensors.all())
        self.is_bfloat16 = all(tensor.dtype == torch.bfloat16 for tensor in tensors.all())
        self.has_second_moments = find_moments is not None
        self.compile_s = 0.0
        self._transfers = Transfers()
        self._cpu_scratch = np.empty(0, np.float32)
        self.changed_squares: Mask | None = None  # if set, `scale_squares` marks its blocks here
        self._signs = functools.cache(lambda device: upload(SIGNS, device))
        self._rounding = _StochasticRounding(0)
        self.check()

    def begin(self, seed: int) -> None:
        self._rounding = _StochasticRounding(seed)

    def check(self) -> None:
        self._tensors.check()
        self._moments = {} if self._find_moments is None else self._find_moments()

    def wait(self) -> None:
        self._tensors.wait()

    def buffer(self, size: int) -> Vector:
        return new_buffer(size, is_pinned=any(device.type == "cuda" for device in self._tensors.devices()))

    def fence(self) -> Fence:
        return self._transfers.fence()

    def start_read(self, blocks: Blocks, quantity: Quantity, out: Vector) -> None:
        lookup = self.squares if quantity is Quantity.SQUARES else self._values
        if spans := self._plain_spans(blocks, lookup):
            cpu_tensors.read(spans, blocks, quantity, out, lambda: self._scratch(CPU, blocks.size * BLOCK).numpy())
            return
        located = self._locate(blocks, lookup)
        if not located:
            out[:] = 0.0
        for index, (device, parts) in enumerate(group_by_device(located)):
            # Every quantity is linear, so each device computes it as if the others' values were 0.
            target = self.buffer(out.size).reshape(out.shape) if index else out
            if device.type == "cpu" and quantity is Quantity.VALUES:
                _gather(parts, torch.from_numpy(target).view(-1))
            else:
                rows = _gather(parts, self._scratch(device, blocks.size * BLOCK))
                self._transfers.download(self._reduce(rows, quantity), target)
            if index:
                self._transfers.then(functools.partial(np.add, out, target, out=out))

    def add(self, blocks: Blocks, change: Vector) -> None:
        self._tensors.on_blocks_changed(blocks)
        if not self._tensors.copies and (spans := self._plain_spans(blocks, self._values)):
            for span in spans:
                copies.add_to_tensor(span.array, span.start, blocks[span.rows], change[span.rows])
            return
        located = self._locate(blocks, self._values)
        statistics_before = [
            (mean, variance, mean.clone(), variance / 2) for mean, variance in self._running_statistics(located)
        ]
        for device, parts in group_by_device(located):
            values = self._transfers.upload(change, device).view(-1)
            for tensor, part in parts:
                with updating_copies(self._tensors, part):
                    self._store(tensor, part, _widened(part.read(tensor)).add_(values[part.span_in_blocks]))
        for mean, variance, mean_before, half_variance in statistics_before:
            variance.copy_(widened_variance(variance, mean - mean_before, half_variance))

    def scale_squares(self, blocks: Blocks, factors: Vector, offsets: Vector) -> None:
        if self.changed_squares is not None:
            self.changed_squares[blocks] = True
        spans, firsts = (self._plain_spans(blocks, lookup) for lookup in (self.squares, self._first_moments))
        if spans and firsts:
            for (index, array, start, rows), first in zip(spans, firsts, strict=True):
                bound_factor = np.float32(float(self._moments[self._values(index)].lower_bound_factor()))
                copies.scale_squares(
                    array, first.array, start, blocks[rows], factors[rows], offsets[rows], bound_factor
                )
            return
        bound_factors: dict[int, Any] = {}
        for device, parts in group_by_device(self._locate(blocks, self.squares)):
            groups = self._transfers.upload(np.stack([factors, offsets]).reshape(2, -1, 1), device)
            for tensor, part in parts:
                moments = self._moments[self._values(part.tensor)]
                if part.tensor not in bound_factors:
                    bound_factors[part.tensor] = moments.lower_bound_factor()
                squares = _widened(part.read(tensor))
                factor, offset = _for_each_value(groups, part.span_in_blocks)
                squares.view(len(factor), -1).mul_(factor).add_(offset)
                bound = _widened(part.read(moments.first_moments().data)).square_().mul_(bound_factors[part.tensor])
                self._store(tensor, part, squares.clamp_(min=bound.to(squares.dtype)))

    def write(self, blocks: Blocks, values: Vector) -> None:
        located = self._locate(blocks, self._values)
        self._tensors.on_blocks_changed(blocks)
        for device, parts in group_by_device(located):
            # The caller may change `values` before an upload has ended.
            uploaded = upload(values if device.type == "cpu" else values.copy(), device).view(-1)
            for tensor, part in parts:
                new = uploaded[part.span_in_blocks]
                exact = preserve_float64(part.read(tensor), new) if tensor.dtype == torch.float64 else new
                with updating_copies(self._tensors, part):
                    part.write(tensor, exact)
        for _, variance in self._running_statistics(located):
            variance.clamp_(min=0)

    def squares(self, index: int) -> torch.Tensor | None:
        """Return the second moments of the tensor with this index, if it has any."""
        parameter = self._tensors.all()[index]
        if index >= self._trained_count or parameter not in self._moments:
            return None
        return self._moments[parameter].second_moments()

    def _first_moments(self, index: int) -> torch.Tensor | None:
        return None if self.squares(index) is None else self._moments[self._values(index)].first_moments()

    def _plain_spans(self, blocks: Blocks, lookup: TensorLookup) -> list[cpu_tensors.Span] | None:
        """Return the memory of the tensors with these blocks, if all are trained, and contiguous float32 on the CPU."""
        is_plain = blocks[-1] < self.trained_blocks and self._values(0).is_cpu
        return cpu_tensors.find_spans(blocks, self._starts, self._ends, lookup) if is_plain else None

    def _scratch(self, device: torch.device, size: int) -> torch.Tensor:
        """Return uninitialised float32[size]. A GPU's allocator keeps freed memory, but the CPU's would map it anew."""
        if device.type != "cpu":
            return torch.empty(size, dtype=torch.float32, device=device)
        if self._cpu_scratch.size < size:
            self._cpu_scratch = np.empty(size, np.float32)
        return torch.from_numpy(self._cpu_scratch[:size])

    def _reduce(self, rows: torch.Tensor, quantity: Quantity) -> torch.Tensor:
        if quantity is Quantity.VALUES:
            return rows.view(-1, BLOCK)
        groups = rows.view(-1, GROUPS, GROUP)
        # Avoid a matrix product: with TensorFloat-32, its rounding error would exceed the small parameter changes that
        # a sketch has to measure.
        return (groups.mul_(self._signs(rows.device)) if quantity is Quantity.SKETCH else groups).sum(2)

    def _values(self, index: int) -> torch.Tensor:
        return self._tensors.all()[index]

    def _locate(self, blocks: Blocks, lookup: TensorLookup) -> Located:
        """Return (tensor, part) pairs for these blocks, skipping missing tensors. Autograd does not see writes."""
        parts = locate_blocks(blocks, self._starts, self._ends)
        return [(tensor.data, part) for part in parts if (tensor := lookup(part.tensor)) is not None]

    def _running_statistics(self, located: Located) -> list[list[torch.Tensor]]:
        """Return the mean and the variance of each batch normalisation that has values in these parts."""
        indices = {part.tensor for _, part in located}
        return [[self._values(index).data for index in pair] for pair in self._norms if not indices.isdisjoint(pair)]

    def _store(self, tensor: torch.Tensor, part: DevicePart, values: torch.Tensor) -> None:
        if tensor.dtype in DROPPED_BITS:
            self._rounding.round(values, tensor.dtype)
        part.write(tensor, values)


class _StochasticRounding:
    """Keeps the noise of mixing/rounding.py on each device."""

    def __init__(self, seed: int) -> None:
        self._noise = rounding.RoundingNoise(seed)
        self._sequences: dict[tuple[torch.device, torch.dtype], torch.Tensor] = {}

    def round(self, values: torch.Tensor, dtype: torch.dtype) -> None:
        """Round float32[at most PART_BLOCKS_MAX * BLOCK] in place, to numbers that the 16-bit `dtype` can hold."""
        if (key := (values.device, dtype)) not in self._sequences:
            self._sequences[key] = upload(self._noise.new_sequence(DROPPED_BITS[dtype]), values.device)
        noise = self._sequences[key][self._noise.next_span(len(values))]
        rounding.round_bits(values.view(torch.int32), noise, DROPPED_BITS[dtype])


def updating_copies(tensors: Tensors, part: DevicePart) -> AbstractContextManager[None]:
    """Return a context that repeats changes to a part in the optimizers' weight copies, on any device."""
    if not tensors.copies:
        return nullcontext()

    def part_for(tensor: torch.Tensor) -> DevicePart:
        return part if part.rows is None else part._replace(rows=part.rows.to(tensor.device))

    return tensors.copies.propagating_changes(
        tensors.all()[part.tensor],
        lambda tensor: part_for(tensor).read(tensor),
        lambda tensor, new: part_for(tensor).write(tensor, new),
    )


def group_by_device(located: Located) -> Iterator[tuple[torch.device, OnDevice]]:
    """Group the parts by device, and upload their row indices."""
    for device in dict.fromkeys(tensor.device for tensor, _ in located):
        tensors, parts = zip(*(pair for pair in located if pair[0].device == device), strict=True)
        yield device, list(zip(tensors, upload_row_indices(device, parts), strict=True))


def _gather(located: OnDevice, out: torch.Tensor) -> torch.Tensor:
    """Fill a vector with these parts, and with 0 between them."""
    filled = 0
    for tensor, part in located:
        if filled < part.span_in_blocks.start:
            out[filled : part.span_in_blocks.start].zero_()
        part.read(tensor, out[part.span_in_blocks])
        filled = part.span_in_blocks.stop
    if filled < len(out):
        out[filled:].zero_()
    return out


def _widened(values: torch.Tensor) -> torch.Tensor:
    return values.float() if values.dtype in DROPPED_BITS else values


def _for_each_value(groups: torch.Tensor, span: slice) -> torch.Tensor:
    """Select the numbers of the groups, [2, n, 1], that `span` of their values covers, in a shape that broadcasts."""
    first, skipped = divmod(span.start, GROUP)
    selected = groups[:, first : -(-span.stop // GROUP)]
    if not (skipped or span.stop % GROUP):
        return selected
    return selected.expand(-1, -1, GROUP).reshape(2, -1, 1)[:, skipped : skipped + span.stop - span.start]
