"""A network's first convolution as a dense layer: cuts a picture into normalised windows (im2col)."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from gossip.backbones.kernels.arrays import Scratch
from gossip.backbones.kernels.compiling import kernel
from gossip.backbones.kernels.dense import Dense
from gossip.backbones.kernels.layers import Floats, Layer, normalised
from gossip.kernels.lanes import LANES, at, load, store

_LEVELS = normalised(np.arange(256, dtype=np.uint8)[:, None])  # float32[256, 3]


class FirstConvolution:
    """A convolution of the normalised pixels, which are padded with zeros."""

    def __init__(self, layer: Layer, activation: int, *, stride: int, padding: int) -> None:
        self._dense = Dense(Layer(layer.weight.transpose(0, 2, 3, 1), layer.bias), activation)
        self._size, self._stride, self._padding = layer.weight.shape[2], stride, padding
        self._scratch = Scratch()
        self.outputs = self._dense.outputs

    def __call__(self, pixels: NDArray[np.uint8], out: Floats, *, residual: bool = False) -> Floats:
        """As `Dense`, of uint8[side, side, 3]. out: float32[windows, outputs]."""
        side = len(pixels) + 2 * self._padding
        image, windows = self._scratch("image", side, side, 3), self._scratch("windows", len(out), 3 * self._size**2)
        _im2col(np.array(pixels, np.uint8, order="C"), _LEVELS, self._size, self._stride, image, windows)
        return self._dense(windows, out, residual=residual)


@kernel
def _im2col(pixels, levels, size, stride, image, windows):
    """Copies whole vectors, so it reads past the end of `image` and writes past that of `windows`; see `aligned`."""
    side = len(image)
    padding = (side - len(pixels)) // 2
    for y in range(len(pixels)):
        source, target = at(pixels, y * len(pixels) * 3), at(image, ((y + padding) * side + padding) * 3)
        for x in range(0, 3 * len(pixels), 3):
            for colour in range(3):
                target[x + colour] = at(levels, colour)[3 * source[x + colour]]
    row_values, written = 3 * size, 0
    for top in range(0, side - size + 1, stride):
        for left in range(0, side - size + 1, stride):
            for y in range(top, top + size):
                for vector in range((row_values + LANES - 1) // LANES):
                    store(at(windows, written), vector, load(at(image, (y * side + left) * 3), vector))
                written += row_values
