"""What a swarm knows of a user's model, whatever library trains it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from gossip.codec.projections import Tensor
from gossip.kernels.blocks import BLOCK
from gossip.loop import limits
from gossip.loop.frozen_part import FrozenPart
from gossip.loop.mirror import FlatTensors
from gossip.mixing.device_model import DeviceModel
from gossip.transfer.files import ModelForm

EXTERNAL_PREFIX = "the optimizer's own tensor "  # begins the name of a trained tensor that the user's model lacks


def without_external_tensors(names: Sequence[str]) -> tuple[str, ...]:
    """A model's description as versions up to 0.5.0 have it. Their swarms do not exchange tensors outside the model."""
    return tuple(name for name in names if EXTERNAL_PREFIX not in name)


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
    with_layout: Callable[[tuple[str, ...], int], UserModel | None] = lambda names, unfrozen: None
    first_invalid: Callable[[], str] = str  # reads all tensors, and names one that is not finite; "" if all are
    buffers_start: int | None = None  # where `tensors` has its buffers, in a block of their own; None without any
    is_bfloat16: bool = False  # all of `tensors`
    device: DeviceModel | None = None  # of a streamed model: exchanges work on that, and not on a copy
    differences: bool | None = None  # whether it is transferred as differences; None leaves that to its size

    @property
    def is_streamed(self) -> bool:
        return self.device is not None

    @property
    def sends_differences(self) -> bool:
        """Whether it is transferred as its difference from the starting weights, and not in 8 bits."""
        if self.is_streamed:
            return True
        return self.tensors.size > limits.SMALL_MAX if self.differences is None else self.differences

    @property
    def form(self) -> ModelForm:
        trained = self.tensors.size if self.buffers_start is None else self.buffers_start
        return ModelForm(-(-self.tensors.size // BLOCK), -(-trained // BLOCK), self.is_bfloat16)
