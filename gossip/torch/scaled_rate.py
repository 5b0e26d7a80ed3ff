"""Multiplies an optimizer's learning rates by a factor, for the duration of each step.

The swarm uses this, for example, to raise the learning rate when more members train together.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from gossip.errors import SpecError
from gossip.torch.optimizers import is_capturing_cuda_graph
from gossip.torch.pickling import UnsavedHook


def require_rates(optimizer: Optimizer) -> None:
    """Raise SpecError unless each parameter group has a learning rate."""
    if any(group.get("lr") is None for group in optimizer.param_groups):
        raise SpecError(
            f'{type(optimizer).__name__} has no "lr" for scaling="members" to multiply; give it a learning rate, or '
            "train in a swarm without scaling"
        )


class ScaledRate:
    """Scales the rates only during a step, so that closures, schedulers, logs and checkpoints never see the factor.

    A step that a CUDA graph captures is not scaled: its replays would keep that factor forever.
    """

    def __init__(self, optimizer: Optimizer, factor: Callable[[], float]) -> None:
        """Hook into the optimizer. `factor` is called before each step. Groups without a rate are left alone."""
        self._optimizer = optimizer
        self._factor = factor
        self._original_rates: list[tuple[dict[str, Any], Any]] = []  # (group, unscaled rate), during a step
        before = optimizer.register_step_pre_hook(torch.compiler.disable(self._before_step))
        after = optimizer.register_step_post_hook(torch.compiler.disable(self._after_step))
        after.hooks_dict_ref().move_to_end(after.id, last=False)  # the user's own hook may step a scheduler
        self._hooks = [UnsavedHook(before), UnsavedHook(after)]

    def remove(self) -> None:
        """Restore the rates, and remove the hooks."""
        self._restore()
        for hook in self._hooks:
            hook.remove()

    def _before_step(self, _: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Scale the rates, and return the step's arguments with a wrapped closure. `args[0]` is the optimizer."""
        if is_capturing_cuda_graph():
            return None
        # The rates are still scaled if the last step raised, or if `super().step()` runs this hook a second time.
        self._restore()
        if (factor := self._factor()) == 1.0:
            return None
        self._scale(factor)
        if callable(kwargs.get("closure")):
            return args, kwargs | {"closure": self._with_own_rates(kwargs["closure"], factor)}
        if len(args) > 1 and callable(args[1]):
            return (args[0], self._with_own_rates(args[1], factor), *args[2:]), kwargs
        return None

    def _after_step(self, *_: Any) -> None:
        if not is_capturing_cuda_graph():
            self._restore()

    def _with_own_rates(self, closure: Callable[..., Any], factor: float) -> Callable[..., Any]:
        """Return a closure that runs with unscaled rates, which it may change. Lightning's holds `training_step`."""
        restore, scale = torch.compiler.disable(self._restore), torch.compiler.disable(self._scale)

        def call(*args: Any, **kwargs: Any) -> Any:
            restore()
            loss = closure(*args, **kwargs)
            scale(factor)
            return loss

        return call

    def _scale(self, factor: float) -> None:
        self._restore()
        groups = [group for group in self._optimizer.param_groups if group.get("lr") is not None]
        # `* 1` copies a tensor. All rates are copied first, because groups may share a rate tensor.
        self._original_rates = [(group, group["lr"] * 1) for group in groups]
        for group, rate in self._original_rates:
            set_rate(group, rate * factor)

    def _restore(self) -> None:
        while self._original_rates:
            set_rate(*self._original_rates.pop())


def set_rate(group: dict[str, Any], rate: Any) -> None:
    """Give a parameter group this learning rate."""
    if isinstance(group["lr"], torch.Tensor):
        group["lr"].data.copy_(rate)  # in place, because a compiled step keeps reading the same tensor
    else:
        group["lr"] = rate
