"""Turns a chain of layers into the table that the kernels walk, and plans the memory they need.

Every operation is a row. The values of all tensors are kept for the backward pass. Their gradients (d loss / d value)
are needed for a shorter time: from the first operation that writes some until the one that made the tensor has read
them. So the gradients of several tensors share memory.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from gossip.errors import SpecError
from gossip.kernels import table
from gossip.kernels.lanes import LANES
from gossip.kernels.norm import KEPT
from gossip.kernels.tile import ADD, MASKED, PLAIN, ROWS, VECTORS, ZEROS
from gossip.kernels.winograd import scratch_numbers
from gossip.models.layers import Layer, size
from gossip.models.layout import Slot
from gossip.models.memory_allocation import Lifetime, place
from gossip.models.operations import Operation, Tensor, operations

KINDS = {
    "dense": table.DENSE,
    "conv": table.CONV,
    "maxpool": table.MAXPOOL,
    "avgpool": table.MEANPOOL,
    "batchnorm": table.BATCHNORM,
    "groupnorm": table.GROUPNORM,
    "relu": table.RELU_ALONE,
    "add": table.SUM,
}
# Samples go through the layers in chunks of so many groups of 16. The limits do not depend on the CPU: sums over a
# chunk are rounded, and every CPU has to get the same result. A CPU with AVX-512 computes layers for two groups at
# once. Winograd's convolutions do not need that, and their networks are large: cifar is 7 % faster with one group.
GROUPS_MIN, GROUPS_MAX = 2, 8
CACHED_NUMBERS = 2**18  # values in a chunk: 1 MiB, the size of a core's second-level cache
BYTES_MAX = 2**33  # largest workspace: a joining node takes its spec from a swarm that it does not know
Winograd = Callable[[int, int], int]  # (channels, filters) -> the m of F(m x m, 3 x 3), or 0 for direct convolution


@dataclass(frozen=True, slots=True)
class Sizes:
    """Size of one thread's workspace; values, prepared and scratch count float32 numbers."""

    groups: int  # of 16 samples in a chunk
    values: int  # of one group
    prepared: int
    scratch: int
    channels: int  # of the widest batch normalisation

    @property
    def bytes(self) -> int:
        """Memory of the workspace, nearly all of it."""
        return 4 * (self.groups * (self.values + LANES) + self.prepared + self.scratch) + 16 * self.channels


def plan(
    layers: Sequence[Layer], layout: Mapping[str, Slot], batch: int, winograd: Winograd, frozen: Collection[str] = ()
) -> tuple[np.ndarray, Sizes]:
    """(TABLE_ROW[rows], sizes of the workspace).

    batch: samples per step at most. frozen: names of parameters that are not learnt. Raises SpecError for a workspace
    beyond BYTES_MAX.
    """
    steps = operations(layers, layout, frozen)
    rows = np.zeros(len(steps), table.TABLE_ROW)
    for row, step in zip(rows, steps, strict=True):
        row["place"] = step.place
        _describe(row, step.layer)
        _find_parameters(row, step)
        row["has_relu"], row["adds"] = step.output.has_relu, step.other is not None
        row["winograd"] = _winograd_of(step.layer, winograd)
    prepared = _place_prepared(rows, steps)
    values = _place_grads(rows, steps, _place_values(rows, steps))
    values += LANES * LANES  # kernels that transpose 16 features at once may read so far behind the last
    groups = _groups(steps, values, batch, 1 if rows["winograd"].any() else GROUPS_MIN)
    scratch = max(LANES * _rounded(size(layers[0].input)), *(_scratch(row, groups) for row in rows))
    channels = max((step.layer.output[2] for step in steps if step.layer.kind == "batchnorm"), default=1)
    sizes = Sizes(groups, values, max(1, prepared), scratch + ROWS * VECTORS * LANES, channels)
    _check_memory(sizes, batch)
    return rows, sizes


# -- A layer's fields in its row -----------------------------------------------------------------------------


def _describe(row: np.void, layer: Layer) -> None:
    """Kind and shapes. The input of a dense layer counts as one pixel; that of a sum is the earlier tensor."""
    row["kind"] = KINDS[layer.kind]
    for name in ("kernel", "stride", "padding", "parts"):
        row[name] = getattr(layer, name)
    shapes = {"dense": (1, 1, size(layer.input)), "add": layer.other}
    row["height"], row["width"], row["channels"] = shapes.get(layer.kind, layer.input)
    row["out_height"], row["out_width"], row["out_channels"] = layer.output


def _find_parameters(row: np.void, step: Operation) -> None:
    """Where the layer's parameters begin in x, and which of them are learnt."""
    learnt = [slot for slot in step.slots.values() if not slot.is_statistic]
    row["parameters_end"] = max((slot.end for slot in learnt), default=0)
    starts = {name: slot.start for name, slot in step.slots.items()}
    row["weights_at"], row["biases_at"] = starts.get("weight", 0), starts.get("bias", -1)
    row["statistics_at"] = starts.get("mean", 0)
    row["needs_gradient"] = step.learns
    row["keeps_statistics"] = "mean" in step.slots and not step.updates_statistics


