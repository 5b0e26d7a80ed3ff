"""The update that one exchange makes to a model."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Vector
from gossip.codec.lattice import displacement as displacement  # its place in version 0.4.0
from gossip.kernels.blocks import BLOCK


class Update(NamedTuple):
    """What an exchange with `peer` adds to blocks, int32[n]: levels, [n, BLOCK], times by, float32[n]."""

    peer: bytes
    blocks: NDArray[np.int32]
    levels: NDArray[Any]  # int8 or float32, as the codec has them
    by: NDArray[np.float32]
    length: float  # root mean square over the coordinates, before any of it was dropped

    @property
    def change(self) -> NDArray[np.float32]:
        """float32[n, BLOCK]."""
        return self.levels * self.by[:, None]

    def without(self, blocks: NDArray[np.int64]) -> Update:
        """The same update in all other blocks."""
        is_kept = ~np.isin(self.blocks, blocks)
        remainder = self._replace(blocks=self.blocks[is_kept], levels=self.levels[is_kept], by=self.by[is_kept])
        if is_kept.all():
            return remainder
        return remainder._replace(length=float(np.sqrt(np.mean(np.square(remainder.change)))) if is_kept.any() else 0.0)

    def add_to(self, *vectors: Vector) -> None:
        for vector in vectors:
            vector.reshape(-1, BLOCK)[self.blocks] += self.change

    def take_from(self, *vectors: Vector) -> None:
        for vector in vectors:
            vector.reshape(-1, BLOCK)[self.blocks] -= self.change
