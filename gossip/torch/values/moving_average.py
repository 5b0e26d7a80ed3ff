"""Finds the tensors of a moving average that a loop keeps outside its model. They are exchanged like buffers."""

import gc
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from gossip.errors import SpecError
from gossip.torch.instances import classes_named, instances

PREFIX = "the moving average's "  # of its tensors' names in the model's description
# The classes of PyTorch, timm, diffusers and torch-ema, each with the attribute that holds its tensors, if it is not a
# module itself.
LIBRARY_AVERAGES = {
    "AveragedModel": "",
    "ModelEma": "ema",
    "ModelEmaV2": "",
    "ModelEmaV3": "",
    "EMAModel": "shadow_params",
    "ExponentialMovingAverage": "shadow_params",
}


class MovingAverage:
    """The tensors of the average that training changes. A loop may replace them, so they are looked up each time.

    Args:
        average: A module, a dict or list of tensors, one of `LIBRARY_AVERAGES`, or None.
        model: The model that is averaged.
        is_optional: Whether gossip has found it, so that a swarm may do without.

    Attributes:
        names: The tensors' names, as the keys of a dict.

    Raises:
        SpecError: If `average` has another type, or no tensor of its own.
    """

    def __init__(self, average: Any, model: nn.Module, *, is_optional: bool = False) -> None:
        self.is_optional = is_optional
        self._owner = average
        self._attribute = _attribute_of(average)
        self._model = model
        self._has_begun = False
        # The copies of frozen parameters and of constant buffers never change, and may be large or infinite.
        constant = {name for name, parameter in model.named_parameters() if not parameter.requires_grad}
        constant |= {name for name, _ in model.named_buffers() if not name.endswith(("running_mean", "running_var"))}
        in_model = {tensor.data_ptr() for tensor in model.parameters() if type(tensor.data) is torch.Tensor}
        self.names: dict[str, Any] = {
            f"{PREFIX}{key}": key
            for key, tensor in _items(self.holder)
            if tensor.is_floating_point()
            and str(key).removeprefix("module.") not in constant
            and tensor.data_ptr() not in in_model
        }
        if average is not None and not (self.names or is_optional):
            raise SpecError("average= has no trained tensors of its own; expected a copy, such as copy.deepcopy(model)")

    @property
    def holder(self) -> Any:
        """The module, dict or list. A library replaces its list when it moves the tensors to another device."""
        return getattr(self._owner, self._attribute) if self._attribute else self._owner

    def advance_count(self, steps: int) -> None:
        """Raise the count of updates from which diffusers and torch-ema compute their decay, to the swarm's."""
        for name in "optimization_step", "num_updates":
            if self._attribute and type(count := getattr(self._owner, name, None)) is int:
                setattr(self._owner, name, max(count, steps))

    def follow_until_begun(self) -> None:
        """Copy the model into an average that awaits its first update. See `awaits_first_update`."""
        self._has_begun = self._has_begun or not awaits_first_update(self._owner)
        if not self._has_begun:
            exchanged = set(map(self.tensor, self.names))
            for (_, own), (_, original) in zip(_items(self._owner.module), _items(self._model), strict=False):
                if own in exchanged and own.shape == original.shape:
                    own.data.copy_(original.detach())

    def tensor(self, name: str) -> torch.Tensor:
        key = self.names[name]
        if not isinstance(self.holder, nn.Module):
            return self.holder[key]
        path, _, attribute = key.rpartition(".")
        return getattr(self.holder.get_submodule(path), attribute)


def awaits_first_update(average: Any) -> bool:
    """Return whether this is an `AveragedModel` that has had no update, and so still holds the starting weights.

    Its first update will overwrite them. Until then it has to follow the model, or exchanges would mix these weights
    into the averages of members that have begun theirs.
    """
    return isinstance(average, AveragedModel) and not average.n_averaged


def has_average(description: Iterable[str]) -> bool:
    return any(PREFIX in line for line in description)


def find_average(model: nn.Module) -> Any:
    """Return the process's only library average with the shapes of this model, or None."""
    everything = [tensor.shape for tensor in model.parameters()]
    trained = [tensor.shape for tensor in model.parameters() if tensor.requires_grad]

    def fits(average: Any) -> bool:
        holder = getattr(average, attribute) if (attribute := _attribute_of(average)) else average
        tensors = list(holder.parameters()) if hasattr(holder, "_modules") else holder
        is_list = isinstance(tensors, list) and all(torch.is_tensor(each) and not each.is_meta for each in tensors)
        return is_list and [tensor.shape for tensor in tensors] in (everything, trained)

    classes = classes_named(LIBRARY_AVERAGES)
    if not any(map(fits, instances(*classes))):
        return None
    gc.collect()  # it may be left over from an earlier model
    found = list(filter(fits, instances(*classes)))
    return found[0] if len(found) == 1 else None


def _attribute_of(average: Any) -> str:
    attributes = (LIBRARY_AVERAGES.get(cls.__name__, "") for cls in type(average).__mro__)
    return next((name for name in attributes if name and hasattr(average, name)), "")


def _items(average: Any) -> list[tuple[Any, torch.Tensor]]:
    if average is None:
        return []
    if isinstance(average, nn.Module):
        return [*average.named_parameters(), *average.named_buffers()]
    if isinstance(average, Mapping | list | tuple):
        items = list(average.items() if isinstance(average, Mapping) else enumerate(average))
        if all(torch.is_tensor(tensor) for _, tensor in items):
            return items
    raise SpecError(
        f"average= got a {type(average).__name__}: expected a copy of the model, or a dict or list of tensors. If this "
        "object holds one, pass that attribute"
    )
