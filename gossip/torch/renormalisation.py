"""Batch renormalisation (Ioffe 2017, arXiv 1702.03275) for the BatchNorm layers of a member with non-IID data.

The statistics of a batch tell a network which member's batch it is, and so which classes to expect. It learns to rely
on that, and in evaluation the hint is gone. A renormalised layer gives what the running statistics would, which
exchanges average, while its gradients still pass through the batch's own statistics.

A layer is given a subclass of its class. Unlike a hook, that makes torch.compile compile anew, and stays out of copies.
"""

from __future__ import annotations

import copyreg
import functools
import sys
from typing import Any

import torch
from torch import nn

from gossip.kernels.norm import D_MAX, R_MAX

LAYERS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)


class Renormalisation:
    """Switches the BatchNorm layers of a model. Layers with a `forward` of their own are left alone."""

    def __init__(self, model: nn.Module, announces: bool = True) -> None:
        """announces: print a line to standard error when it is first switched on."""
        self._model, self._announces = model, announces
        self._strength = 0.0
        self._classes: dict[Any, Any] = {}  # that the switched layers had

    def set_strength(self, strength: float) -> None:
        """From 0, which leaves the layers as they were, to 1. Call it between two steps."""
        if strength == self._strength:
            return
        if not self._strength:
            self._classes = {layer: type(layer) for layer in self._model.modules() if _is_plain(layer)}
        self._strength = strength
        for layer, own in self._classes.items():
            layer.__class__ = _renormalised(own) if strength else own
            if strength:  # as a tensor: torch.compile would compile anew for each value of a float
                layer._gossip_strength = layer.running_mean.new_full((), strength, dtype=torch.float32)
            else:
                del layer._gossip_strength
        if self._classes and self._announces:
            self._announces = False
            print(
                "gossip: the members' data seem non-IID, so BatchNorm layers train with the swarm's running statistics "
                "(batch renormalisation). To turn that off, join with renormalise=False.",
                file=sys.stderr,
            )


def _is_plain(layer: nn.Module) -> bool:
    if not isinstance(layer, LAYERS) or type(layer).forward is not nn.BatchNorm2d.forward:
        return False
    return layer.track_running_stats and layer.running_mean is not None and layer.momentum is not None


@functools.cache
def _renormalised(kind: Any) -> Any:
    def forward(layer: Any, inputs: torch.Tensor) -> torch.Tensor:
        return _forward(layer, inputs) if layer.training else kind.forward(layer, inputs)

    def as_plain(layer: Any, protocol: int) -> tuple[Any, ...]:
        """For pickle and deepcopy."""
        state = {name: value for name, value in layer.__getstate__().items() if name != "_gossip_strength"}
        return copyreg._reconstructor, (kind, object, None), state  # type: ignore[attr-defined]

    return type(kind.__name__, (kind,), {"forward": forward, "__reduce_ex__": as_plain})


def _forward(layer: Any, inputs: torch.Tensor) -> torch.Tensor:
    """inputs: [samples, channels, ...]. r and d are as in algorithm 1 of the paper."""
    layer._check_input_dim(inputs)
    others = [0, *range(2, inputs.dim())]
    with torch.no_grad():
        layer.num_batches_tracked.add_(1)
        centred = inputs.float() - layer.running_mean.float().view(-1, *[1] * (inputs.dim() - 2))
        offset = centred.mean(others)
        variance = (centred.square_().mean(others) - offset.square()).clamp(min=0)
        inverse = (layer.running_var.float() + layer.eps).rsqrt()
        r = ((variance + layer.eps).sqrt() * inverse).clamp(1 / R_MAX, R_MAX)
        d = (offset * inverse).clamp(-D_MAX, D_MAX)
        strength, dtype = layer._gossip_strength.to(r.device), layer.running_mean.dtype
        r, d = (1 + strength * (r - 1)).to(dtype), (strength * d).to(dtype)
    weight, bias = (r, d) if layer.weight is None else (r * layer.weight, d * layer.weight)
    if layer.bias is not None:
        bias = bias + layer.bias
    return nn.functional.batch_norm(
        inputs, layer.running_mean, layer.running_var, weight, bias, True, layer.momentum, layer.eps
    )
