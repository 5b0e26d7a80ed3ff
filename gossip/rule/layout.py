"""Describes a model's flat parameter vector: its blocks of 256 values, its tensors, and which values are trained."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.codec.projections import Tensor
from gossip.kernels.blocks import BLOCK

Floats = NDArray[np.float32]
Blocks = NDArray[np.int32]


class Layout:
    """The structure of a model's flat parameter vector.

    Args:
        blocks: The number of blocks, of 256 values each.
        untrained: The spans that hold frozen parameters, running statistics or other buffers.
        tensors: The tensors that are not frozen, in the order of the vector.
        exchanged: The number of blocks that are not frozen; all by default.
        is_adam: Whether the optimizer is Adam or AdamW.
    """

    def __init__(
        self,
        blocks: int,
        untrained: Sequence[slice] = (),
        *,
        tensors: Sequence[Tensor] = (),
        exchanged: int | None = None,
        is_adam: bool = False,
    ) -> None:
        self.tensors = tensors
        self.blocks = blocks
        self.exchanged = exchanged or blocks
        self.is_adam = is_adam
        # Bytes that low-rank averaging (low_rank.py) sends if every tensor is projected on one direction.
        self.direction_bytes = sum(tensor.offer_bytes(1) for tensor in tensors)
        # Blocks share mask 0 (all trained) or mask 1 (all untrained). Only a block at a span's edge needs its own mask.
        masks = [np.ones(BLOCK, np.bool_), np.zeros(BLOCK, np.bool_)]
        self._mask_index = np.zeros(blocks, np.int32)
        for span in untrained:
            if span.start >= span.stop:
                continue
            first = span.start // BLOCK
            last = (span.stop - 1) // BLOCK
            self._mask_index[first + 1 : last] = 1
            for block in (first, last):
                mask = masks[self._mask_index[block]].copy()
                mask[max(0, span.start - block * BLOCK) : span.stop - block * BLOCK] = False
                self._mask_index[block] = len(masks)
                masks.append(mask)
        self._masks = np.array(masks)
        self.is_all_trained = len(masks) == 2

    def trained(self, blocks: Blocks | slice, columns: slice = slice(None)) -> NDArray[np.bool_]:
        """Return a mask, bool[blocks, columns], of the values that the optimizer trains."""
        return self._masks[:, columns][self._mask_index[blocks]]

    def clear_untrained(self, blocks: Blocks, values: Floats) -> None:
        """Set `values`, float32[n, BLOCK], to 0 where the optimizer does not train these blocks."""
        if not self.is_all_trained:
            rows = self._mask_index[blocks].nonzero()[0]
            values[rows] *= self.trained(blocks[rows])
