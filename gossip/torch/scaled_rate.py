"""Multiplies an optimizer's learning rates by the swarm's factor, for the duration of each step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from gossip.errors import SpecError


def require_rates(optimizer: Optimizer) -> None:
    """Raises SpecError unless each parameter group has a learning rate."""
    if any(group.get("lr") is None for group in optimizer.param_groups):
        raise SpecError(
            f'{type(optimizer).__name__} has no "lr" for scaling="members" to multiply; give it a learning rate, or '
            "train in a swarm without scaling"
        )


class ScaledRate:
    """Between two steps the rates are the user's own, so schedulers, logs and checkpoints never see the factor."""

    def __init__(self, optimizer: Optimizer, factor: Callable[[], float]) -> None:
        """optimizer: whose `step` is called. factor: asked before each step. Groups without a rate are left alone."""
        self._optimizer, self._factor = optimizer, factor
        self._own: list[tuple[dict[str, Any], Any]] = []  # each group with its own rate, during a step
        self._hooks = [
            optimizer.register_step_pre_hook(torch.compiler.disable(lambda *_: self._scale())),
            optimizer.register_step_post_hook(torch.compiler.disable(lambda *_: self._restore())),
        ]

    def remove(self) -> None:
        """Leave the optimizer as it was."""
        self._restore()
        for hook in self._hooks:
            hook.remove()

    def _scale(self) -> None:
        self._restore()  # where the last step has raised, or a subclass's step calls that of its base
        if (factor := self._factor()) == 1.0:
            return
        for group in self._optimizer.param_groups:
            if (rate := group.get("lr")) is None:
                continue
            self._own.append((group, rate.clone() if isinstance(rate, torch.Tensor) else rate))
            group["lr"] *= factor  # a tensor changes in place: a compiled step keeps reading the same one

    def _restore(self) -> None:
        while self._own:
            group, rate = self._own.pop()
            if isinstance(rate, torch.Tensor):
                group["lr"].copy_(rate)
            else:
                group["lr"] = rate
