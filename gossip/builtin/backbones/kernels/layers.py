"""Layer weights and input normalisation, shared by the backbones' forward passes and their ONNX export."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
Tensors = Mapping[str, Floats]
"""Weights by their names in the file, as `weights.tensors` gives them."""

# A network reads (pixels / 255 - MEAN) / STD: ImageNet's statistics of red, green and blue.
MEAN = np.array([0.485, 0.456, 0.406], np.float32)
STD = np.array([0.229, 0.224, 0.225], np.float32)


class Layer(NamedTuple):
    """A layer's parameters, in PyTorch's layout.

    Attributes:
        weight: float32[outputs, inputs] for a dense layer, [outputs, inputs / groups, height, width] for a convolution,
            and [outputs] for a layer normalisation.
        bias: float32[outputs].
    """

    weight: Floats
    bias: Floats

    @classmethod
    def named(cls, tensors: Tensors, name: str) -> Layer:
        """Build a layer from the tensors NAME.weight and NAME.bias."""
        return cls(tensors[f"{name}.weight"], tensors[f"{name}.bias"])

    def scaled(self, factors: Floats) -> Layer:
        """Return this layer with its outputs multiplied by factors, float32[outputs]."""
        return Layer(self.weight * factors.reshape(-1, *[1] * (self.weight.ndim - 1)), self.bias * factors)


def normalised(pixels: NDArray[np.uint8]) -> Floats:
    """Normalise uint8[..., 3] pixels with ImageNet's mean and standard deviation."""
    return np.asarray((pixels / np.float32(255) - MEAN) / STD, np.float32)


def check_pixels(pixels: NDArray[np.uint8], side: int) -> None:
    """Raise ValueError unless the pixels are uint8[side, side, 3]. The kernels themselves check nothing."""
    if pixels.dtype != np.uint8 or pixels.shape != (side, side, 3):
        raise ValueError(f"pixels are {pixels.dtype}{list(pixels.shape)}; expected uint8[{side}, {side}, 3]")
