"""Maps blocks of a flattened model to positions in its tensors, whatever library holds these."""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Blocks
from gossip.kernels.blocks import BLOCK

PART_BLOCKS_MAX = 1024  # the maximum number of blocks in a `Part`: 1 MB, which fits into a CPU core's cache


class Part(NamedTuple):
    """Whole blocks within one tensor, or the piece of a block that lies in it.

    `first` and `end` are row-major indices in the tensor, whatever its memory format.
    """

    tensor: int  # the tensor's index
    first: int
    end: int
    span_in_blocks: slice  # the values' position within the requested blocks, flattened
    # The indices of the selected blocks, counted from `first`. None selects all values from `first` to `end`.
    rows: NDArray[np.int64] | None = None

    @property
    def width(self) -> int:
        """The number of values that the part has of each block."""
        return min(BLOCK, self.end - self.first)

    @property
    def starts(self) -> NDArray[np.int64]:
        """Where each block's values begin in the tensor."""
        return np.arange(self.first, self.end, BLOCK) if self.rows is None else self.first + BLOCK * self.rows


def locate_blocks(blocks: Blocks, starts: NDArray[np.int64], ends: NDArray[np.int64]) -> Iterator[Part]:
    """Yield the parts of the tensors that hold these blocks, in order.

    Args:
        blocks: int32[n], ascending, with n > 0.
        starts: Where each tensor begins in the vector.
        ends: Where each tensor ends in the vector.
    """
    for index, low, full_start, full_end, high in overlaps(blocks, starts, ends):
        start, end = int(starts[index]), int(ends[index])
        # The first and the last block may lie only partly in this tensor, so such a block becomes a part of its own.
        edges = sorted({low, *range(full_start, full_end, PART_BLOCKS_MAX), max(full_start, full_end), high})
        for row, row_end in itertools.pairwise(edges):
            first_block = int(blocks[row])
            offset = first_block * BLOCK
            stop = (int(blocks[row_end - 1]) + 1) * BLOCK
            first = max(start, offset)
            last = min(end, stop)
            span_in_blocks = slice(row * BLOCK + first - offset, row_end * BLOCK + last - stop)
            is_consecutive = stop - offset == (row_end - row) * BLOCK
            rows = None if is_consecutive else np.subtract(blocks[row:row_end], first_block, dtype=np.int64)
            yield Part(index, first - start, last - start, span_in_blocks, rows)


def overlaps(blocks: Blocks, starts: NDArray[np.int64], ends: NDArray[np.int64]) -> list[list[int]]:
    """Return [tensor, low, full start, full end, high] for each tensor that has values in these blocks.

    blocks[low:high] overlap the tensor, and blocks[full start:full end] lie fully inside it.
    """
    first, end = ends.searchsorted(int(blocks[0]) * BLOCK, "right"), starts.searchsorted((int(blocks[-1]) + 1) * BLOCK)
    starts, ends = starts[first:end], ends[first:end]
    bounds = np.array([starts, starts + BLOCK - 1, ends, ends + BLOCK - 1]) // BLOCK
    table = np.vstack([np.arange(first, first + starts.size), blocks.searchsorted(bounds.astype(np.int32))])
    rows: list[list[int]] = table[:, (table[1] < table[4]) & (starts < ends)].T.tolist()
    return rows
