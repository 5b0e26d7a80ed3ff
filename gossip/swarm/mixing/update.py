"""The update that one exchange makes to a model."""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Vector
from gossip.kernels.blocks import BLOCK


class Update(NamedTuple):
    """The change that an exchange with `peer` makes to n blocks, as quantised levels and a scale per block."""

    peer: bytes
    blocks: NDArray[np.int32]
    levels: NDArray[Any]  # [n, BLOCK], int8 or float32 depending on the codec
    scales: NDArray[np.float32]  # [n], the value of one level in each block
    norm: float  # root mean square of the update as received, before any part of it was rejected

    @property
    def change(self) -> NDArray[np.float32]:
        """The dequantised update, float32[n, BLOCK]."""
        change = self.levels.astype(np.float32)  # a product of mixed types would take twice as long
        change *= self.scales[:, None]
        return change

    def without(self, is_dropped: NDArray[np.bool_]) -> Update:
        """Return the update without the blocks that `is_dropped`, bool[n], marks. `norm` stays as it is."""
        if not is_dropped.any():
            return self
        is_kept = ~is_dropped
        return self._replace(blocks=self.blocks[is_kept], levels=self.levels[is_kept], scales=self.scales[is_kept])

    def add_to(self, *vectors: Vector) -> None:
        for vector in vectors:
            vector.reshape(-1, BLOCK)[self.blocks] += self.change

    def subtract_from(self, *vectors: Vector) -> None:
        for vector in vectors:
            vector.reshape(-1, BLOCK)[self.blocks] -= self.change
