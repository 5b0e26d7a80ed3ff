"""The user's optimizers: one or several, whose parameter groups may change at any time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import torch
from torch import nn
from torch.optim import Optimizer

from gossip.errors import SpecError

OneOrMore: TypeAlias = Optimizer | Sequence[Optimizer]


def listed(optimizer: OneOrMore) -> list[Optimizer]:
    """The user's own, without what Accelerate or Lightning wrap them in. Raises SpecError where there is none."""
    found: list[Any] = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
    if not found:
        raise SpecError("there is no optimizer; expected one that trains the model, or a list of several")
    for number in range(len(found)):
        while hasattr(found[number], "optimizer"):
            found[number] = found[number].optimizer
    return found


def that_steps(optimizer: Optimizer) -> Optimizer:
    """The optimizer whose `step` is called: SAM has two steps of other names, which call that of its base optimizer."""
    while isinstance(base := getattr(optimizer, "base_optimizer", None), Optimizer):
        optimizer = base
    return optimizer


def after_steps(optimizer: Optimizer, call: Callable[[], None]) -> Any:
    """Have `call` follow each step of the optimizer, which may be compiled. Returns a handle with `remove`."""
    hook = torch.compiler.disable(lambda *_: call())  # else torch.compile traces into it, and warns of what it finds
    return that_steps(optimizer).register_step_post_hook(hook)


def holders(optimizers: Sequence[Optimizer]) -> dict[nn.Parameter, tuple[Optimizer, dict[str, Any]]]:
    """For each parameter that these optimizers hold now: which one does, and in which group."""
    return {each: (one, group) for one in optimizers for group in one.param_groups for each in group["params"]}
