"""The forward pass of MobileNetV3-Large: it computes the 1,280 features that are the input of its classifier."""

import math

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones.kernels.activations import HARD_SIGMOID, HARD_SWISH, RELU
from gossip.builtin.backbones.kernels.arrays import Scratch, with_padded_channels
from gossip.builtin.backbones.kernels.dense import Dense, flush_tiny_weights
from gossip.builtin.backbones.kernels.depthwise import SHAPES, average, depthwise, scale
from gossip.builtin.backbones.kernels.layers import Floats, Tensors, check_pixels
from gossip.builtin.backbones.kernels.windows import FirstConvolution
from gossip.builtin.backbones.mobilenet_weights import Block, prepare

SIDE = 224


class Network:
    """Computes MobileNetV3 features on the CPU. Implements `extractor.Network`."""

    def __init__(self, tensors: Tensors) -> None:
        weights = prepare(tensors)
        self._stem = FirstConvolution(weights.stem, HARD_SWISH, stride=2, padding=1)
        self._blocks = [_Block(block) for block in weights.blocks]
        self._last = Dense(weights.last, HARD_SWISH)
        self._head = Dense(weights.head, HARD_SWISH)
        self._scratch = Scratch()
        self.features(np.zeros((SIDE, SIDE, 3), np.uint8))  # compiles the kernels, or loads them

    def features(self, pixels: NDArray[np.uint8]) -> Floats:
        """Return float32[1280] features for a uint8[224, 224, 3] image. Raises ValueError for any other input."""
        check_pixels(pixels, SIDE)
        scratch = self._scratch
        x = self._stem(pixels, scratch("x", (SIDE // 2) ** 2, self._stem.outputs))
        for block in self._blocks:
            x = block(x, scratch)
        x = self._last(x, scratch("expanded", len(x), self._last.outputs))
        return self._head(_mean(x, scratch), np.empty((1, self._head.outputs), np.float32))[0]


class _Block:
    def __init__(self, block: Block) -> None:
        self._activation = HARD_SWISH if block.hard_swish else RELU
        self._expand = Dense(block.expand, self._activation) if block.expand else None
        self._weight = with_padded_channels(flush_tiny_weights(block.depthwise.weight[:, 0].transpose(1, 2, 0)))
        self._bias = with_padded_channels(block.depthwise.bias)
        self._shape_index = SHAPES.index((len(self._weight), block.stride))
        self._gate = (Dense(block.gate[0], RELU), Dense(block.gate[1], HARD_SIGMOID)) if block.gate else None
        self._project = Dense(block.project)
        self._stride = block.stride
        self._residual = block.residual

    def __call__(self, x: Floats, scratch: Scratch) -> Floats:
        """Apply the block to x, float32[pixels, channels]. Input and output both use the scratch array "x"."""
        pixels = len(x) // self._stride**2
        channels = len(self._bias)
        expanded = self._expand(x, scratch("expanded", len(x), channels)) if self._expand else x
        y = scratch("y", pixels, channels)
        depthwise(expanded, math.isqrt(len(x)), self._weight, self._bias, self._shape_index, self._activation, y)
        if self._gate:
            squeeze, excite = self._gate
            mean = _mean(y, scratch)
            scale(y, excite(squeeze(mean, scratch("squeezed", 1, squeeze.outputs)), mean))
        out = x if self._residual else scratch("x", pixels, self._project.outputs)
        return self._project(y, out, residual=self._residual)


def _mean(x: Floats, scratch: Scratch) -> Floats:
    mean = scratch("mean", 1, x.shape[1])
    average(x, mean)
    return mean
