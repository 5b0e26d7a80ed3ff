"""What a swarm knows of a user's model, whatever library trains it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from gossip.codec.projections import Tensor
from gossip.loop.frozen_part import FrozenPart
from gossip.loop.mirror import FlatTensors


@dataclass(frozen=True, slots=True, kw_only=True)
class UserModel:
    """What members exchange."""

    names: tuple[str, ...]  # of its tensors, with shapes, such as "conv.weight 32x3x3x3"; the same for all members
    tensors: FlatTensors  # the trained parameters first, then buffers
    shapes: Sequence[Tensor] = ()  # of these tensors, for low-rank averaging
    momentum: FlatTensors | None = None  # of the trained parameters, if it may be averaged
    momentum_coefficient: float = 0.0
    second_moments: FlatTensors | None = None  # Adam's; they keep the lower bound of mixing/second_moments.py
    running_variances: Sequence[tuple[slice, slice]] = ()  # where each batch normalisation has its means and variances
    shared_buffers: Sequence[slice] = ()  # where `tensors` has other values that no optimizer trains
    loss: Callable[[], float] | None = None  # of the model as it is now, on held-out samples
    frozen: FrozenPart = field(default_factory=FrozenPart)
    # This model for a swarm with these names and this mask of `frozen`; None if it differs in more than what is frozen.
    remade: Callable[[tuple[str, ...], int], UserModel | None] = lambda names, unfrozen: None
    device: Any = None  # a `DeviceModel` of streaming/device.py, unless the model is small
    is_streamed: bool = False  # exchanges work on that too, and not on a copy
