"""Reaches a streamed model's blocks with kernels, where its tensors are contiguous float32 in CPU memory.

That takes half the time of PyTorch's many small calls, which the loop would wait for.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from gossip.codec.interface import Blocks, Vector
from gossip.kernels import copies
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.device_model import SIGNS, Quantity
from gossip.swarm.mixing.parts import overlaps

_ONES = np.ones(BLOCK, np.float32)


class Span(NamedTuple):
    """A tensor that has values in some of the requested blocks."""

    tensor: int  # its index
    array: Vector  # its memory, flat
    start: int  # its position in the model
    rows: slice  # which of the requested blocks


def find_spans(
    blocks: Blocks, starts: NDArray[np.int64], ends: NDArray[np.int64], lookup: Callable[[int], torch.Tensor | None]
) -> list[Span] | None:
    """Return a span for each tensor with these blocks, or None if one of them does not suit the kernels."""
    spans = []
    for index, low, _, _, high in overlaps(blocks, starts, ends):
        if (tensor := lookup(index)) is None or type(tensor := tensor.data) is not torch.Tensor:
            return None
        if not (tensor.is_cpu and tensor.dtype == torch.float32 and tensor.is_contiguous()):
            return None
        spans.append(Span(index, tensor.numpy().reshape(-1), int(starts[index]), slice(low, high)))
    return spans


def read(spans: list[Span], blocks: Blocks, quantity: Quantity, out: Vector, scratch: Callable[[], Vector]) -> None:
    """Write a quantity of trained blocks to `out`. `scratch` returns memory for all their values."""
    values = out if quantity is Quantity.VALUES else scratch().reshape(-1, BLOCK)
    values[-1] = 0.0  # the last trained block may be padded
    for span in spans:
        copies.read_tensor(span.array, span.start, blocks[span.rows], values[span.rows])
    if quantity is not Quantity.VALUES:
        copies.sketch_blocks(values, SIGNS.ravel() if quantity is Quantity.SKETCH else _ONES, out)
