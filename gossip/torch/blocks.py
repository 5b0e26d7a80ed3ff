"""Gathers and scatters blocks of the vector that some tensors make up, on their device."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gossip.codec.interface import Blocks
from gossip.kernels.blocks import BLOCK

DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}  # of a float32's mantissa


def upload(array: NDArray[Any], device: torch.device) -> torch.Tensor:
    return torch.from_numpy(array).to(device)


class TensorBlocks:
    """Values that belong to no tensor read as 0, and are not written. `blocks` are int32[n], ascending, n > 0."""

    def __init__(self, tensors: Sequence[torch.Tensor | None], starts: Sequence[int], device: torch.device) -> None:
        """starts: of each tensor in the vector. device: of the rows that are read and written."""
        self.tensors, self._starts, self._device = tensors, np.array(starts[: len(tensors)], np.int64), device

    def read(self, blocks: Blocks) -> torch.Tensor:
        """float32[n, BLOCK]."""
        rows = torch.zeros(blocks.size, BLOCK, dtype=torch.float32, device=self._device)
        for own, index, part in self._parts(blocks, rows):
            if part.dim() == 2 and (own.dtype, own.device) == (rows.dtype, rows.device):
                torch.index_select(own, 0, index, out=part)
            else:
                part.copy_(own.index_select(0, index) if part.dim() == 2 else own.take(index))
        return rows

    def write(self, blocks: Blocks, rows: torch.Tensor, draw: torch.Generator | None = None) -> None:
        """rows: float32[n, BLOCK]. draw: rounds to types of two bytes stochastically, so that small updates add up."""
        for own, index, part in self._parts(blocks, rows):
            values = part if draw is None or own.dtype not in DROPPED_BITS else _rounded(part, own.dtype, draw)
            if part.dim() == 2:
                own.index_copy_(0, index, values.to(own))
            else:
                own.put_(index, values.to(own))

    def _parts(self, blocks: Blocks, rows: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]:
        """A tensor, indices into it, and their part of `rows`: whole blocks if that has two axes, else values."""
        firsts = blocks.astype(np.int64) * BLOCK
        low, high = np.searchsorted(self._starts, [firsts[0], firsts[-1] + BLOCK - 1], "right")
        for number in range(max(0, low - 1), high):
            if (tensor := self.tensors[number]) is None:
                continue
            own, at = tensor.data, firsts - self._starts[number]  # autograd must not see these writes
            size = own.numel()
            begin, whole, rest, end = np.searchsorted(at, [1 - BLOCK, 0, size - BLOCK + 1, size]).tolist()
            if whole < rest and own.is_contiguous():
                inner = own.view(-1)[at[whole] : at[rest - 1] + BLOCK].view(-1, BLOCK)
                yield inner, upload((at[whole:rest] - at[whole]) // BLOCK, own.device), rows[whole:rest]
            elif whole < rest:
                index = upload(at[whole:rest, None], own.device) + torch.arange(BLOCK, device=own.device)
                yield own, index.view(-1), rows[whole:rest].view(-1)
            for row in (*range(begin, whole), *range(max(whole, rest), end)):  # at most one at each end of the tensor
                first, last = max(0, int(at[row])), min(size, int(at[row]) + BLOCK)
                yield own, torch.arange(first, last, device=own.device), rows[row, first - at[row] : last - at[row]]


def _rounded(values: torch.Tensor, dtype: torch.dtype, draw: torch.Generator) -> torch.Tensor:
    unit = 1 << DROPPED_BITS[dtype]
    noise = torch.randint(unit, values.shape, generator=draw, dtype=torch.int32, device=values.device)
    return noise.add_(values.view(torch.int32)).bitwise_and_(-unit).view(torch.float32)
