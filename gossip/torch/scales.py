"""Finds a PyTorch loop's learning rate and the size of its inputs, which loop/scales.py compares between members."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from gossip.loop.scales import Scales

# The hook itself holds nothing, so that the model can still be copied and pickled.
_watched: weakref.WeakKeyDictionary[nn.Module, Callable[[float], None]] = weakref.WeakKeyDictionary()


def scales_of(optimizer: Optimizer, has_trained: bool) -> Scales:
    """Take the peak rate of an optimizer's schedule. has_trained: a schedule by hand may have lowered the rate."""
    keys = ("max_lr", "initial_lr") if has_trained else ("max_lr", "initial_lr", "lr")
    rates = [float(group.get(key) or 0.0) for group in optimizer.param_groups for key in keys]
    name = type(optimizer).__name__
    return Scales("Adam" if "Adam" in name else name, max(rates, default=0.0))


def watch_inputs(model: nn.Module, on_size: Callable[[float], None]) -> Callable[[], None]:
    """Report the root mean square of the model's first input at its next call, if that holds floating-point numbers.

    Compiled models report nothing. Returns a function that removes the hook.
    """
    _watched[model] = on_size
    handle = model.register_forward_pre_hook(_measure, with_kwargs=True)

    def remove() -> None:
        handle.remove()
        _watched.pop(model, None)

    return remove


def _measure(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if torch.compiler.is_compiling() or (on_size := _watched.pop(model, None)) is None:
        return
    first = args[0] if args else kwargs.get("pixel_values")
    is_capturing = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
    if isinstance(first, torch.Tensor) and first.is_floating_point() and not is_capturing:
        try:
            size = float(first.detach().float().square().mean().sqrt())
        except RuntimeError:  # sparse and nested tensors, and those inside vmap
            return
        on_size(size)
