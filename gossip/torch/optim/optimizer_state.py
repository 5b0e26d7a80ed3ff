"""Reads and writes the state of PyTorch's optimizers as arrays, for loop/saving/folder_checkpoint.py.

The parameter groups stay as the program has made them, because its schedule sets them.
"""

import json
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from gossip.loop.saving.folder_checkpoint import NamedArrays


class TorchOptimizerState:
    """The state of these optimizers. That of one which holds more than plain tensors and numbers is left out."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers

    def arrays(self) -> NamedArrays:
        for owner, (optimizer, parameter) in self._parameters().items():
            for key, value in list(optimizer.state.get(parameter, {}).items()):
                if torch.is_tensor(value):
                    kind = str(value.dtype).removeprefix("torch."), list(value.shape), value.device == parameter.device
                    yield json.dumps([owner, key, kind]), value.detach().cpu().reshape(-1).view(torch.uint8).numpy()
                elif value is not None:
                    yield json.dumps([owner, key, None]), np.array(value)

    def restore(self, arrays: NamedArrays) -> None:
        parameters = self._parameters()
        for name, array in arrays:
            owner, key, kind = json.loads(name)
            if owner in parameters:
                optimizer, parameter = parameters[owner]
                optimizer.state[parameter][key] = array.item() if kind is None else _tensor(array, parameter, *kind)

    def _parameters(self) -> dict[str, tuple[Optimizer, torch.Tensor]]:
        """Return each parameter by a name that changes with its place and shape, and with the kind of optimizer."""
        parameters = {}
        for number, optimizer in enumerate(self._optimizers):
            if not _is_plain(optimizer.state):
                continue
            groups = optimizer.param_groups
            for index, parameter in enumerate(parameter for group in groups for parameter in group["params"]):
                switches = [key for key in ("amsgrad", "centered", "fused", "capturable") if groups[0].get(key)]
                name = (
                    f"{number} {type(optimizer).__name__} {switches} {index} {parameter.dtype} {list(parameter.shape)}"
                )
                parameters[name] = optimizer, parameter
        return parameters


def _is_plain(state: Any) -> bool:
    return all(
        torch.is_tensor(parameter)
        and all(
            isinstance(key, str)
            and (
                isinstance(value, int | float | None) or (type(value) is torch.Tensor and value.layout == torch.strided)
            )
            for key, value in values.items()
        )
        for parameter, values in state.items()
    )


def _tensor(data: Any, parameter: torch.Tensor, dtype: str, shape: list[int], is_on_device: bool) -> torch.Tensor:
    tensor = torch.from_numpy(data).view(getattr(torch, dtype)).reshape(shape)
    if tensor.shape == parameter.shape and is_on_device:  # fused optimizers need the parameter's memory format
        return torch.empty_like(parameter, dtype=tensor.dtype).copy_(tensor)
    return tensor.to(parameter.device) if is_on_device else tensor
