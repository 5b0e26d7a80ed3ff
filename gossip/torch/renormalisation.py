"""Batch renormalisation (Ioffe 2017, arXiv 1702.03275) for the BatchNorm layers of a member with non-IID data.

If the members of a swarm hold different classes, a batch's statistics reveal which classes to expect. The network
learns to rely on this information, which is missing in evaluation mode. A renormalised layer instead produces the
output that normalising with the running statistics would give, and those are averaged over all members. Its gradients
still pass through the batch's own statistics, because training collapses if these are treated as constants.

To renormalise a layer, its class is replaced by a subclass. Unlike a hook, this makes torch.compile recompile, and is
not passed on to copies of the model. Until the next step, the layer reuses the running statistics of its first
`forward`, because activation checkpointing repeats that call and needs equal results. A CUDA graph captures the plain
layer, because its replays would otherwise reuse the same running statistics forever.
"""

import functools
import sys
from collections.abc import Callable, Container
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.overrides import TorchFunctionMode

from gossip.kernels.renormalisation import D_MAX, R_MAX
from gossip.swarm.protocol.interface.events import NON_IID_THRESHOLD
from gossip.torch.optim.optimizers import is_capturing_cuda_graph
from gossip.torch.pickling import reduce_to_class

BATCH_NORM_ARGUMENTS = ("running_mean", "running_var", "weight", "bias", "training", "momentum", "eps")


class Renormalisation:
    """Turns batch renormalisation on and off for a model's BatchNorm layers."""

    def __init__(self, model: nn.Module, announces: Callable[[], bool] = lambda: True) -> None:
        """Start switched off. If `announces()`, a line goes to standard error once the data count as non-IID."""
        self._model = model
        self._announces = announces
        self._has_announced = False
        self._layers: list[Any] | None = None  # None while renormalisation is switched off

    def set_strength(self, strength: float, skipped: Container[Any] = ()) -> None:
        """Set the strength of renormalisation. Call this after each step.

        Args:
            strength: From 0 for plain BatchNorm to 1 for full renormalisation.
            skipped: Layers whose `weight` is in this container keep their current strength.
        """
        if strength and self._layers is None:
            self._layers = [module for module in self._model.modules() if _is_supported(module)]
        if not self._has_announced and strength >= NON_IID_THRESHOLD and self._announces():  # as for `swarm.is_non_iid`
            self._announce()
        for layer in self._layers or ():
            if layer.weight not in skipped:
                _set_layer_strength(layer, strength)
        if not strength and not skipped:
            self._layers = None

    def _announce(self) -> None:
        training = [module for module in self._model.modules() if module.training and _is_batch_norm(module)]
        if not training:
            return
        self._has_announced = True
        unsupported = sum(not (_is_supported(layer) and _updates_running_statistics(layer)) for layer in training)
        message = (
            "gossip: the members' data seem non-IID, so BatchNorm layers train with the swarm's running statistics "
            "(batch renormalisation). To turn that off, join with renormalise=False."
        )
        if unsupported:
            message += (
                f" {unsupported} of the {len(training)} layers cannot be renormalised, which may cost accuracy: they "
                "are SyncBatchNorm or TorchScript, or have momentum=None or no running statistics."
            )
        print(message, file=sys.stderr)


def _is_batch_norm(layer: nn.Module) -> bool:
    return isinstance(layer, _BatchNorm) or "BatchNorm" in getattr(layer, "original_name", "")  # in TorchScript


def _is_supported(layer: nn.Module) -> bool:
    return isinstance(layer, _BatchNorm) and not isinstance(layer, nn.SyncBatchNorm)


def _updates_running_statistics(layer: Any) -> bool:
    """Return whether a layer updates its statistics with momentum. `swa_utils.update_bn` suspends the momentum."""
    is_tracking = layer.track_running_stats and layer.running_mean is not None
    return layer.training and is_tracking and layer.momentum is not None


