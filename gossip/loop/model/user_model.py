"""Describes a user's model to the swarm, independently of the library that trains it."""

import hashlib
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from gossip.codec.projections import Tensor
from gossip.kernels.blocks import BLOCK
from gossip.loop.model import limits
from gossip.loop.model.frozen_part import FrozenPart
from gossip.loop.model.mirror import FlatTensors
from gossip.swarm.mixing.device_model import DeviceModel
from gossip.swarm.transfer.files import ModelStorageFormat

EXTERNAL_PREFIX = "the optimizer's own tensor "  # name prefix of a trained tensor that is not part of the model
# The size limit of a model's description. It is part of the run's settings, which must fit into one 64 KiB message.
NAMES_BYTES_MAX = 30_000


def describe_tensors(shapes: Iterable[tuple[str, Sequence[int]]]) -> tuple[str, ...]:
    """Return a line for each name and shape. Beyond NAMES_BYTES_MAX, count similar layers, and hash their order."""
    names = tuple(f"{name} {'x'.join(map(str, shape)) or '1'}" for name, shape in shapes)
    if sum(map(len, names)) <= NAMES_BYTES_MAX:
        return names
    parts = (name.rpartition(" ") for name in names)
    pattern_counts = Counter(f"{re.sub(r'[0-9]+', '#', path)} {shape}" for path, _, shape in parts)
    order = hashlib.sha256("\n".join(names).encode()).hexdigest()[:16]
    return (*(f"{count} of {name}" for name, count in pattern_counts.items()), f"tensors in the order {order}")


def without_external_tensors(names: Sequence[str]) -> tuple[str, ...]:
    """Drop tensors outside the model from a description. Stored runs of versions up to 0.5.0 lack them."""
    return tuple(name for name in names if EXTERNAL_PREFIX not in name)


@dataclass(frozen=True, slots=True, kw_only=True)
class UserModel:
    """The tensors of a user's model that members exchange, and the callbacks that the node needs."""

    names: tuple[str, ...]  # the model's description: lines such as "conv.weight 32x3x3x3", equal on all members
    tensors: FlatTensors  # the trained parameters first, then buffers
    shapes: Sequence[Tensor] = ()  # position and shape of each tensor, for low-rank averaging
    momentum: FlatTensors | None = None  # the optimizer's momentum, if it may be averaged
    has_momentum: bool = False  # true also for a streamed model, whose `momentum` is None
    second_moments: FlatTensors | None = None  # Adam's second moments, bounded below as in mixing/second_moments.py
    # The positions of each BatchNorm layer's running means and running variances in the flat vector.
    running_variances: Sequence[tuple[slice, slice]] = ()
    shared_buffers: Sequence[slice] = ()  # the positions of the other averaged buffers in the flat vector
    loss: Callable[[], float] | None = None  # evaluates the current model on held-out samples
    frozen: FrozenPart = field(default_factory=FrozenPart)
    # Rebuilds this model for a swarm's description and mask of unfrozen tensors. Returns None if the models differ in
    # more than which tensors are frozen.
    with_layout: Callable[[tuple[str, ...], int], UserModel | None] = lambda names, unfrozen: None
    # Returns the name of the first tensor that holds NaN or infinity, or "" if there is none.
    first_non_finite_tensor: Callable[[], str] = lambda: ""
    buffers_start: int | None = None  # offset of the buffers, which start a new block; None if there are none
    is_bfloat16: bool = False  # whether all tensors are bfloat16
    device: DeviceModel | None = None  # set for a streamed model, whose tensors exchanges access directly
    differences: bool | None = None  # overrides `sends_differences`; with None, the model's size decides

    @property
    def is_streamed(self) -> bool:
        return self.device is not None

    @property
    def sends_differences(self) -> bool:
        """Whether a download holds the difference from the starting weights, instead of the weights in 8 bits."""
        if self.is_streamed:
            return True
        return self.tensors.size > limits.SMALL_MAX if self.differences is None else self.differences

    @property
    def storage_format(self) -> ModelStorageFormat:
        """The model's total number of blocks, its number of trained blocks, and whether it is stored in bfloat16."""
        trained = self.tensors.size if self.buffers_start is None else self.buffers_start
        return ModelStorageFormat(-(-self.tensors.size // BLOCK), -(-trained // BLOCK), self.is_bfloat16)
