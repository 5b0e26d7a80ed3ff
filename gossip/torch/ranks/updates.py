"""Sends the blocks that gossip has changed on a member's first rank to its other ranks.

The new values travel, and not the changes, because rounding to 16 bits is random. Many tensors share one broadcast.
"""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any, NamedTuple

import lz4.block
import numpy as np
import torch
from torch import distributed

from gossip.codec.interface import Blocks, Mask
from gossip.kernels.blocks import BLOCK
from gossip.loop.model.user_model import UserModel
from gossip.swarm.mixing.parts import locate_blocks, overlaps
from gossip.torch.values.device import OnDevice, TorchModel, group_by_device, updating_copies
from gossip.torch.values.tensors import Tensors

BROADCAST_BLOCKS = 1 << 14  # at most, in one broadcast: 16 MB in float32

Changes = list[bytes] | None  # a compressed bitmap of blocks for each of a model's vectors; None if all have changed


class _Vector(NamedTuple):
    """The model's values, or a kind of optimizer state."""

    layout: Tensors
    lookup: Callable[[int], torch.Tensor | None]
    changed: Mask


def track_changes(model: UserModel) -> None:
    """Begin to record which blocks of the first rank's model change."""
    for tensors in _all_tensors(model):
        tensors.track_changes()
    if isinstance(model.device, TorchModel):
        model.device.changed_squares = np.zeros(model.device.blocks, np.bool_)


def take_changes(model: UserModel) -> Changes:
    """Return the changes since the last call, or since `track_changes`."""
    vectors = _vectors(model)
    # Exchanges change running variances beyond their own blocks, and ranks update their statistics separately.
    vectors[0].changed[model.storage_format.trained_blocks :] = True
    bitmaps = [lz4.block.compress(np.packbits(vector.changed)) for vector in vectors]
    for vector in vectors:
        vector.changed[:] = False
    return bitmaps


def broadcast_changes(model: UserModel, changes: Changes, group: Any, device: torch.device | None) -> None:
    """Give all ranks the first rank's values in the changed blocks. `device` is needed for NCCL."""
    source_rank = distributed.get_global_rank(group, 0)
    is_first = distributed.get_rank(group) == 0
    for tensors in [model.device] if model.device else _all_tensors(model):
        tensors.check()
    for number, (layout, lookup, mask) in enumerate(_vectors(model)):
        is_changed = np.ones_like(mask)
        if changes is not None:
            bitmap = np.frombuffer(lz4.block.decompress(changes[number]), np.uint8)
            is_changed = np.unpackbits(bitmap, count=mask.size).view(np.bool_)
        starts = np.array(layout.starts, np.int64)
        ends = starts + [tensor.numel() for tensor in layout.all()]
        blocks = np.flatnonzero(is_changed).astype(np.int32)
        if not blocks.size:
            continue
        # A copied model's second moments may be quantized, so a change to some of them affects their whole tensor.
        whole = [index for index, *_ in overlaps(blocks, starts, ends)] if layout is model.second_moments else []
        for index in whole:
            is_changed[starts[index] // BLOCK : -(-ends[index] // BLOCK)] = True
        for parts in _batches(np.flatnonzero(is_changed).astype(np.int32), starts, ends, lookup):
            sizes = [part.span_in_blocks.stop - part.span_in_blocks.start for _, part in parts]
            flat = parts[0][0].new_empty(sum(sizes))
            for (tensor, part), values in zip(parts, flat.split(sizes), strict=True) if is_first else ():
                part.read(tensor, values)
            broadcast_tensor(flat, source_rank, group, device)
            for (tensor, part), values in () if is_first else zip(parts, flat.split(sizes), strict=True):
                # Each rank updates its optimizer's weight copies, such as master weights, itself. The copies cannot be
                # broadcast: they may be sharded, or offloaded to memory that NCCL cannot send from.
                with nullcontext() if number else updating_copies(layout, part):
                    part.write(tensor, values)
        for index in whole:
            layout.on_change(index)


def broadcast_tensor(tensor: torch.Tensor, source_rank: int, group: Any, device: torch.device | None) -> None:
    """Broadcast in place. NCCL cannot send a CPU tensor, such as a paged moment, so that goes through `device`."""
    staged = tensor.to(device) if device is not None and tensor.device.type == "cpu" else tensor
    distributed.broadcast(staged, source_rank, group=group)
    if staged is not tensor:
        tensor.copy_(staged)


def _all_tensors(model: UserModel) -> list[Tensors]:
    return [
        tensors for tensors in (model.tensors, model.momentum, model.second_moments) if isinstance(tensors, Tensors)
    ]


def _vectors(model: UserModel) -> list[_Vector]:
    """Return the model's values, and then the state that is averaged with them."""

    def vector(tensors: Tensors, lookup: Callable[[int], torch.Tensor | None], changed: Mask | None) -> _Vector:
        return _Vector(tensors, lookup, np.zeros(-(-tensors.size // BLOCK), np.bool_) if changed is None else changed)

    vectors = [vector(tensors, tensors.all().__getitem__, tensors.changed_blocks) for tensors in _all_tensors(model)]
    if isinstance(model.device, TorchModel) and model.device.has_second_moments:
        vectors.append(vector(vectors[0].layout, model.device.squares, model.device.changed_squares))
    return vectors


def _batches(
    blocks: Blocks, starts: Any, ends: Any, lookup: Callable[[int], torch.Tensor | None]
) -> Iterator[OnDevice]:
    """Yield the parts of each broadcast. They have the same device and dtype."""
    for first in range(0, blocks.size, BROADCAST_BLOCKS):
        parts = locate_blocks(blocks[first : first + BROADCAST_BLOCKS], starts, ends)
        located = [(tensor.data, part) for part in parts if (tensor := lookup(part.tensor)) is not None]
        for _, on_device in group_by_device(located):
            for dtype in dict.fromkeys(tensor.dtype for tensor, _ in on_device):
                yield [(tensor, part) for tensor, part in on_device if tensor.dtype == dtype]
