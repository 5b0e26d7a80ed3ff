"""Finds a moving average that is not exchanged: a plain copy of the model, or one that was made after `join`."""

from functools import partial

import torch
from torch import nn
from torch.optim import Optimizer

from gossip.torch.instances import direct_instances, instances
from gossip.torch.values.blocks import strided_sample
from gossip.torch.values.buffers import Lookup
from gossip.torch.values.moving_average import PREFIX, MovingAverage, find_average


class OtherAverage:
    """The only average or copy of the model that no optimizer trains, if there is one. Create it after a step."""

    def __init__(self, model: nn.Module) -> None:
        holder = find_average(model)
        if holder is None and len(copies := _untrained_copies(model)) == 1:
            holder = copies[0]
        self._average = MovingAverage(holder, model, is_optional=True)
        self._samples = self._sample()

    def changed_tensors(self) -> dict[str, Lookup]:
        """Return its tensors if they have changed, which those of a teacher or a reference model do not."""
        if all(map(torch.equal, self._samples, self._sample(), strict=True)):
            return {}
        average = self._average
        lookups: dict[str, Lookup] = {name: partial(average.tensor, name) for name in average.names}
        if isinstance(holder := average.holder, nn.Module):
            lookups |= {PREFIX + name: partial(holder.get_buffer, name) for name, _ in holder.named_buffers()}
        return lookups

    def _sample(self) -> list[torch.Tensor]:
        return [strided_sample(self._average.tensor(name), 16).cpu() for name in self._average.names]


def _untrained_copies(model: nn.Module) -> list[nn.Module]:
    shapes = [tensor.shape for tensor in model.parameters()]
    copies = [
        other
        for other in direct_instances({type(model)})
        if other is not model
        and hasattr(other, "_modules")
        and not other._load_state_dict_post_hooks  # as a member of a swarm has
        and shapes == [None if tensor.is_meta else tensor.shape for tensor in other.parameters()]
    ]
    if not copies:
        return []  # the search for optimizers would stall the loop for longer still
    # Never read their `.grad`: that can crash PyTorch while another thread resets it.
    groups = [group for optimizer in instances(Optimizer) for group in getattr(optimizer, "param_groups", ())]
    optimized = {id(tensor) for group in groups for tensor in group["params"]}
    return [other for other in copies if optimized.isdisjoint(map(id, other.parameters()))]
