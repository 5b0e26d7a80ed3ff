"""Rebuilds a network of the built-in trainer in PyTorch, as a reference for its speed and its gradients.

`gossip` itself does not need PyTorch. If it is missing, importing this module exits with a hint on how to install it.
"""

import sys
from collections.abc import Sequence

import numpy as np

from gossip.builtin.models.layers import Layer
from gossip.builtin.models.layout import named_parameters, parameter_layout

try:
    import torch
    from torch import nn
except ModuleNotFoundError:
    print("this compares with PyTorch, which is not installed: pip install torch", file=sys.stderr)
    raise SystemExit(2) from None


class TorchReference(nn.Module):
    """A PyTorch module with the given layers. It takes normalised images, float[n, channels, height, width]."""

    def __init__(self, layers: Sequence[Layer]) -> None:
        super().__init__()
        self.layers = list(layers)
        modules = {str(number): _make_module(layer) for number, layer in enumerate(layers)}
        self.parts = nn.ModuleDict({name: module for name, module in modules.items() if module})

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        residuals = {}
        for number, layer in enumerate(self.layers):
            match layer.kind:
                case "mark":  # saves the input of a residual connection, which a later "add" layer uses
                    residuals[layer.name] = x
                case "add":
                    x = x + _shortcut(layer, residuals[layer.name])
                case "relu":
                    x = torch.relu(x)
                case "dense":
                    x = self.parts[str(number)](torch.flatten(x, 1))
                case _:
                    x = self.parts[str(number)](x)
        return x

    # -- The flat vector ---------------------------------------------------------------------------------

    @torch.no_grad()
    def load(self, x: np.ndarray) -> None:
        """Load the parameters from gossip's flat vector `x`, float32[dim]."""
        for name, value in named_parameters(x, parameter_layout(self.layers)).items():
            self._tensor(name).copy_(torch.from_numpy(self._to_torch_layout(name, value)))

    def gradient(self) -> np.ndarray:
        """Return the gradient as float64[dim] in gossip's layout, with 0 for parameters that are not trained."""
        layout = parameter_layout(self.layers)
        flat = np.zeros(list(layout.values())[-1].end)
        for name, view in named_parameters(flat, layout).items():
            grad = self._tensor(name).grad
            if grad is not None:
                view[:] = self._to_gossip_layout(name, grad.detach().double().numpy())
        return flat

    def _tensor(self, name: str) -> torch.Tensor:
        number, _, kind = name.split(".")
        part = self.parts[number]
        return getattr(part, {"mean": "running_mean", "variance": "running_var"}.get(kind, kind))

    def _to_torch_layout(self, name: str, value: np.ndarray) -> np.ndarray:
        """Convert a parameter to PyTorch's layout, which has channels first in filters and in flattened images."""
        if value.ndim == 4:
            return np.ascontiguousarray(value.transpose(0, 3, 1, 2))
        if value.ndim == 2:
            shape = self.layers[int(name.split(".")[0])].input
            return value.reshape(-1, *shape).transpose(0, 3, 1, 2).reshape(len(value), -1).copy()
        return value

    def _to_gossip_layout(self, name: str, value: np.ndarray) -> np.ndarray:
        if value.ndim == 4:
            return value.transpose(0, 2, 3, 1)
        if value.ndim == 2:
            height, width, channels = self.layers[int(name.split(".")[0])].input
            return value.reshape(-1, channels, height, width).transpose(0, 2, 3, 1).reshape(len(value), -1)
        return value


def normalise_images(images: np.ndarray, mean: Sequence[float], std: Sequence[float]) -> torch.Tensor:
    """Convert uint8[n, height, width, channels] to a normalised model input, float64[n, channels, height, width]."""
    inputs = (images / 255 - np.asarray(mean)) / np.asarray(std)
    return torch.from_numpy(np.ascontiguousarray(inputs.transpose(0, 3, 1, 2)))


def _shortcut(layer: Layer, residual: torch.Tensor) -> torch.Tensor:
    """Fit a residual connection's input to the layer's output shape, by striding pixels and zero-padding channels."""
    # `layer.other` is the shape of `residual`, and `layer.padding` the number of zero channels in front.
    trailing_channels = layer.output[2] - layer.other[2] - layer.padding
    return nn.functional.pad(
        residual[:, :, :: layer.stride, :: layer.stride], (0, 0, 0, 0, layer.padding, trailing_channels)
    )


def _make_module(layer: Layer) -> nn.Module | None:
    channels = layer.input[2]
    filters = layer.output[2]
    match layer.kind:
        case "dense":
            return nn.Linear(int(np.prod(layer.input)), filters)
        case "conv":
            return nn.Conv2d(channels, filters, layer.kernel, layer.stride, layer.padding, bias=layer.has_bias)
        case "maxpool":
            return nn.MaxPool2d(layer.kernel)
        case "avgpool":
            return nn.AvgPool2d(layer.kernel)
        case "batchnorm":
            return nn.BatchNorm2d(channels) if layer.input[0] * layer.input[1] > 1 else nn.BatchNorm1d(channels)
        case "groupnorm":
            return nn.GroupNorm(layer.parts, channels)
    return None
