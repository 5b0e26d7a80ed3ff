"""Builds the table of operations that the compiled kernels execute, and plans their working memory.

Each operation is one row of the table. Fields that end in `_at` are memory offsets, and `other` is the shortcut input
of a residual connection. Samples are processed in groups of 16, with one sample in each lane of a SIMD vector.

All activations ("values") are kept for the backward pass. An activation's gradient is needed for a shorter time: from
when it is first written until the operation that produced the activation has read it. So the gradients of several
activations can share memory.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from gossip.builtin.kernels import table
from gossip.builtin.kernels.lanes import LANES
from gossip.builtin.kernels.norm import CACHE_ROWS
from gossip.builtin.kernels.tile import ADD, MASKED, PLAIN, ROWS, VECTORS, ZEROS
from gossip.builtin.kernels.winograd import scratch_size
from gossip.builtin.models.layers import Layer, size
from gossip.builtin.models.layout import Slot
from gossip.builtin.models.memory_allocation import Lifetime, assign_offsets
from gossip.builtin.models.operations import Operation, Tensor, operations
from gossip.errors import SpecError
from gossip.util.units import format_bytes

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
# micro-batch size affects rounding, and every CPU has to get the same result. The minimum is 2 because AVX-512
# processes two groups together. Networks with Winograd convolutions gain nothing from that and have large activations,
# so they may use one group, which makes the cifar preset 7 % faster.
GROUPS_MIN = 2
GROUPS_MAX = 8
L2_CACHE_FLOATS = 2**18  # target number of floats in a micro-batch: 1 MiB, the size of a core's L2 cache
# The size limit of a workspace. It protects a joining node, which receives its architecture from untrusted peers.
BYTES_MAX = 2**33
Winograd = Callable[[int, int], int]  # (channels, filters) -> the m of F(m x m, 3 x 3), or 0 for direct convolution


@dataclass(frozen=True, slots=True)
class WorkspaceSizes:
    """The size of one thread's workspace. `values`, `prepared` and `scratch` are counts of float32 numbers."""

    groups: int  # groups of 16 samples in a micro-batch
    values: int  # activations and their gradients, for one group
    prepared: int  # precomputed data: flipped and Winograd-transformed weights, and batch statistics
    scratch: int
    channels: int  # channels of the widest batch normalisation

    @property
    def bytes(self) -> int:
        """The approximate size of the workspace in bytes."""
        return 4 * (self.groups * (self.values + LANES) + self.prepared + self.scratch) + 16 * self.channels


def plan(
    layers: Sequence[Layer], layout: Mapping[str, Slot], batch: int, winograd: Winograd, frozen: Collection[str] = ()
) -> tuple[np.ndarray, WorkspaceSizes]:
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
    ops = operations(layers, layout, frozen)
    rows = np.zeros(len(ops), table.TABLE_ROW)
    for row, op in zip(rows, ops, strict=True):
        row["layer_index"] = op.layer_index
        _set_shapes(row, op.layer)
        _set_parameter_offsets(row, op)
        row["has_relu"], row["adds"] = op.output.has_relu, op.other is not None
        row["winograd"] = _choose_winograd(op.layer, winograd)
    prepared = _assign_prepared_offsets(rows, ops)
    values = _assign_gradient_offsets(rows, ops, _assign_activation_offsets(rows, ops))
    values += LANES * LANES  # padding, since 16 x 16 transposes may read past the last feature
    groups = _groups_per_micro_batch(ops, values, batch, 1 if rows["winograd"].any() else GROUPS_MIN)
    scratch = max(LANES * _round_up_to_lanes(size(layers[0].input)), *(_scratch_floats(row, groups) for row in rows))
    channels = max((op.layer.output[2] for op in ops if op.layer.kind == "batchnorm"), default=1)
    sizes = WorkspaceSizes(groups, values, max(1, prepared), scratch + ROWS * VECTORS * LANES, channels)
    _check_memory(sizes, batch)
    return rows, sizes


# -- A layer's fields in its row -----------------------------------------------------------------------------


def _set_shapes(row: np.void, layer: Layer) -> None:
    """Fill in a row's kind and shapes.

    A dense layer's input counts as one pixel, and a residual sum records the shape of its shortcut as its input shape.
    """
    row["kind"] = KINDS[layer.kind]
    for name in ("kernel", "stride", "padding", "parts"):
        row[name] = getattr(layer, name)
    shapes = {"dense": (1, 1, size(layer.input)), "add": layer.other}
    row["height"], row["width"], row["channels"] = shapes.get(layer.kind, layer.input)
    row["out_height"], row["out_width"], row["out_channels"] = layer.output


def _set_parameter_offsets(row: np.void, op: Operation) -> None:
    """Fill in the offsets of the layer's parameters in the flat vector, and whether they are trained."""
    trainable = [slot for slot in op.slots.values() if not slot.is_statistic]
    row["parameters_end"] = max((slot.end for slot in trainable), default=0)
    starts = {name: slot.start for name, slot in op.slots.items()}
    row["weights_at"], row["biases_at"] = starts.get("weight", 0), starts.get("bias", -1)
    row["statistics_at"] = starts.get("mean", 0)
    row["needs_gradient"] = op.is_trainable
    row["keeps_statistics"] = "mean" in op.slots and not op.updates_statistics


