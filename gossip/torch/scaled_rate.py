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


def require_rates(optimizer: Optimizer) -> None:
    """Raise SpecError unless each parameter group has a learning rate."""
    if any(group.get("lr") is None for group in optimizer.param_groups):
        raise SpecError(
            f'{type(optimizer).__name__} has no "lr" for scaling="members" to multiply; give it a learning rate, or '
            "train in a swarm without scaling"
        )


class ScaledRate:
    """Scales the rates only during a step, so that schedulers, logs and checkpoints never see the factor.

    A step that a CUDA graph captures is not scaled: its replays would keep that factor forever.
    """

    def __init__(self, optimizer: Optimizer, factor: Callable[[], float]) -> None:
        """Hook into the optimizer. `factor` is called before each step. Groups without a rate are left alone."""
        self._optimizer = optimizer
        self._factor = factor
        self._original_rates: list[tuple[dict[str, Any], Any]] = []  # (group, unscaled rate), during a step
        self._hooks = [
            optimizer.register_step_pre_hook(_as_hook(self._scale)),
            optimizer.register_step_post_hook(_as_hook(self._restore)),
        ]

    def remove(self) -> None:
        """Restore the rates, and remove the hooks."""
        self._restore()
        for hook in self._hooks:
            hook.remove()

    def _scale(self) -> None:
        # The rates are still scaled if the last step raised, or if `super().step()` runs this hook a second time.
        self._restore()
        if (factor := self._factor()) == 1.0:
            return
        groups = [group for group in self._optimizer.param_groups if group.get("lr") is not None]
        # `* 1` copies a tensor. All rates are copied first, because groups may share a rate tensor.
        self._original_rates = [(group, group["lr"] * 1) for group in groups]
        for group, rate in self._original_rates:
            set_rate(group, rate * factor)

    def _restore(self) -> None:
        while self._original_rates:
            set_rate(*self._original_rates.pop())


def _as_hook(call: Callable[[], None]) -> Any:
    return torch.compiler.disable(lambda *_: None if is_capturing_cuda_graph() else call())


def set_rate(group: dict[str, Any], rate: Any) -> None:
    """Give a parameter group this learning rate."""
    if isinstance(group["lr"], torch.Tensor):
        group["lr"].data.copy_(rate)  # in place, because a compiled step keeps reading the same tensor
    else:
        group["lr"] = rate
