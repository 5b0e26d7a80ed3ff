"""Protects frozen parameters from being changed when nodes average their models.

A block that is entirely frozen is never sent. A block may also hold the end of a frozen layer and the start of a
trainable layer. Such a block is exchanged, and its frozen values are restored afterwards, whatever the peer has sent.
"""

import contextlib
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from gossip.kernels.blocks import BLOCK


class Frozen:
    """The frozen parameters of a flat vector. `blocks`, bool[n_blocks], marks the blocks that are entirely frozen."""

    def __init__(self, segments: NDArray[np.void], dim: int) -> None:
        """Treat as frozen all of the first `dim` values that are outside `segments` (see kernels.optimizer.SEGMENT)."""
        is_trainable = np.zeros(-(-dim // BLOCK) * BLOCK, np.bool_)
        for segment in segments:
            is_trainable[segment["start"] : segment["end"]] = True
        self.blocks = np.asarray(~is_trainable.reshape(-1, BLOCK).any(axis=1))
        # Number of values in the blocks that may be exchanged.
        self.exchanged = int(np.count_nonzero(~self.blocks)) * BLOCK
        frozen_indices = np.flatnonzero(~is_trainable[:dim])
        self._frozen_in_exchanged_blocks = frozen_indices[~self.blocks[frozen_indices // BLOCK]]
        # `spans` lists the contiguous ranges of frozen values.
        edges = np.flatnonzero(np.diff(is_trainable[:dim], prepend=True, append=True))
        self.spans = [slice(int(start), int(end)) for start, end in edges.reshape(-1, 2)]

    @property
    def any(self) -> bool:
        """Whether any parameter is frozen."""
        return bool(self.spans)

    def preserving_values(self, *vectors: NDArray[np.float32]) -> contextlib.AbstractContextManager[None]:
        """On leaving the context, restore the frozen values in blocks that are exchanged."""
        return self._restore_on_exit(vectors) if self._frozen_in_exchanged_blocks.size else contextlib.nullcontext()

    @contextlib.contextmanager
    def _restore_on_exit(self, vectors: tuple[NDArray[np.float32], ...]) -> Iterator[None]:
        saved_values = [vector[self._frozen_in_exchanged_blocks] for vector in vectors]
        yield
        for vector, values in zip(vectors, saved_values, strict=True):
            vector[self._frozen_in_exchanged_blocks] = values

    def copy(self, source: NDArray[np.float32], *vectors: NDArray[np.float32]) -> None:
        """Copy all frozen values from `source`, float32[>= dim], to the vectors."""
        for vector in vectors:
            for span in self.spans:
                vector[span] = source[span]
