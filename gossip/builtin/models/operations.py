"""Fuses a model's layers into operations. Each operation reads one or two tensors and writes one tensor.

A ReLU is fused into the preceding operation if that can store max(0, output) at no cost. A residual sum is fused into a
preceding normalisation. The layer "mark NAME" saves a tensor as the shortcut for a later "add NAME". That tensor must
stay unchanged, so nothing is fused across a mark.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from gossip.builtin.models.layers import Layer, size
from gossip.builtin.models.layout import Slot

KINDS_THAT_FUSE_RELU = ("dense", "conv", "batchnorm", "groupnorm", "add")
KINDS_THAT_FUSE_SUM = ("batchnorm", "groupnorm")


@dataclass(slots=True, eq=False)
class Tensor:
    """The model's input or an operation's output. `features` is its number of values per sample."""

    features: int
    needs_grads: bool  # whether the operation that produces this tensor, or an earlier operation, is trainable
    has_relu: bool = False  # whether it is the output of a ReLU; if so, its gradient is 0 where its value is 0
    is_marked: bool = False  # whether a "mark" layer has saved it as a shortcut


@dataclass(slots=True, eq=False)
class Operation:
    """A layer with any fused ReLU or sum. It becomes one row of the kernels' table."""

    layer_index: int
    layer: Layer
    source: Tensor
    output: Tensor
    other: Tensor | None = None  # an earlier tensor that is added to the output
    slots: Mapping[str, Slot] = field(default_factory=dict)  # its parameters: weight, bias, mean, variance
    is_trainable: bool = False  # whether its weights or biases are trained
    updates_statistics: bool = False  # whether a batchnorm updates its running statistics


def operations(
    layers: Sequence[Layer], layout: Mapping[str, Slot], frozen: Collection[str] = ()
) -> tuple[Operation, ...]:
    """Fuse the layers into operations, in order. `frozen` names the parameters that are not trained."""
    current = Tensor(size(layers[0].input), needs_grads=False)
    shortcuts: dict[str, Tensor] = {}
    ops: list[Operation] = []
    for layer_index, layer in enumerate(layers):
        if layer.kind == "mark":
            current.is_marked = True
            shortcuts[layer.name] = current
        elif ops and layer.kind == "relu" and _can_fuse_relu(ops[-1]):
            current.has_relu = True
        elif ops and layer.kind == "add" and _can_fuse_sum(ops[-1], layer):
            _attach_shortcut(ops[-1], shortcuts[layer.name])
        else:
            ops.append(_operation(layer_index, layer, current, layout, frozen))
            current = ops[-1].output
            if layer.kind == "add":
                _attach_shortcut(ops[-1], shortcuts[layer.name])
    return tuple(ops)


def _can_fuse_relu(last: Operation) -> bool:
    return last.layer.kind in KINDS_THAT_FUSE_RELU and not (last.output.is_marked or last.output.has_relu)


def _can_fuse_sum(last: Operation, layer: Layer) -> bool:
    is_unfused = last.other is None and not (last.output.is_marked or last.output.has_relu)
    return last.layer.kind in KINDS_THAT_FUSE_SUM and layer.other == layer.input and is_unfused


def _attach_shortcut(operation: Operation, other: Tensor) -> None:
    """Make the operation add the shortcut `other` to its output."""
    operation.other = other
    operation.output.needs_grads |= other.needs_grads


def _operation(
    layer_index: int, layer: Layer, source: Tensor, layout: Mapping[str, Slot], frozen: Collection[str]
) -> Operation:
    prefix = f"{layer_index}.{layer.kind}."
    slots = {name.removeprefix(prefix): slot for name, slot in layout.items() if name.startswith(prefix)}
    unfrozen = {name for name in slots if prefix + name not in frozen}
    is_trainable = bool(unfrozen & {"weight", "bias"})
    updates_statistics = bool(unfrozen & {"mean", "variance"})
    output = Tensor(size(layer.output), source.needs_grads or is_trainable)
    return Operation(layer_index, layer, source, output, None, slots, is_trainable, updates_statistics)
