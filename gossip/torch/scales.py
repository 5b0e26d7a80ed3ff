"""Measures a PyTorch loop's learning rate and the magnitude of its inputs.

protocol/members/scales.py compares both with the values of the swarm's other members, to find configuration mistakes.
"""

import weakref
import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from gossip.swarm.protocol.members.scales import Scales
from gossip.torch.optim.optimizers import is_capturing_cuda_graph
from gossip.torch.pickling import UnsavedHook

CHECKSUM_VALUES_MAX = 1 << 18  # of each input
# The callbacks are not part of the hook, because modules that version 0.6.0 pickled refer to `_measure_input` by name.
_callbacks_by_module: weakref.WeakKeyDictionary[nn.Module, Callable[[Any, Any], None]] = weakref.WeakKeyDictionary()


def optimizer_scales(optimizer: Optimizer, has_trained: bool) -> Scales:
    """Return `Scales` with the optimizer's peak learning rate.

    If the member `has_trained`, the current rate is not used, because a manual schedule may have lowered it.
    """
    keys = ("max_lr", "initial_lr") if has_trained else ("max_lr", "initial_lr", "lr")
    rates = [float(group.get(key) or 0.0) for group in optimizer.param_groups for key in keys]
    name = type(optimizer).__name__
    return Scales("Adam" if "Adam" in name else name, max(rates, default=0.0))


def current_rate(optimizer: Optimizer) -> float:
    """Return the highest current learning rate of the optimizer's groups, or 0 if it has none."""
    return max((float(group.get("lr") or 0.0) for group in optimizer.param_groups), default=0.0)


def watch_inputs(model: nn.Module, on_rms: Callable[[float], None]) -> Callable[[], None]:
    """Report the root mean square of the model's next input, or 0 if it is not floating-point. See `watch_call`."""
    return watch_call(model, lambda args, kwargs: on_rms(_input_rms(args, kwargs)))


def is_watched(model: nn.Module) -> bool:
    """Return whether `watch_call` still waits for this model's call. It must then not be called again."""
    return model in _callbacks_by_module


def watch_call(model: nn.Module, on_call: Callable[[Any, Any], None]) -> Callable[[], None]:
    """Pass the positional and keyword arguments of the model's next forward pass to `on_call`.

    The model's direct submodules are hooked too, because Lightning does not call the top-level module. Compiled models
    report nothing.

    Returns:
        A function that removes the hooks. The first forward pass also removes them.
    """
    modules = [child for child in (model, *model.children()) if not isinstance(child, torch.jit.ScriptModule)]
    handles = [UnsavedHook(child.register_forward_pre_hook(_measure_input, with_kwargs=True)) for child in modules]

    def remove() -> None:
        for module, handle in zip(modules, handles, strict=True):
            handle.remove()
            _callbacks_by_module.pop(module, None)

    def report(args: Any, kwargs: Any) -> None:
        remove()
        on_call(args, kwargs)

    _callbacks_by_module.update(dict.fromkeys(modules, report))
    return remove


def _measure_input(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if not torch.compiler.is_compiling() and (report := _callbacks_by_module.pop(model, None)) is not None:
        report(*((), {}) if is_capturing_cuda_graph() else (args, kwargs))


def _input_rms(args: tuple[Any, ...], kwargs: dict[str, Any]) -> float:
    inputs = args[0] if args else kwargs.get("pixel_values")
    if isinstance(inputs, torch.Tensor) and inputs.is_floating_point():
        with suppress(RuntimeError):  # raised for sparse tensors, nested tensors, and tensors inside vmap
            return float(inputs.detach().float().square().mean().sqrt())
    return 0.0


def input_checksum(args: tuple[Any, ...], kwargs: dict[str, Any]) -> int:
    """Return a 32-bit checksum of the tensors among a call's arguments, or 0 if there are none."""
    checksum = 0
    for tensor in filter(torch.is_tensor, tree_leaves((args, kwargs))):
        with suppress(RuntimeError, TypeError):  # as in `_input_rms`
            values = tensor.detach().flatten()[:CHECKSUM_VALUES_MAX].real.float().cpu().numpy()
            checksum = zlib.crc32(values.tobytes(), checksum)
    return checksum