def _set_layer_strength(layer: Any, strength: float) -> Any:
    original_class: Any = getattr(type(layer), "_gossip_class", type(layer))
    if strength and (mean := layer.running_mean) is not None:
        layer.__class__ = _renormalised_class(original_class)
        # The rows are means, variances (both NaN until the next `forward`) and the strength. A Python float for the
        # strength would cause a recompilation for each value.
        state = vars(layer).get("_gossip_state")
        # Keep the tensor, because torch.compile records its CUDA graphs again for each new address.
        if state is None or state.device != mean.device or state.shape[1] != len(mean):
            state = layer._gossip_state = mean.new_empty((3, len(mean)), dtype=torch.float32)
        state[:2].fill_(torch.nan)
        state[2].fill_(strength)
    elif vars(layer).pop("_gossip_state", None) is not None:
        layer.__class__ = original_class
    return layer


@functools.cache
def _renormalised_class(cls: Any) -> Any:
    has_standard_forward = cls.forward is _BatchNorm.forward

    def forward(layer: Any, *args: Any, **kwargs: Any) -> Any:
        if not _updates_running_statistics(layer) or (not torch.compiler.is_compiling() and is_capturing_cuda_graph()):
            return cls.forward(layer, *args, **kwargs)
        # Handle a standard layer directly, because older versions of torch.compile cannot trace `_InterceptBatchNorm`.
        if has_standard_forward and args and isinstance(args[0], torch.Tensor):
            layer._check_input_dim(args[0])
            layer.num_batches_tracked.add_(1)
            return _batch_norm(layer, args[0], layer.weight, layer.bias, True, layer.momentum, layer.eps)
        with _InterceptBatchNorm(layer):
            return cls.forward(layer, *args, **kwargs)

    attributes = {
        "forward": forward,
        "_gossip_class": cls,
        "__reduce_ex__": lambda layer, protocol: reduce_to_class(cls, layer, ["_gossip_state"]),
        "__module__": cls.__module__,  # torch.fx recognises PyTorch's own layers by this attribute
        # torch.jit.script gets the plain layer, which stays until the next step.
        "__prepare_scriptable__": lambda layer: _set_layer_strength(layer, 0.0),
    }
    return type(cls.__name__, (cls,), attributes)


class _InterceptBatchNorm(TorchFunctionMode):
    """Intercepts `batch_norm` calls in a layer with a custom `forward`, such as timm's BatchNormAct2d."""

    def __init__(self, layer: Any) -> None:
        super().__init__()
        self._layer = layer

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is nn.functional.batch_norm and isinstance(args[0], torch.Tensor):  # not a proxy of torch.fx
            arguments = dict(zip(BATCH_NORM_ARGUMENTS, args[1:], strict=False), **kwargs)
            mean, _ = arguments.pop("running_mean"), arguments.pop("running_var")
            if mean is self._layer.running_mean and arguments.get("training"):
                return _batch_norm(self._layer, args[0], **arguments)
        return func(*args, **kwargs)


def _batch_norm(
    layer: Any,
    inputs: torch.Tensor,
    weight: torch.Tensor | None = None,
    bias: torch.Tensor | None = None,
    training: bool = True,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> torch.Tensor:
    """Apply batch renormalisation to [samples, channels, ...]. r and d are as in algorithm 1 of the paper."""
    reduced_dims = [0, *range(2, inputs.dim())]
    dtype = layer.running_mean.dtype
    with torch.no_grad():
        state = layer._gossip_state.to(inputs.device)
        current_state = torch.stack([layer.running_mean.float(), layer.running_var.float(), state[2]])
        step_state = torch.where(state.isnan(), current_state, state)
        state.copy_(step_state)
        running_mean, running_var, strength = step_state.unbind()
        centred = inputs.float() - running_mean.view(-1, *[1] * (inputs.dim() - 2))
        offset = centred.mean(reduced_dims)
        variance = (centred.square_().mean(reduced_dims) - offset.square()).clamp(min=0)
        inverse_std = (running_var + eps).rsqrt()
        r = ((variance + eps).sqrt() * inverse_std).clamp(1 / R_MAX, R_MAX)
        d = (offset * inverse_std).clamp(-D_MAX, D_MAX)
        r = (1 + strength * (r - 1)).to(dtype)
        d = (strength * d).to(dtype)
    if weight is not None:
        r = r * weight
        d = d * weight
    bias = d if bias is None else d + bias
    return nn.functional.batch_norm(inputs, layer.running_mean, layer.running_var, r, bias, training, momentum, eps)
