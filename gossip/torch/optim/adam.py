"""Recognises variants of Adam by what they compute, and reads and writes their moments, which may be quantized."""

import contextlib
import inspect
import warnings
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Adam, AdamW, Optimizer

from gossip.torch.optim.optimizers import inner_optimizers, parameter_owners, second_moment_bound
from gossip.torch.side_effects import preserve_random_state

MomentKeys = tuple[str, str]  # the keys of the first and second moment in a parameter's state

_keys_by_class: dict[type, MomentKeys | None] = {}


class Moments(NamedTuple):
    """Adam's state for one parameter."""

    group: dict[str, Any]  # the parameter's entry in `param_groups`
    state: dict[str, Any]
    keys: MomentKeys

    @property
    def is_quantized(self) -> bool:
        stored = self.state[self.keys[1]]
        return not stored.is_floating_point() or type(stored).dequantize is not torch.Tensor.dequantize

    def first_moments(self) -> torch.Tensor:
        """Return the first moments."""
        return self._read(0)

    def second_moments(self) -> torch.Tensor:
        """Return the second moments: the optimizer's own tensor, or a float32 copy if that is quantized."""
        return self._read(1)

    def lower_bound_factor(self) -> float | torch.Tensor:
        """Return the factor c of the lower bound: second moment >= c * first moment ** 2."""
        return second_moment_bound(self.group, self.state)

    def store_quantized(self, squares: torch.Tensor) -> None:
        """Quantize `squares`, and store them as the optimizer's second moments.

        They may be a few steps old, so they are first clamped to the lower bound that the current first moments imply.
        """
        squares = squares.clamp(min=self.first_moments().square() * self.lower_bound_factor())
        stored = self.state[self.keys[1]]
        if stored.is_floating_point():
            stored.copy_(squares)
            return
        levels = self.state["qmap2"]  # bitsandbytes's format: a table of levels, and one scale per block
        scales = self.state["absmax2"]
        blocks = _pad_to_rows(squares, len(scales))
        scales.copy_(blocks.amax(1))
        codes = torch.bucketize(blocks / scales[:, None].clamp(min=1e-38), (levels[1:] + levels[:-1]) / 2)
        # Give positive values at least code 1, because a second moment that is rounded to 0 would cause a huge step.
        codes = codes.maximum(blocks > 0)
        stored.copy_(codes.view(-1)[: stored.numel()].view(stored.shape))

    def _read(self, moment_index: int) -> torch.Tensor:
        """Return the first moments for index 0, or the second moments for index 1. Quantized moments are decoded."""
        stored = self.state[self.keys[moment_index]]
        if not self.is_quantized:
            return stored
        if stored.is_floating_point():  # torchao stores quantized moments in a tensor subclass
            return stored.dequantize().float()
        levels = self.state[f"qmap{moment_index + 1}"]  # bitsandbytes's format
        scales = self.state[f"absmax{moment_index + 1}"]
        # A paged optimizer's codes are a CPU tensor, while its levels and scales are on the GPU.
        blocks = _pad_to_rows(levels[stored.to(levels.device).int()], len(scales)) * scales[:, None]
        return blocks.view(-1)[: stored.numel()].view(stored.shape)


def find_adam_optimizers(optimizers: Sequence[Optimizer]) -> Sequence[Optimizer]:
    """Return the optimizers whose second moments are averaged with those of peers.

    The result is empty unless the first optimizer is a variant of Adam. It is also empty with amsgrad, whose running
    maximum cannot be averaged.
    """
    adams = [optimizer for optimizer in optimizers if _moment_keys(optimizer)]
    has_amsgrad = any(group.get("amsgrad") for optimizer in adams for group in optimizer.param_groups)
    return adams if optimizers[0] in adams and not has_amsgrad else []


def adam_moments(adams: Sequence[Optimizer], with_quantized: bool) -> dict[torch.Tensor, Moments]:
    """Return the moments of each parameter that has had a gradient.

    If any moments are in an unsupported format, the result is empty. A partial result would make peers average their
    moments with zeros in place of the missing values. Quantized moments count as unsupported unless `with_quantized` is
    set.
    """
    moments = {}
    for adam in adams:
        keys = _moment_keys(adam)
        for parameter, (_, group) in parameter_owners([adam]).items():
            state = getattr(adam, "state", {}).get(parameter, {})
            if keys is None or keys[1] not in state:
                continue
            moments[parameter] = Moments(group, state, keys)
            stored = state[keys[1]]
            can_dequantize = with_quantized and (stored.is_floating_point() or "absmax2" in state)
            if stored.shape != parameter.shape or (moments[parameter].is_quantized and not can_dequantize):
                return {}
    return moments


def _moment_keys(optimizer: Optimizer) -> MomentKeys | None:
    if isinstance(optimizer, Adam | AdamW):
        return "exp_avg", "exp_avg_sq"
    if inner := inner_optimizers(optimizer):
        return _moment_keys(inner[0])
    if "betas" not in getattr(optimizer, "defaults", {}):
        return None
    if type(optimizer) not in _keys_by_class:
        _keys_by_class[type(optimizer)] = None
        # The probe may fail, for example if the optimizer's constructor needs other arguments.
        with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):
            _keys_by_class[type(optimizer)] = _probe(optimizer)
    return _keys_by_class[type(optimizer)]


def _probe(optimizer: Any) -> MomentKeys | None:
    """Make one step with another optimizer of this class, and look for Adam's moments in its state."""
    gradient = torch.tensor([[0.1, -0.2], [0.3, 0.4]], dtype=torch.float32).to(
        next(iter(parameter_owners([optimizer]))).device
    )
    weight = nn.Parameter(torch.zeros_like(gradient))
    weight.grad = gradient.clone()
    constructor_arguments = inspect.signature(type(optimizer)).parameters
    eager = getattr(torch.compiler, "set_stance", contextlib.nullcontext)  # torchao would compile its step
    with preserve_random_state(nn.ParameterList([weight])), eager("force_eager"):
        probe = type(optimizer)(
            [weight], **{key: value for key, value in optimizer.defaults.items() if key in constructor_arguments}
        )
        probe.step()
    state = probe.state[weight]
    (beta1, beta2) = probe.param_groups[0]["betas"]
    tensors = {key: value.float() for key, value in state.items() if getattr(value, "shape", None) == weight.shape}
    first_moment_keys, second_moment_keys = (
        [key for key, value in tensors.items() if torch.allclose(value, expected, rtol=0.02)]
        for expected in ((1 - beta1) * gradient, (1 - beta2) * gradient.square())
    )
    return (
        (first_moment_keys[0], second_moment_keys[0])
        if first_moment_keys and second_moment_keys and "step" in state
        else None
    )


def _pad_to_rows(values: torch.Tensor, count: int) -> torch.Tensor:
    """Reshape values into `count` zero-padded rows whose length is a power of two."""
    size = 1 << (-(-values.numel() // count) - 1).bit_length()
    return nn.functional.pad(values.reshape(-1), (0, count * size - values.numel())).view(count, size)
