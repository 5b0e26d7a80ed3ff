"""Maps each parameter's name to its offset and shape in the model's flat parameter vector.

Names are "0.conv.weight", "0.conv.bias", "3.dense.weight" and so on, where the number is the layer's index. Weights
come before biases, and there are no gaps. This module allocates no arrays.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from gossip.builtin.models.layers import Layer, size

STATISTICS = ("mean", "variance")  # the names of a batch normalisation's running statistics


@dataclass(frozen=True, slots=True)
class Slot:
    """The position of one parameter in the flat vector: its offset `start` and its `shape`, in C order."""

    start: int
    shape: tuple[int, ...]
    is_statistic: bool = False  # a running mean or variance; not trained, but averaged between nodes like weights

    @property
    def end(self) -> int:
        return self.start + math.prod(self.shape)


def parameter_layout(layers: Sequence[Layer]) -> dict[str, Slot]:
    """Return the position of every parameter, in order. The last one ends at the model's `dim`.

    The trainable parameters of all layers come first, and then all running statistics. Nodes send the vector in blocks
    of 256 values, and each block is quantised with one step size. Statistics change on a different scale than weights,
    so this order ensures that at most one block contains both.

    Weights are (outputs, inputs) for dense layers and (filters, rows, columns, channels) for convolutions. A dense
    layer flattens an image in the order (row, column, channel).
    """
    shapes = [
        (f"{layer_index}.{layer.kind}.{name}", shape, name in STATISTICS)
        for layer_index, layer in enumerate(layers)
        for name, shape in _shapes(layer).items()
    ]
    layout: dict[str, Slot] = {}
    start = 0
    for name, shape, is_statistic in sorted(shapes, key=lambda entry: entry[2]):
        layout[name] = slot = Slot(start, shape, is_statistic)
        start = slot.end
    return layout


def _shapes(layer: Layer) -> dict[str, tuple[int, ...]]:
    """Return the shapes of one layer's parameters, by name."""
    channels = (layer.output[2],)
    shapes = {"weight": _weight_shape(layer)} if layer.weights else {}
    shapes |= {"bias": channels} if layer.biases else {}
    return shapes | (dict.fromkeys(STATISTICS, channels) if layer.statistics else {})


def _weight_shape(layer: Layer) -> tuple[int, ...]:
    if layer.is_norm:
        return (layer.output[2],)
    outputs, kernel = layer.output[2], layer.kernel
    return (outputs, kernel, kernel, layer.input[2]) if layer.kind == "conv" else (outputs, size(layer.input))


def named_parameters(x: np.ndarray, layout: Mapping[str, Slot]) -> dict[str, np.ndarray]:
    """Return a writable view into `x`, float32[>= dim], for each parameter name."""
    return {name: x[slot.start : slot.end].reshape(slot.shape) for name, slot in layout.items()}
