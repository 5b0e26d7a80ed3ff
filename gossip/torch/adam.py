"""Recognises variants of Adam by what they compute, and reads and writes their moments, which may be quantized."""

from __future__ import annotations

import contextlib
import inspect
import warnings
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Adam, AdamW, Optimizer

from gossip.torch.optimizers import holders, inner_optimizers, second_moment_bound
from gossip.torch.side_effects import random_state_kept

Keys = tuple[str, str]  # of the first and the second moment in a parameter's state

_keys_by_class: dict[type, Keys | None] = {}


class Moments(NamedTuple):
    """Adam's state for one parameter."""

    group: dict[str, Any]
    state: dict[str, Any]
    keys: Keys

    @property
    def is_quantized(self) -> bool:
        stored = self.state[self.keys[1]]
        return not stored.is_floating_point() or type(stored).dequantize is not torch.Tensor.dequantize

    def means(self) -> torch.Tensor:
        """The first moments."""
        return self._read(0)

    def squares(self) -> torch.Tensor:
        """The second moments: the optimizer's own tensor, or a float32 copy if that is quantized."""
        return self._read(1)

    def bound(self) -> float | torch.Tensor:
        """The least second moments, in multiples of the squared first ones."""
        return second_moment_bound(self.group, self.state)

    def quantize(self, squares: torch.Tensor) -> None:
        """Store a changed copy of quantized second moments, which may be some steps old."""
        squares, stored = squares.clamp(min=self.means().square() * self.bound()), self.state[self.keys[1]]
        if stored.is_floating_point():
            stored.copy_(squares)
            return
        levels, scales = self.state["qmap2"], self.state["absmax2"]
        blocks = _in_blocks(squares, len(scales))
        scales.copy_(blocks.amax(1))
        codes = torch.bucketize(blocks / scales[:, None].clamp(min=1e-38), (levels[1:] + levels[:-1]) / 2)
        codes = codes.maximum(blocks > 0)  # a second moment that is rounded to 0 would give a huge step
        stored.copy_(codes.view(-1)[: stored.numel()].view(stored.shape))

    def _read(self, number: int) -> torch.Tensor:
        stored = self.state[self.keys[number]]
        if not self.is_quantized:
            return stored
        if stored.is_floating_point():  # a tensor subclass, as torchao has them
            return stored.dequantize().float()
        levels, scales = self.state[f"qmap{number + 1}"], self.state[f"absmax{number + 1}"]  # bitsandbytes's format
        blocks = _in_blocks(levels[stored.int()], len(scales)) * scales[:, None]
        return blocks.view(-1)[: stored.numel()].view(stored.shape)


def adams_among(optimizers: Sequence[Optimizer]) -> Sequence[Optimizer]:
    """Those whose second moments are averaged; none with amsgrad, which never forgets the largest."""
    adams = [each for each in optimizers if _keys_of(each)]
    has_amsgrad = any(group.get("amsgrad") for each in adams for group in each.param_groups)
    return adams if optimizers[0] in adams and not has_amsgrad else []


def moments_of(adams: Sequence[Optimizer], with_quantized: bool) -> dict[torch.Tensor, Moments]:
    """By parameter, for those that have had a gradient. Empty unless all can be read, or peers would get zeros."""
    found = {}
    for adam in adams:
        keys = _keys_of(adam)
        for parameter, (_, group) in holders([adam]).items():
            state = getattr(adam, "state", {}).get(parameter, {})
            if keys is None or keys[1] not in state:
                continue
            found[parameter], stored = Moments(group, state, keys), state[keys[1]]
            is_known = with_quantized and (stored.is_floating_point() or "absmax2" in state)
            if stored.shape != parameter.shape or (found[parameter].is_quantized and not is_known):
                return {}
    return found


def _keys_of(optimizer: Optimizer) -> Keys | None:
    if isinstance(optimizer, Adam | AdamW):
        return "exp_avg", "exp_avg_sq"
    if inner := inner_optimizers(optimizer):
        return _keys_of(inner[0])
    if "betas" not in getattr(optimizer, "defaults", {}):
        return None
    if type(optimizer) not in _keys_by_class:
        _keys_by_class[type(optimizer)] = None
        with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):  # it may need other arguments
            _keys_by_class[type(optimizer)] = _probe(optimizer)
    return _keys_by_class[type(optimizer)]


def _probe(optimizer: Any) -> Keys | None:
    """Make one step with another optimizer of this class, and look for Adam's moments in its state."""
    gradient = torch.tensor([[0.1, -0.2], [0.3, 0.4]], dtype=torch.float32).to(next(iter(holders([optimizer]))).device)
    weight = nn.Parameter(torch.zeros_like(gradient))
    weight.grad = gradient.clone()
    accepted = inspect.signature(type(optimizer)).parameters
    eager = getattr(torch.compiler, "set_stance", contextlib.nullcontext)  # torchao would compile its step
    with random_state_kept(nn.ParameterList([weight])), eager("force_eager"):
        probe = type(optimizer)([weight], **{key: each for key, each in optimizer.defaults.items() if key in accepted})
        probe.step()
    state, (first, second) = probe.state[weight], probe.param_groups[0]["betas"]
    tensors = {key: each.float() for key, each in state.items() if getattr(each, "shape", None) == weight.shape}
    means, squares = (
        [key for key, each in tensors.items() if torch.allclose(each, expected, rtol=0.02)]
        for expected in ((1 - first) * gradient, (1 - second) * gradient.square())
    )
    return (means[0], squares[0]) if means and squares and "step" in state else None


def _in_blocks(values: torch.Tensor, count: int) -> torch.Tensor:
    """As so many rows, padded with zeros. Their length is a power of two."""
    size = 1 << (-(-values.numel() // count) - 1).bit_length()
    return nn.functional.pad(values.reshape(-1), (0, count * size - values.numel())).view(count, size)
