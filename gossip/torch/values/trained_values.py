"""Finds the values that a loop trains besides the model's trainable parameters."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from gossip.errors import SpecError
from gossip.loop.model.user_model import EXTERNAL_PREFIX
from gossip.torch.optim.optimizers import parameter_owners, unwrap_optimizers
from gossip.torch.values.moving_average import MovingAverage, find_average
from gossip.torch.values.overwrites import FrozenChanges
from gossip.torch.values.weight_copies import WeightCopies


class TrainedValues:
    """Tracks weight copies, updated frozen parameters, and parameters outside the model.

    Create this object before loading other weights into the model. An optimizer's copies, such as float32 master
    weights, are recognised by being close to the model's current weights.

    Args:
        model: The user's own module.
        optimizer: One optimizer or several, including their wrappers.
        average: See `join`.

    Attributes:
        copies: The optimizers' copies of the weights.
        frozen: Finds the frozen parameters that the loop updates.
        external: Trained parameters outside the model, such as those of a loss module, under generated names.
        average: The loop's moving average of the model, which may be empty.
    """

    def __init__(self, model: nn.Module, optimizer: Any, average: Any = None) -> None:
        self._model = model
        self._optimizers = unwrap_optimizers(optimizer)
        if any(map(nn.parameter.is_lazy, (*model.parameters(), *model.buffers()))):
            raise SpecError("this model has lazy layers whose sizes are not known yet; call it on one batch, then join")
        self.copies = WeightCopies(model, optimizer)
        is_optional = average is None
        self.average = MovingAverage(find_average(model) if is_optional else average, model, is_optional=is_optional)
        self.frozen = FrozenChanges(model.parameters())
        self.external = {
            f"{EXTERNAL_PREFIX}{number}": parameter for number, parameter in enumerate(self.find_external_parameters())
        }

    def find_external_parameters(self) -> list[nn.Parameter]:
        """Return the parameters that the optimizers currently train, and that are not part of the model."""
        model_tensors = {
            tensor for parameter in self._model.parameters() for tensor in (parameter, *self.copies.of(parameter))
        }
        return [
            parameter
            for parameter in parameter_owners(self._optimizers)
            if parameter.requires_grad and parameter not in model_tensors
        ]

    def check_optimizer_trains_model(self) -> None:
        """Raise SpecError unless the optimizers train some of the model's parameters, or their master weights."""
        trained = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        owners = parameter_owners(self._optimizers)
        # A copy counts as a master weight only if its dtype, device or class differs from the parameter's. Otherwise
        # the optimizer may belong to an earlier model that was initialised with the same seed.
        has_masters = any(
            (copy.dtype, copy.device, type(copy)) != (parameter.dtype, parameter.device, type(parameter))
            for parameter in trained
            for copy in self.copies.of(parameter)
        )
        if trained and owners.keys().isdisjoint(trained) and not has_masters:
            raise SpecError(
                "this optimizer has none of the parameters that this model trains, so nothing would be learnt; "
                "create the optimizer from model.parameters(), after creating the model"
            )

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the values of the external parameters."""
        return {name: parameter.detach() for name, parameter in self.external.items()}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Restore `external`. Raises KeyError or RuntimeError if the state belongs to other parameters."""
        for name, parameter in self.external.items():
            parameter.data.copy_(state[name])
