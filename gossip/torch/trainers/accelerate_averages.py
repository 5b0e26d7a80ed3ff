"""Finds the moving averages of a loop with Accelerate, and keeps their memory as long as on one machine."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from gossip.torch.values.moving_average import awaits_first_update

# Only its name tells a hand-made average from a frozen copy, such as a reference model.
AVERAGE_NAME = re.compile(r"(?<![a-z])(ema|avg|averaged?|swa|shadow)(?![a-z])|E(MA|ma)(?![a-z])")
COUNTERS = ("optimization_step", "n_averaged", "num_updates")  # of diffusers, PyTorch and torch_ema
PROBE_VALUES = 4096  # from which an update's weight is measured


class Average:
    """One average. A loop may replace its tensors, so they are looked up each time.

    Attributes:
        holder: The program's object.
        originals: The model's tensor for each of the average's trained ones, by position.
    """

    def __init__(self, holder: Any, models: Sequence[nn.Module]) -> None:
        self.holder = holder
        self._tensors = self._own_tensors()
        trained = {tensor for model in models for tensor in model.parameters() if tensor.requires_grad}
        trained |= {tensor for model in models for name, tensor in model.named_buffers() if ".running_" in f".{name}"}
        shapes = [tensor.shape for tensor in self._tensors]
        match = next((each for each in _layouts(models) if [tensor.shape for tensor in each] == shapes), [])
        self.originals = {
            position: original
            for position, original in enumerate(match)
            if original in trained and original.data_ptr() != self._tensors[position].data_ptr()
        }
        self._probe: tuple[Tensor, Tensor] | None = None

    def __getitem__(self, position: int) -> Tensor:
        return getattr(self.holder, "shadow_params", self._tensors)[position]

    def _own_tensors(self) -> list[Tensor]:
        holder = getattr(self.holder, "shadow_params", self.holder)
        if isinstance(holder, nn.Module):
            return _all(holder.module if isinstance(holder, AveragedModel) else holder)
        values = list(holder.values() if isinstance(holder, Mapping) else holder if isinstance(holder, list) else ())
        return values if all(map(torch.is_tensor, values)) else []

    def follow_until_begun(self) -> None:
        """Copy the model into an average that awaits its first update."""
        if awaits_first_update(self.holder):
            for position, original in self.originals.items():
                self[position].data.copy_(original.detach())

    def before_update(self) -> None:
        self._probe = self._sample()

    def repeat_update(self, times: int) -> None:
        """Repeat whatever update the loop has made since `before_update`. The model must not have changed."""
        if self._probe is None or times <= 0:
            return
        (before, model), after = self._probe, self._sample()[0]
        weight = float((after - before) @ (model - before) / (model - before).square().sum())
        if 0 < weight < 1:
            for position, original in self.originals.items():
                self[position].data.lerp_(original.detach().to(self[position]), 1 - (1 - weight) ** times)

    def _sample(self) -> tuple[Tensor, Tensor]:
        position, original = max(self.originals.items(), key=lambda item: (item[1].requires_grad, item[0]))
        own, model = (tensor.detach().flatten()[:PROBE_VALUES] for tensor in (self[position], original))
        return own.to(torch.float32, copy=True), model.to(own.device, torch.float32, copy=True)


class Averages(Mapping[str, Tensor]):
    """The tensors of all averages among a program's variables, for `join(average=...)`."""

    def __init__(self, variables: Sequence[tuple[str, Any]], models: Sequence[nn.Module]) -> None:
        self.all: list[Average] = []
        self._places: dict[str, tuple[Average, int]] = {}
        seen: set[int] = set()
        for average in (Average(value, models) for name, value in variables if _may_be_average(name, value)):
            addresses = {average[position].data_ptr() for position in average.originals}
            if addresses and seen.isdisjoint(addresses):
                seen |= addresses
                self._places |= {f"{len(self.all)}.{position}": (average, position) for position in average.originals}
                self.all.append(average)

    def __getitem__(self, key: str) -> Tensor:
        average, position = self._places[key]
        return average[position]

    def __iter__(self) -> Iterator[str]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)

    def counters(self) -> list[tuple[Any, str]]:
        """Return the objects and attributes that count updates, on which a decay may depend."""
        holders = [average.holder for average in self.all]
        return [(holder, name) for holder in holders for name in COUNTERS if getattr(holder, name, None) is not None]


def _may_be_average(name: str, value: Any) -> bool:
    if isinstance(value, AveragedModel) or isinstance(getattr(value, "__dict__", {}).get("shadow_params"), list):
        return True
    return isinstance(value, nn.Module | dict | list) and bool(AVERAGE_NAME.search(f"{name} {type(value).__name__}"))


def _all(module: nn.Module) -> list[Tensor]:
    return [*module.parameters(), *module.buffers()]


def _layouts(models: Sequence[nn.Module]) -> Iterator[list[Tensor]]:
    """Yield the lists of tensors of which an average may be a copy."""
    for module in (nn.ModuleList(models), *models, *(child for model in models for child in model.children())):
        yield _all(module)
        yield list(module.parameters())
        yield [tensor for tensor in module.parameters() if tensor.requires_grad]
        yield list(module.state_dict(keep_vars=True).values())
