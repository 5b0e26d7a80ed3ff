"""The forward pass of DINOv2-small: the class token after the last layer normalisation."""

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones.dinov2_weights import EPSILON, GRID, HEADS, PATCH, Block, prepare
from gossip.builtin.backbones.kernels.activations import GELU, LINEAR
from gossip.builtin.backbones.kernels.arrays import Scratch, with_padded_channels
from gossip.builtin.backbones.kernels.dense import PANEL, Dense
from gossip.builtin.backbones.kernels.layers import Floats, Layer, Tensors, check_pixels
from gossip.builtin.backbones.kernels.transformer import attend, layer_norm
from gossip.builtin.backbones.kernels.windows import FirstConvolution

SIDE = GRID * PATCH


class Network:
    """Computes DINOv2 features on the CPU. Implements `extractor.Network`."""

    def __init__(self, tensors: Tensors) -> None:
        weights = prepare(tensors)
        self._patches = FirstConvolution(weights.patches, LINEAR, stride=PATCH, padding=0)
        self._positions = weights.positions.copy()
        self._positions[0] += weights.class_token
        self._blocks = [_Block(block) for block in weights.blocks]
        self._norm = _Norm(weights.norm)
        self._scratch = Scratch()
        self._forward(np.zeros((SIDE, SIDE, 3), np.uint8), self._blocks[-1:])  # compiles the kernels, or loads them

    def features(self, pixels: NDArray[np.uint8]) -> Floats:
        """Return float32[384] features for a uint8[224, 224, 3] image. Raises ValueError for any other input."""
        check_pixels(pixels, SIDE)
        return self._forward(pixels, self._blocks)

    def _forward(self, pixels: NDArray[np.uint8], blocks: list[_Block]) -> Floats:
        x = self._scratch("tokens", *self._positions.shape)
        x[:] = self._positions
        self._patches(pixels, x[1:], residual=True)
        for block in blocks[:-1]:
            block.update(x, len(x), self._scratch)
        blocks[-1].update(x, 1, self._scratch)  # only the class token of the last block is needed
        return self._norm(x[:1], np.empty_like(x[:1]))[0]


class _Norm:
    def __init__(self, layer: Layer) -> None:
        self._weight, self._bias = map(with_padded_channels, layer)

    def __call__(self, x: Floats, out: Floats) -> Floats:
        layer_norm(x, self._weight, self._bias, EPSILON, out)
        return out


class _Block:
    def __init__(self, block: Block) -> None:
        self._norm1 = _Norm(block.norm1)
        self._norm2 = _Norm(block.norm2)
        self._query = Dense(block.query)
        self._key = Dense(block.key)
        self._value = Dense(block.value)
        self._output = Dense(block.output)
        # The MLP's hidden layer is computed in slices of `width` units, so that its activations stay in the L2 cache.
        width, hidden = block.fc2.weight.shape
        self._mlp_slices = []
        for first in range(0, hidden, width):
            units = slice(first, first + width)
            bias_factor = np.float32(1 if first == 0 else 0)  # the output bias is added only once
            fc1 = Dense(Layer(block.fc1.weight[units], block.fc1.bias[units]), GELU)
            fc2 = Dense(Layer(block.fc2.weight[:, units], block.fc2.bias * bias_factor))
            self._mlp_slices.append((fc1, fc2))

    def update(self, x: Floats, count: int, scratch: Scratch) -> None:
        """Replace the first `count` tokens of x, float32[tokens, width], by the block's outputs."""
        tokens, width = x.shape
        normed = self._norm1(x, scratch("normed", tokens, width))
        keys = self._key(normed, scratch("keys", tokens, width))
        values = self._value(normed, scratch("values", tokens, width))
        x = x[:count]
        normed = normed[:count]
        hidden = scratch("hidden", count, width)
        queries = self._query(normed, hidden)
        attend(queries, keys, values, HEADS, scratch("scores", tokens + width // HEADS + 1, PANEL), normed)
        self._output(normed, x, residual=True)
        self._norm2(x, normed)
        for fc1, fc2 in self._mlp_slices:
            fc2(fc1(normed, hidden), x, residual=True)
