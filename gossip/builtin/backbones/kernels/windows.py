"""A network's first convolution as a dense layer: cuts a picture into normalised windows (im2col)."""

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones.kernels.arrays import Scratch
from gossip.builtin.backbones.kernels.dense import Dense
from gossip.builtin.backbones.kernels.layers import Floats, Layer, normalised
from gossip.builtin.kernels.lanes import LANES, at, load, store
from gossip.kernels.compiling import kernel

# The normalised value for each byte and channel, float32[256, 3].
_NORMALISED_VALUES = normalised(np.arange(256, dtype=np.uint8)[:, None])


class FirstConvolution:
    """A convolution of the normalised pixels, which are padded with zeros."""

    def __init__(self, layer: Layer, activation: int, *, stride: int, padding: int) -> None:
        self._dense = Dense(Layer(layer.weight.transpose(0, 2, 3, 1), layer.bias), activation)
        self._size = layer.weight.shape[2]
        self._stride = stride
        self._padding = padding
        self._scratch = Scratch()
        self.outputs = self._dense.outputs

    def __call__(self, pixels: NDArray[np.uint8], out: Floats, *, residual: bool = False) -> Floats:
        """Convolve uint8[side, side, 3] pixels into out, float32[windows, outputs]. `residual` is as for `Dense`."""
        side = len(pixels) + 2 * self._padding
        image, windows = self._scratch("image", side, side, 3), self._scratch("windows", len(out), 3 * self._size**2)
        _im2col(np.array(pixels, np.uint8, order="C"), _NORMALISED_VALUES, self._size, self._stride, image, windows)
        return self._dense(windows, out, residual=residual)


@kernel
def _im2col(pixels, normalised_values, size, stride, image, windows):
    """Normalise the pixels into `image`, and copy each window to a row of `windows`.

    The copy moves whole SIMD vectors, and may run past the end of a row. So `image` and `windows` need the spare memory
    that `aligned_zeros` leaves after them.
    """
    side = len(image)
    padding = (side - len(pixels)) // 2
    for y in range(len(pixels)):
        source, target = at(pixels, y * len(pixels) * 3), at(image, ((y + padding) * side + padding) * 3)
        for x in range(0, 3 * len(pixels), 3):
            for colour in range(3):
                target[x + colour] = at(normalised_values, colour)[3 * source[x + colour]]
    row_values = 3 * size
    written = 0
    for top in range(0, side - size + 1, stride):
        for left in range(0, side - size + 1, stride):
            for y in range(top, top + size):
                for vector in range((row_values + LANES - 1) // LANES):
                    store(at(windows, written), vector, load(at(image, (y * side + left) * 3), vector))
                written += row_values
