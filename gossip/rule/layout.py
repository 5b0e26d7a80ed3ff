"""What a rule is told about the model: one vector in blocks, of which an optimizer trains most values."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.codec.projections import Tensor
from gossip.kernels.blocks import BLOCK

Floats = NDArray[np.float32]
Blocks = NDArray[np.int32]


class Layout:
    """blocks: of 256 values each. exchanged: how many of them are not frozen. is_adam: Adam or AdamW trains them."""

    def __init__(
        self,
        blocks: int,
        untrained: Sequence[slice] = (),
        *,
        tensors: Sequence[Tensor] = (),
        exchanged: int | None = None,
        is_adam: bool = False,
    ) -> None:
        """untrained: where the flat vector has frozen parameters, running statistics or other buffers.

        tensors: all that are not frozen, in its order.
        """
        self.tensors = tensors
        self.blocks, self.exchanged, self.is_adam = blocks, exchanged or blocks, is_adam
        self.direction_bytes = sum(each.offer_bytes(1) for each in tensors)  # of one direction for each of them
        # Only a block at the edge of a span needs a mask of its own.
        masks = [np.ones(BLOCK, np.bool_), np.zeros(BLOCK, np.bool_)]
        self._mask_index = np.zeros(blocks, np.int32)
        for span in (each for each in untrained if each.start < each.stop):
            first, last = span.start // BLOCK, (span.stop - 1) // BLOCK
            self._mask_index[first + 1 : last] = 1
            for block in (first, last):
                mask = masks[self._mask_index[block]].copy()
                mask[max(0, span.start - block * BLOCK) : span.stop - block * BLOCK] = False
                self._mask_index[block] = len(masks)
                masks.append(mask)
        self._masks = np.array(masks)
        self.is_all_trained = len(masks) == 2

    def trained(self, blocks: Blocks | slice, columns: slice = slice(None)) -> NDArray[np.bool_]:
        """bool[blocks, columns]: whether the optimizer trains each of these values."""
        return self._masks[:, columns][self._mask_index[blocks]]
