"""The forward pass of MobileNetV3-Large: the 1,280 numbers that its classifier reads."""

from __future__ import annotations

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from gossip.backbones.layers import Floats, Layer, Tensors, normalised
from gossip.backbones.mobilenet_weights import prepare


class Network:
    """See `extractor.Network`."""

    def __init__(self, tensors: Tensors) -> None:
        self._weights = prepare(tensors)

    def features(self, pixels: NDArray[np.uint8]) -> Floats:
        """float32[1280] of uint8[224, 224, 3]."""
        weights = self._weights
        x = _activation(_dense(_windows(normalised(pixels), 3, 2).reshape(112, 112, -1), weights.stem), True)
        for block in weights.blocks:
            y = _activation(_dense(x, block.expand), block.hard_swish) if block.expand else x
            weight, bias = block.depthwise
            y = np.einsum("yxcij,cij->yxc", _windows(y, weight.shape[2], block.stride), weight[:, 0]) + bias
            y = _activation(y, block.hard_swish)
            if block.gate:
                squeezed = _activation(_dense(y.mean((0, 1)), block.gate[0]), False)
                y *= (_dense(squeezed, block.gate[1]) / 6 + 0.5).clip(0, 1)
            x = _dense(y, block.project) + (x if block.residual else 0)
        return _activation(_dense(_activation(_dense(x, weights.last), True).mean((0, 1)), weights.head), True)


def _windows(x: Floats, size: int, stride: int) -> Floats:
    padded = np.pad(x, [(size // 2,) * 2] * 2 + [(0, 0)])
    return sliding_window_view(padded, (size, size), (0, 1))[::stride, ::stride]


def _dense(x: Floats, layer: Layer) -> Floats:
    return x @ layer.weight.reshape(len(layer.bias), -1).T + layer.bias


def _activation(x: Floats, hard_swish: bool) -> Floats:
    return x * (x / 6 + 0.5).clip(0, 1) if hard_swish else np.maximum(x, 0)