def _choose_winograd(layer: Layer, winograd: Winograd) -> int:
    """Return the Winograd m for a layer, or 0. Winograd needs 3x3 or 5x5, stride 1 and multiples of 16 channels."""
    is_eligible = layer.kind == "conv" and layer.kernel in (3, 5) and layer.stride == 1
    if not is_eligible or layer.input[2] % LANES or layer.output[2] % LANES:
        return 0
    m = winograd(layer.input[2], layer.output[2])
    if layer.kernel == 5:  # F(2 x 2, 5 x 5) uses the same patches as F(4 x 4, 3 x 3), and has a similar error
        return 2 if m == 4 else 0
    return m


# -- Memory layout -------------------------------------------------------------------------------------------


def _assign_prepared_offsets(rows: np.ndarray, ops: Sequence[Operation]) -> int:
    """Assign offsets to flipped weights, Winograd transforms and batch statistics. Return the total size."""
    end = 0
    for row, op in zip(rows, ops, strict=True):
        row["prepared_at"] = end
        if op.layer.kind == "conv":
            m = int(row["winograd"])
            kernel_size = op.layer.kernel
            weights = op.layer.weights
            end += weights + (2 * (m + kernel_size - 1) ** 2 * (weights // kernel_size**2) if m else 0)
        elif op.layer.kind == "batchnorm":
            end += CACHE_ROWS * op.layer.output[2]
    return end


def _assign_activation_offsets(rows: np.ndarray, ops: Sequence[Operation]) -> int:
    """Assign consecutive offsets to one group's activations and groupnorm statistics. Return the total size."""
    offsets: dict[Tensor, int] = {ops[0].source: 0}
    end = LANES * ops[0].source.features
    for row, op in zip(rows, ops, strict=True):
        row["cache_at"] = end
        end += 2 * op.layer.parts * LANES  # two statistics for each of a groupnorm's channel groups
        row["input_at"], row["output_at"] = offsets[op.source], end
        row["other_at"] = offsets[op.other] if op.other else 0
        offsets[op.output] = end
        end += LANES * op.output.features
    return end


def _assign_gradient_offsets(rows: np.ndarray, ops: Sequence[Operation], begin: int) -> int:
    """Assign offsets from `begin` to the activations' gradients, reusing memory, and return the end offset.

    Also record whether each operation overwrites or accumulates these gradients, and whether it applies a ReLU mask.
    """
    lifetimes = {ops[-1].output: Lifetime(LANES * ops[-1].output.features, first_use=-1, last_use=0)}
    for time, (row, op) in enumerate(zip(rows[::-1], reversed(ops), strict=True)):
        if op.output in lifetimes:
            lifetimes[op.output].last_use = time
        for prefix, tensor in _gradient_targets(op):
            row[f"needs_{prefix or 'input_'}grads"] = 1
            row[f"{prefix}start"] = ADD if tensor in lifetimes else ZEROS
            row[f"{prefix}finish"] = MASKED if tensor.has_relu else PLAIN
            lifetimes.setdefault(tensor, Lifetime(LANES * tensor.features, time, time))
    end = assign_offsets(lifetimes.values(), begin)
    for row, op in zip(rows, ops, strict=True):
        for name, operand in (("input", op.source), ("output", op.output), ("other", op.other)):
            row[f"{name}_grads_at"] = lifetimes[operand].offset if operand in lifetimes else 0
    return end


def _gradient_targets(op: Operation) -> list[tuple[str, Tensor]]:
    """Return (field prefix, tensor) for each gradient that the operation writes, ordered as in kernels.step.backward.

    A batchnorm writes its input's gradients before its shortcut's. All other operations do the reverse.
    """
    targets = [("other_", op.other), ("", op.source)]
    if op.layer.kind == "batchnorm":
        targets.reverse()
    return [(prefix, tensor) for prefix, tensor in targets if tensor is not None and tensor.needs_grads]


# -- Micro-batches and limits --------------------------------------------------------------------------------


def _groups_per_micro_batch(ops: Sequence[Operation], values: int, batch: int, min_groups: int) -> int:
    """Return the groups per micro-batch: as many as fit into the cache, or the whole batch for a batchnorm."""
    batch_groups = -(-batch // LANES)
    if any(op.layer.kind == "batchnorm" for op in ops):
        return batch_groups
    return max(min_groups, min(GROUPS_MAX, L2_CACHE_FLOATS // values, batch_groups))


def _check_memory(sizes: WorkspaceSizes, batch: int) -> None:
    if sizes.bytes > BYTES_MAX:
        raise SpecError(
            f"the model needs {format_bytes(sizes.bytes)} of memory for {sizes.groups * LANES} samples at once, more "
            f"than {format_bytes(BYTES_MAX)}; use fewer outputs per layer, or, if a batchnorm needs all {batch} "
            "samples of a batch together, a smaller batch or groupnorm"
        )


def _scratch_floats(row: np.void, groups: int) -> int:
    """Return the floats of scratch memory that a layer needs to transpose or transform its inputs."""
    if row["kind"] == table.DENSE:
        return groups * LANES * _round_up_to_lanes(int(row["channels"]))
    if row["kind"] != table.CONV:
        return 0
    m = int(row["winograd"])
    channels = int(row["channels"])
    filters = int(row["out_channels"])
    if m:
        return scratch_size(m, channels, filters, int(row["kernel"]))
    return LANES * (2 * int(row["padding"]) * channels + _round_up_to_lanes(int(row["width"]) * channels))


def _round_up_to_lanes(count: int) -> int:
    return -(-count // LANES) * LANES
