"""Finds what a loop trains apart from those parameters of its model that have gradients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from gossip.errors import SpecError
from gossip.loop.user_model import OUTSIDE
from gossip.torch.optimizers import holders, listed
from gossip.torch.overwrites import FrozenChanges
from gossip.torch.weight_copies import WeightCopies


class TrainedValues:
    """Make it before the model gets other weights, while an optimizer's copies still equal them.

    Args:
        model: The user's own module.
        optimizer: One or several, with whatever wraps them.

    Attributes:
        copies: The optimizers' copies of the weights.
        frozen: Finds the frozen parameters that the loop updates.
        outside: Trained parameters that the model lacks, such as a loss's, under names of our own.
    """

    def __init__(self, model: nn.Module, optimizer: Any) -> None:
        self._model, self._optimizers = model, listed(optimizer)
        if any(map(nn.parameter.is_lazy, (*model.parameters(), *model.buffers()))):
            raise SpecError("this model has lazy layers whose sizes are not known yet; call it on one batch, then join")
        self.copies, self.frozen = WeightCopies(model, optimizer), FrozenChanges(model.parameters())
        self.outside = {f"{OUTSIDE}{number}": each for number, each in enumerate(self.outside_now())}

    def outside_now(self) -> list[nn.Parameter]:
        """What `outside` would hold now."""
        known = {tensor for each in self._model.parameters() for tensor in (each, *self.copies.of(each))}
        return [each for each in holders(self._optimizers) if each.requires_grad and each not in known]

    def check_trains(self) -> None:
        """Raises SpecError unless the optimizers train some of the model, or master weights of it."""
        trained, held = [each for each in self._model.parameters() if each.requires_grad], holders(self._optimizers)
        # Equal values of the same type on the same device may be those of an earlier model with the same seed.
        has_masters = any(
            (copy.dtype, copy.device, type(copy)) != (each.dtype, each.device, type(each))
            for each in trained
            for copy in self.copies.of(each)
        )
        if trained and held.keys().isdisjoint(trained) and not has_masters:
            raise SpecError(
                "this optimizer has none of the parameters that this model trains, so nothing would be learnt; "
                "expected one of model.parameters(), made after the model"
            )

    def state_dict(self) -> dict[str, torch.Tensor]:
        """The values of `outside`."""
        return {name: each.detach() for name, each in self.outside.items()}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Restore `outside`. Raises KeyError or RuntimeError if the state is of other parameters."""
        for name, each in self.outside.items():
            each.data.copy_(state[name])
