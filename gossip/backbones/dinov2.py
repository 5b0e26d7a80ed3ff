"""The forward pass of DINOv2-small: the class token after the last layer normalisation."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from gossip.backbones.dinov2_weights import EPSILON, GRID, HEADS, PATCH, prepare
from gossip.backbones.layers import Floats, Layer, Tensors, normalised


class Network:
    """See `extractor.Network`."""

    def __init__(self, tensors: Tensors) -> None:
        self._weights = prepare(tensors)

    def features(self, pixels: NDArray[np.uint8]) -> Floats:
        """float32[384] of uint8[224, 224, 3]."""
        weights = self._weights
        patches = normalised(pixels).reshape(GRID, PATCH, GRID, PATCH, 3).transpose(0, 2, 4, 1, 3)
        x = np.vstack([weights.class_token, _dense(patches.reshape(GRID**2, -1), weights.patches)]) + weights.positions
        for block in weights.blocks:
            y = _norm(x, block.norm1)
            q, k, v = (
                _dense(y, layer).reshape(len(y), HEADS, -1).transpose(1, 0, 2)
                for layer in (block.query, block.key, block.value)
            )
            scores = (q * q.shape[2] ** -0.5) @ k.transpose(0, 2, 1)
            shares = np.exp(scores - scores.max(2, keepdims=True))
            y = shares @ v / shares.sum(2, keepdims=True)
            x += _dense(y.transpose(1, 0, 2).reshape(x.shape), block.output)
            y = _dense(_norm(x, block.norm2), block.fc1)
            x += _dense(
                0.5 * y * (1 + np.tanh(y * (0.7975 + y * y * (0.037 - 0.00035 * np.minimum(y * y, 36))))), block.fc2
            )
        return _norm(x[:1], weights.norm)[0]


def _dense(x: Floats, layer: Layer) -> Floats:
    return x @ layer.weight.reshape(len(layer.bias), -1).T + layer.bias


def _norm(x: Floats, layer: Layer) -> Floats:
    return (x - x.mean(1, keepdims=True)) / np.sqrt(x.var(1, keepdims=True) + EPSILON) * layer.weight + layer.bias
