"""Turns a chain of layers into operations, each of which reads one tensor or two and writes the next.

A ReLU is fused into the preceding operation if that can store max(0, output) at no cost. A residual sum is fused into a
preceding normalisation. A tensor that is marked as a shortcut must stay unchanged, so nothing is fused across a mark.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from gossip.models.layers import Layer, size
from gossip.models.layout import Slot

WITH_RELU = ("dense", "conv", "batchnorm", "groupnorm", "add")
WITH_SUM = ("batchnorm", "groupnorm")


@dataclass(slots=True, eq=False)
class Tensor:
    """An operation's output for one sample, or the image. Its gradients are d loss / d value."""

    features: int
    needs_grads: bool  # the operation that produces it, or an earlier one, is trainable
    has_relu: bool = False  # it is the output of a ReLU, so its gradient is 0 where its value is 0
    is_marked: bool = False


@dataclass(slots=True, eq=False)
class Operation:
    """A layer with any fused ReLU or sum. It becomes one row of the kernels' table."""

    place: int
    layer: Layer
    source: Tensor
    output: Tensor
    other: Tensor | None = None  # an earlier tensor that is added to the output
    slots: Mapping[str, Slot] = field(default_factory=dict)  # its parameters: weight, bias, mean, variance
    learns: bool = False
    updates_statistics: bool = False  # whether a batchnorm updates its running statistics


def operations(
    layers: Sequence[Layer], layout: Mapping[str, Slot], frozen: Collection[str] = ()
) -> tuple[Operation, ...]:
    """The operations of the chain, in order. frozen: names of parameters that are not learnt."""
    newest = Tensor(size(layers[0].input), needs_grads=False)
    marked: dict[str, Tensor] = {}
    done: list[Operation] = []
    for place, layer in enumerate(layers):
        if layer.kind == "mark":
            newest.is_marked = True
            marked[layer.name] = newest
        elif done and layer.kind == "relu" and _can_end_with_relu(done[-1]):
            newest.has_relu = True
        elif done and layer.kind == "add" and _can_end_with_sum(done[-1], layer):
            _add(done[-1], marked[layer.name])
        else:
            done.append(_operation(place, layer, newest, layout, frozen))
            newest = done[-1].output
            if layer.kind == "add":
                _add(done[-1], marked[layer.name])
    return tuple(done)


def _can_end_with_relu(last: Operation) -> bool:
    return last.layer.kind in WITH_RELU and not (last.output.is_marked or last.output.has_relu)


def _can_end_with_sum(last: Operation, layer: Layer) -> bool:
    is_free = last.other is None and not (last.output.is_marked or last.output.has_relu)
    return last.layer.kind in WITH_SUM and layer.other == layer.input and is_free


def _add(operation: Operation, other: Tensor) -> None:
    operation.other = other
    operation.output.needs_grads |= other.needs_grads


def _operation(
    place: int, layer: Layer, source: Tensor, layout: Mapping[str, Slot], frozen: Collection[str]
) -> Operation:
    prefix = f"{place}.{layer.kind}."
    slots = {name.removeprefix(prefix): slot for name, slot in layout.items() if name.startswith(prefix)}
    moving = {name for name in slots if prefix + name not in frozen}
    learns, updates_statistics = bool(moving & {"weight", "bias"}), bool(moving & {"mean", "variance"})
    output = Tensor(size(layer.output), source.needs_grads or learns)
    return Operation(place, layer, source, output, None, slots, learns, updates_statistics)
