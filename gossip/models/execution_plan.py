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
# Minimum and maximum number of 16-sample groups in a micro-batch. The limits must not depend on the CPU, because the
# micro-batch size affects rounding, and every CPU has to get the same result. AVX-512 processes two groups at once.
# Networks with Winograd convolutions do not need that and are large, so they may use one group: cifar is 7 % faster.
GROUPS_MIN, GROUPS_MAX = 2, 8
CACHED_NUMBERS = 2**18  # target number of floats in a micro-batch: 1 MiB, the size of a core's L2 cache
BYTES_MAX = 2**33  # largest workspace; a newcomer receives its experiment from an untrusted swarm
Winograd = Callable[[int, int], int]  # (channels, filters) -> the m of F(m x m, 3 x 3), or 0 for direct convolution


@dataclass(frozen=True, slots=True)
class Sizes:
    """Size of one thread's workspace; values, prepared and scratch count float32 numbers."""

    groups: int  # groups of 16 samples in a micro-batch
    values: int  # activations and their gradients, for one group
    prepared: int
    scratch: int
    channels: int  # channels of the widest batch normalisation

    @property
    def bytes(self) -> int:
        """The approximate size of the workspace in bytes."""
        return 4 * (self.groups * (self.values + LANES) + self.prepared + self.scratch) + 16 * self.channels


def plan(
    layers: Sequence[Layer], layout: Mapping[str, Slot], batch: int, winograd: Winograd, frozen: Collection[str] = ()
) -> tuple[np.ndarray, Sizes]:
    """Build the layer table for the kernels, and compute the size of their workspace.

    Args:
        layers: The model's layers.
        layout: The position of each parameter in the flat vector.
        batch: The maximum number of samples per step.
        winograd: Chooses the algorithm for each convolution.
        frozen: The names of parameters that are not trained.

    Returns:
        One TABLE_ROW record for each operation, and the sizes of the workspace.

    Raises:
        SpecError: If the workspace would exceed BYTES_MAX.
    """
    steps = operations(layers, layout, frozen)
    rows = np.zeros(len(steps), table.TABLE_ROW)
    for row, step in zip(rows, steps, strict=True):
        row["place"] = step.layer_index
        _describe(row, step.layer)
        _find_parameters(row, step)
        row["has_relu"], row["adds"] = step.output.has_relu, step.other is not None
        row["winograd"] = _winograd_of(step.layer, winograd)
    prepared = _place_prepared(rows, steps)
    values = _place_grads(rows, steps, _place_values(rows, steps))
    values += LANES * LANES  # padding, since 16 x 16 transposes may read past the last feature
    groups = _groups(steps, values, batch, 1 if rows["winograd"].any() else GROUPS_MIN)
    scratch = max(LANES * _rounded(size(layers[0].input)), *(_scratch(row, groups) for row in rows))
    channels = max((step.layer.output[2] for step in steps if step.layer.kind == "batchnorm"), default=1)
    sizes = Sizes(groups, values, max(1, prepared), scratch + ROWS * VECTORS * LANES, channels)
    _check_memory(sizes, batch)
    return rows, sizes


# -- A layer's fields in its row -----------------------------------------------------------------------------


def _describe(row: np.void, layer: Layer) -> None:
    """Fill in a row's kind and shapes. A dense layer's input counts as one pixel, and a sum's is its shortcut."""
    row["kind"] = KINDS[layer.kind]
    for name in ("kernel", "stride", "padding", "parts"):
        row[name] = getattr(layer, name)
    shapes = {"dense": (1, 1, size(layer.input)), "add": layer.other}
    row["height"], row["width"], row["channels"] = shapes.get(layer.kind, layer.input)
    row["out_height"], row["out_width"], row["out_channels"] = layer.output


def _find_parameters(row: np.void, step: Operation) -> None:
    """Fill in the offsets of the layer's parameters in the flat vector, and whether they are trained."""
    learnt = [slot for slot in step.slots.values() if not slot.is_statistic]
    row["parameters_end"] = max((slot.end for slot in learnt), default=0)
    starts = {name: slot.start for name, slot in step.slots.items()}
    row["weights_at"], row["biases_at"] = starts.get("weight", 0), starts.get("bias", -1)
    row["statistics_at"] = starts.get("mean", 0)
    row["needs_gradient"] = step.learns
    row["keeps_statistics"] = "mean" in step.slots and not step.updates_statistics


def _winograd_of(layer: Layer, winograd: Winograd) -> int:
    """Return the Winograd m for a layer, or 0. Winograd needs 3x3 or 5x5, stride 1 and multiples of 16 channels."""
    is_plain = layer.kind == "conv" and layer.kernel in (3, 5) and layer.stride == 1
    if not is_plain or layer.input[2] % LANES or layer.output[2] % LANES:
        return 0
    m = winograd(layer.input[2], layer.output[2])
    if layer.kernel == 5:  # F(2 x 2, 5 x 5) has the patches of F(4 x 4, 3 x 3), and loses as many digits
        return 2 if m == 4 else 0
    return m


# -- Memory layout -------------------------------------------------------------------------------------------


def _place_prepared(rows: np.ndarray, steps: Sequence[Operation]) -> int:
    """Assign offsets to flipped weights, Winograd transforms and batch statistics. Return the total size."""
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
    """Assign consecutive offsets to one group's activations and groupnorm statistics. Return the total size."""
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
    """Assign offsets from `begin` to the activations' gradients, reusing memory, and return the end offset.

    Also record whether each operation overwrites or accumulates these gradients, and whether it applies a ReLU mask.
    """
    lives = {steps[-1].output: Lifetime(LANES * steps[-1].output.features, first_use=-1, last_use=0)}
    for time, (row, step) in enumerate(zip(rows[::-1], reversed(steps), strict=True)):
        if step.output in lives:
            lives[step.output].last_use = time
        for prefix, tensor in _receivers(step):
            row[f"needs_{prefix or 'input_'}grads"] = 1
            row[f"{prefix}start"] = ADD if tensor in lives else ZEROS
            row[f"{prefix}finish"] = MASKED if tensor.has_relu else PLAIN
            lives.setdefault(tensor, Lifetime(LANES * tensor.features, time, time))
    end = place(lives.values(), begin)
    for row, step in zip(rows, steps, strict=True):
        for name, used in (("input", step.source), ("output", step.output), ("other", step.other)):
            row[f"{name}_grads_at"] = lives[used].offset if used in lives else 0
    return end


def _receivers(step: Operation) -> list[tuple[str, Tensor]]:
    """Return the tensors whose gradients the operation writes, in the order of kernels.step.backward.

    A batchnorm writes its input's gradients before its shortcut's. All other operations do the reverse.
    """
    both = [("other_", step.other), ("", step.source)]
    if step.layer.kind == "batchnorm":
        both.reverse()
    return [(prefix, tensor) for prefix, tensor in both if tensor is not None and tensor.needs_grads]


# -- Micro-batches and limits --------------------------------------------------------------------------------


def _groups(steps: Sequence[Operation], values: int, batch: int, least: int) -> int:
    """Return the groups per micro-batch: as many as fit into the cache, or the whole batch for a batchnorm."""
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
    """Return the floats of scratch memory that a layer needs to transpose or transform its inputs."""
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
