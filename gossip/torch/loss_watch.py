"""Finds a loop's training loss where it calls `backward`, so that the loop need not log it.

A step's loss is the sum of the numbers whose gradients it uses. So the parts of an accumulated batch add up, and a
backward pass counts neither if its gradients are cleared before the step, nor if it reaches no optimizer's parameters.
Losses that are followed by the steps of different optimizers, as in a GAN, are also kept apart. GradScaler's factor is
divided out. Only about two steps a second are looked at, and all arithmetic stays on the device.

PyTorch has no hook for `backward` or GradScaler, so both are wrapped while any member of this process watches.
"""

import functools
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from gossip.errors import SpecError
from gossip.torch.optim.optimizers import call_after_each_step, is_capturing_cuda_graph, parameter_owners
from gossip.torch.readings import is_read_without_waiting

UNREADABLE = (RuntimeError, TypeError, SpecError)  # an exotic tensor leaves the loss unknown, and the loop undisturbed

_watches: list[LossWatch] = []
_wrappers = ExitStack()  # closing it restores PyTorch's functions
_lock = threading.Lock()


class LossWatch:
    """Watches one member's loop, until `close`. Call `on_step` after each step that the swarm counts.

    Args:
        optimizers: The unwrapped optimizers. Create this before their other step hooks.
        is_wanted: Whether to look at the next step.
        report: Gets a step's losses, by the number of the optimizer that stepped next, from 1.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        is_wanted: Callable[[], bool],
        report: Callable[[dict[int, Tensor]], None],
    ) -> None:
        self.has_reported = False
        self._optimizers = optimizers
        self._is_wanted = is_wanted
        self._report = report
        self._thread = threading.get_ident()
        self._is_looking = True
        self._is_in_backward = False
        self._sum: Tensor | None = None  # since an optimizer last stepped
        self._versions: list[int] = []  # of the gradients, after the last backward pass in that sum
        self._losses: dict[int, Tensor] = {}
        self._captured: Tensor | None = None  # the loss of a CUDA graph, which each replay overwrites
        self._scaler: Any = None
        self._hooks = ExitStack()
        for number, optimizer in enumerate(optimizers, 1):
            self._hooks.enter_context(call_after_each_step(optimizer, functools.partial(self._end_sum, number)))
        with _lock:
            if not _watches:
                _wrap_pytorch()
            _watches.append(self)

    def close(self) -> None:
        self._hooks.close()
        self._sum = self._captured = None
        self._losses = {}
        with _lock:
            if self in _watches:
                _watches.remove(self)
                if not _watches:
                    _wrappers.close()

    def on_step(self) -> None:
        self._thread = threading.get_ident()
        self._end_sum(len(self._optimizers))
        losses, self._losses = self._losses, {}
        if not losses and self._is_looking and self._captured is not None:
            losses = {1: self._unscaled(self._captured)}
        if losses:
            with suppress(*UNREADABLE):
                self._report(losses)
                self.has_reported = True
        self._is_looking = self._is_wanted()

    def _end_sum(self, number: int) -> None:
        if self._sum is not None:
            self._losses[number], self._sum = self._unscaled(self._sum), None

    def _unscaled(self, loss: Tensor) -> Tensor:
        scale = getattr(self._scaler, "_scale", None)  # `get_scale` would wait for the device
        return loss if scale is None else loss / scale.to(loss.device, non_blocking=True).reshape(())

    def _gradient_versions(self) -> list[int]:
        """Return a number for each gradient that changes whenever it is written to or cleared."""
        gradients = (parameter.grad for parameter in parameter_owners(self._optimizers))
        return [-1 if gradient is None else gradient._version for gradient in gradients]

    def before_backward(self) -> list[int] | None:
        """Return what `after_backward` needs, or None if this pass is not looked at."""
        is_ours = threading.get_ident() == self._thread and not self._is_in_backward  # checkpointing nests passes
        if not (is_ours and (self._is_looking or is_capturing_cuda_graph())):
            return None
        self._is_in_backward = True
        return self._gradient_versions()

    def after_backward(self, loss: Tensor | None, versions_before: list[int]) -> None:
        self._is_in_backward = False
        if loss is None or (versions := self._gradient_versions()) == versions_before:
            return
        if is_capturing_cuda_graph():
            self._captured, self._sum = loss, None
            return
        if self._sum is not None and versions_before == self._versions:
            loss = loss + self._sum.to(loss.device)
        self._sum, self._versions = loss, versions

    def on_scaler(self, scaler: Any, optimizer: Any) -> None:
        if scaler is not self._scaler and parameter_owners([optimizer]).keys() & parameter_owners(self._optimizers):
            self._scaler = scaler

    def after_scaler_step(self, scaler: Any, optimizer: Any) -> None:
        """End a step that the scaler may have skipped. With a loss of NaN, it skips every step."""
        if scaler is self._scaler and optimizer in self._optimizers:
            self._end_sum(1 + self._optimizers.index(optimizer))
            if optimizer is self._optimizers[-1]:
                self.on_step()


def _loss_of(tensors: Any = None, grad_tensors: Any = None, *_: Any, **__: Any) -> Tensor | None:
    """Return the float32 number that `torch.autograd.backward` differentiates, or None if these are not losses."""
    roots = tensors if isinstance(tensors, list | tuple) else [tensors]
    weights = grad_tensors if isinstance(grad_tensors, list | tuple) else [grad_tensors] * len(roots)
    total = None
    for root, weight in zip(roots, weights, strict=False):
        is_number = isinstance(root, Tensor) and root.numel() == 1 and root.is_floating_point()
        if not (is_number and is_read_without_waiting(root.device)):
            return None
        part = root.detach().reshape(()).to(torch.float32, copy=True)
        part = part if weight is None else part * weight.detach().reshape(())
        total = part if total is None else total + part.to(total.device)
    return total


def _wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function until `_wrappers` is closed."""
    original = getattr(owner, name)

    def restore() -> None:
        if getattr(owner, name) is wrapper:  # otherwise somebody has wrapped it again, and it just passes calls on
            setattr(owner, name, original)

    setattr(owner, name, functools.update_wrapper(wrapper, original, updated=()))
    _wrappers.callback(restore)


def _wrap_pytorch() -> None:
    scaler_class = torch.amp.GradScaler
    plain_backward, plain_unscale, plain_step = torch.autograd.backward, scaler_class.unscale_, scaler_class.step

    @torch.compiler.disable  # which adds no graph break, since `backward` is one
    def backward(*args: Any, **kwargs: Any) -> None:
        looking = [(watch, versions) for watch in tuple(_watches) if (versions := watch.before_backward()) is not None]
        loss = None
        try:
            plain_backward(*args, **kwargs)
            with suppress(*UNREADABLE):
                loss = _loss_of(*args, **kwargs) if looking else None
        finally:
            for watch, versions in looking:
                watch.after_backward(loss, versions)

    @torch.compiler.disable
    def tell(method: Callable[[LossWatch, Any, Any], None], scaler: Any, optimizer: Any) -> None:
        for watch in tuple(_watches):
            method(watch, scaler, optimizer)

    def unscale(self: Any, optimizer: Any) -> None:
        tell(LossWatch.on_scaler, self, optimizer)
        plain_unscale(self, optimizer)

    def step(self: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        tell(LossWatch.on_scaler, self, optimizer)
        result = plain_step(self, optimizer, *args, **kwargs)
        tell(LossWatch.after_scaler_step, self, optimizer)
        return result

    _wrap(torch.autograd, "backward", backward)
    _wrap(scaler_class, "unscale_", unscale)
    _wrap(scaler_class, "step", step)