def _winograd_of(layer: Layer, winograd: Winograd) -> int:
    """The m of its Winograd convolution, or 0. That takes 3 by 3 or 5 by 5, stride 1, channels in multiples of 16."""
    is_plain = layer.kind == "conv" and layer.kernel in (3, 5) and layer.stride == 1
    if not is_plain or layer.input[2] % LANES or layer.output[2] % LANES:
        return 0
    m = winograd(layer.input[2], layer.output[2])
    if layer.kernel == 5:  # F(2 x 2, 5 x 5) has the patches of F(4 x 4, 3 x 3), and loses as many digits
        return 2 if m == 4 else 0
    return m


# -- Memory layout -------------------------------------------------------------------------------------------


def _place_prepared(rows: np.ndarray, steps: Sequence[Operation]) -> int:
    """Weights in the form that a step needs: turned, and for Winograd transformed twice. Statistics of a batchnorm."""
    end = 0
    for row, step in zip(rows, steps, strict=True):
        row["prepared_at"] = end
        if step.layer.kind == "conv":
            m, taps, weights = int(row["winograd"]), step.layer.kernel, step.layer.weights
            end += weights + (2 * (m + taps - 1) ** 2 * (weights // taps**2) if m else 0)
        elif step.layer.kind == "batchnorm":
            end += KEPT * step.layer.output[2]
    return end


def _place_values(rows: np.ndarray, steps: Sequence[Operation]) -> int:
    """The tensors of one group of samples, one behind the other, and the statistics of a groupnorm."""
    places: dict[Tensor, int] = {steps[0].source: 0}
    end = LANES * steps[0].source.features
    for row, step in zip(rows, steps, strict=True):
        row["kept_at"] = end
        end += 2 * step.layer.parts * LANES
        row["input_at"], row["output_at"] = places[step.source], end
        row["other_at"] = places[step.other] if step.other else 0
        places[step.output] = end
        end += LANES * step.output.features
    return end


def _place_grads(rows: np.ndarray, steps: Sequence[Operation], begin: int) -> int:
    """Gradients, behind the values: a place for each tensor's while they live, and how every operation writes them."""
    lives = {steps[-1].output: Lifetime(LANES * steps[-1].output.features, birth=-1, death=0)}
    for time, (row, step) in enumerate(zip(rows[::-1], reversed(steps), strict=True)):
        if step.output in lives:
            lives[step.output].death = time
        for prefix, tensor in _receivers(step):
            row[f"needs_{prefix or 'input_'}grads"] = 1
            row[f"{prefix}start"] = ADD if tensor in lives else ZEROS
            row[f"{prefix}finish"] = MASKED if tensor.has_relu else PLAIN
            lives.setdefault(tensor, Lifetime(LANES * tensor.features, time, time))
    end = place(lives.values(), begin)
    for row, step in zip(rows, steps, strict=True):
        for name, used in (("input", step.source), ("output", step.output), ("other", step.other)):
            row[f"{name}_grads_at"] = lives[used].at if used in lives else 0
    return end


def _receivers(step: Operation) -> list[tuple[str, Tensor]]:
    """Tensors whose gradients the operation writes, in the order of kernels.step.backward.

    For a batchnorm that is its input before the tensor that it adds, for all others the other way round.
    """
    both = [("other_", step.other), ("", step.source)]
    if step.layer.kind == "batchnorm":
        both.reverse()
    return [(prefix, tensor) for prefix, tensor in both if tensor is not None and tensor.needs_grads]


# -- Chunks and limits ---------------------------------------------------------------------------------------


def _groups(steps: Sequence[Operation], values: int, batch: int, least: int) -> int:
    """Groups of samples in a chunk: as many as a core's cache holds, but the whole batch if there is a batchnorm."""
    whole = -(-batch // LANES)
    if any(step.layer.kind == "batchnorm" for step in steps):
        return whole
    return max(least, min(GROUPS_MAX, CACHED_NUMBERS // values, whole))


def _check_memory(sizes: Sizes, batch: int) -> None:
    if sizes.bytes > BYTES_MAX:
        raise SpecError(
            f"the model needs {sizes.bytes / 2**30:.0f} GiB of memory for {sizes.groups * LANES} samples at once, more "
            f"than {BYTES_MAX // 2**30} GiB; use fewer outputs per layer, or, where a batchnorm wants all {batch} "
            "samples of a batch together, a smaller batch or groupnorm"
        )


def _scratch(row: np.void, groups: int) -> int:
    """Numbers transposed or transformed at once: the inputs of a dense layer, a row of an image, or patches of it."""
    if row["kind"] == table.DENSE:
        return groups * LANES * _rounded(int(row["channels"]))
    if row["kind"] != table.CONV:
        return 0
    m, channels, filters = int(row["winograd"]), int(row["channels"]), int(row["out_channels"])
    if m:
        return scratch_numbers(m, channels, filters, int(row["kernel"]))
    return LANES * (2 * int(row["padding"]) * channels + _rounded(int(row["width"]) * channels))


def _rounded(count: int) -> int:
    return -(-count // LANES) * LANES
