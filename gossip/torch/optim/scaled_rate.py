"""Multiplies an optimizer's learning rates by a factor, for the duration of each step.

The swarm uses this, for example, to raise the learning rate when more members train together. If an optimizer chooses
its own rate, the step that it has made is multiplied instead.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer, Rprop

from gossip.torch.optim.optimizers import after_closure, is_capturing_cuda_graph
from gossip.torch.pickling import UnsavedHook


class ScaledRate:
    """Scales the rates only during a step, so that closures, schedulers, logs and checkpoints never see the factor.

    A step that a CUDA graph captures is not scaled: its replays would keep that factor forever.
    """

    def __init__(self, optimizer: Optimizer, factor: Callable[[], float]) -> None:
        """Hook into the optimizer. `factor` is called before each step."""
        self._optimizer = optimizer
        self._factor = factor
        self._original_rates: list[tuple[dict[str, Any], Any]] = []  # (group, unscaled rate), during a step
        self._starts: list[tuple[torch.Tensor, torch.Tensor]] = []  # (parameter, its copy) of groups without a rate
        self._step_factor = 1.0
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
        """Scale the rates, and return the step's arguments with a wrapped closure."""
        if is_capturing_cuda_graph():
            return None
        # The rates are still scaled if the last step raised, or if `super().step()` runs this hook a second time.
        self._restore()
        self._starts = []
        self._step_factor = self._factor()
        if self._step_factor == 1.0:
            return None
        groups = [group for group in self._optimizer.param_groups if not self._has_rate(group)]
        self._starts = [(p, p.detach().clone()) for group in groups for p in group["params"] if p.requires_grad]
        self._scale()
        # The closure runs with unscaled rates, which it may change. Lightning's holds `training_step`.
        return after_closure(args, kwargs, self._scale, before=self._restore)

    def _after_step(self, *_: Any) -> None:
        if is_capturing_cuda_graph():
            return
        self._restore()
        while self._starts:
            parameter, start = self._starts.pop()
            parameter.data.lerp_(start, 1 - self._step_factor)

    def _has_rate(self, group: dict[str, Any]) -> bool:
        """Return whether a group's steps follow its "lr". Adafactor may compute its own, and Rprop reads it once."""
        return not (group.get("lr") is None or group.get("relative_step") or isinstance(self._optimizer, Rprop))

    def _scale(self) -> None:
        self._restore()
        # `* 1` copies a tensor. All rates are copied first, because groups may share a rate tensor.
        self._original_rates = [
            (group, group["lr"] * 1) for group in filter(self._has_rate, self._optimizer.param_groups)
        ]
        for group, rate in self._original_rates:
            set_rate(group, rate * self._step_factor)

    def _restore(self) -> None:
        while self._original_rates:
            set_rate(*self._original_rates.pop())


def set_rate(group: dict[str, Any], rate: Any) -> None:
    """Give a parameter group this learning rate."""
    if isinstance(group["lr"], torch.Tensor):
        group["lr"].data.copy_(rate)  # in place, because a compiled step keeps reading the same tensor
    else:
        group["lr"] = rate
