"""A PyTorch model and its optimizer as a member of a swarm."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sized
from types import TracebackType
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from gossip.errors import SpecError
from gossip.loop.member import LoopMember
from gossip.loop.node import LoopOptions
from gossip.loop.saved_member import SavedMember
from gossip.torch.parameters import user_model
from gossip.torch.renormalisation import Renormalisation
from gossip.torch.sampler import SwarmSampler
from gossip.torch.scaled_rate import ScaledRate, require_rates

_left: weakref.WeakKeyDictionary[nn.Module, SavedMember] = weakref.WeakKeyDictionary()  # unfinished swarms, as whom
_joined: weakref.WeakSet[nn.Module] = weakref.WeakSet()  # models that are in a swarm


def that_steps(optimizer: Optimizer) -> Optimizer:
    """The optimizer whose `step` is called: SAM has two steps of other names, which call that of its base optimizer."""
    while isinstance(base := getattr(optimizer, "base_optimizer", None), Optimizer):
        optimizer = base
    return optimizer


def after_steps(optimizer: Optimizer, call: Callable[[], None]) -> Any:
    """Have `call` follow each step of the optimizer, which may be compiled. Returns a handle with `remove`."""
    hook = torch.compiler.disable(lambda *_: call())  # else torch.compile traces into it, and warns of what it finds
    return that_steps(optimizer).register_step_post_hook(hook)


def rate_factor(swarm: Any) -> float:
    """What the learning rate of the next step is multiplied by. swarm: a Swarm, or Ranks."""
    return float((swarm.rate_scale if swarm.scales_rate else 1.0) * swarm.step_share)


class Swarm(LoopMember):
    """A PyTorch model among its peers. Each step of its optimizer counts by itself.

    model, optimizer: the user's own, without what wraps them.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        options: LoopOptions,
        steps: int,
        name: str,
        loss: Callable[[], Any] | None,
        counts_steps: bool = True,
        scaling: str = "none",
        renormalise: bool = True,
    ) -> None:
        """counts_steps: False where the caller counts the steps, scales their learning rate, and renormalises."""
        if model in _joined:
            raise SpecError("this model is in a swarm already; leave that one first")
        stepped = {id(each) for group in optimizer.param_groups for each in group["params"]}
        trained = {id(each) for each in model.parameters() if each.requires_grad}
        if trained and trained.isdisjoint(stepped):
            raise SpecError(
                "this optimizer has none of the parameters that this model trains, so nothing would be learnt; "
                "expected one of model.parameters(), made after the model"
            )
        self.model, self.optimizer = model, optimizer
        if scaling == "members":
            require_rates(that_steps(optimizer))
        own = user_model(model, optimizer, loss)
        super().__init__(own, options, steps, name, before=_left.pop(model, None), scaling=scaling)
        self._scaled: ScaledRate | None = None
        if self.scales_rate:
            try:
                require_rates(that_steps(optimizer))  # a joiner learns only now that its swarm scales
            except SpecError:
                self._node.stop("it could not join")
                raise
        if counts_steps and (self.scales_rate or own.shortens_steps):
            self._scaled = ScaledRate(that_steps(optimizer), lambda: rate_factor(self))
        self._renormalisation, self._renormalises = Renormalisation(model), renormalise
        _joined.add(model)
        self._hook = after_steps(optimizer, self.step) if counts_steps else None

    def step(self) -> None:
        super().step()
        self._renormalisation.switch(self._renormalises and self.is_non_iid)

    def sampler(self, data: Sized) -> SwarmSampler:
        """Divides a dataset among the living members, for a DataLoader."""
        return SwarmSampler(data, lambda: self._node.key, lambda: self._node.members)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._hook is not None:
            self._hook.remove()
        if self._scaled is not None:
            self._scaled.remove()
        self._renormalisation.switch(False)
        _joined.discard(self.model)
        super().__exit__(kind, error, trace)
        if self.left_as is not None:
            _left[self.model] = self.left_as
