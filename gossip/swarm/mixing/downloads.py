"""Gives out and takes in the fragments of a model download, and remembers which blocks arrived with rounding errors.

transfer/ decides which fragments to ask for, and whose to trust.
"""

import numpy as np
from numpy.typing import NDArray

from gossip.codec.fragment import Fragment, fragment_span, make_fragment
from gossip.codec.interface import Blocks, Coder, Mask, Vector
from gossip.kernels.blocks import BLOCK
from gossip.rule.outer_momentum import OuterMomentum
from gossip.swarm.mixing.store import ParameterStore


class Downloads:
    """Reads one node's model for newcomers, and overwrites it with downloaded values.

    Args:
        store: Holds the model.
        coder: Its quantisation ranges travel with the values.
        outer_momentum: Is reset for the blocks that are overwritten.
    """

    def __init__(self, store: ParameterStore, coder: Coder, outer_momentum: OuterMomentum) -> None:
        self._store = store
        self._coder = coder
        self._outer_momentum = outer_momentum
        self._error: Vector | None = None  # the squared rounding error of each block: see `load`

    def fragment(self, index: int) -> Fragment | None:
        """Return one message's part of a model download, or None if its values are not finite.

        The fragment holds parameters and momentum in 8 bits, and the codec's quantisation range for each block.

        Any thread may call it. The store must hold the whole model. Raises IndexError beyond the last fragment.
        """
        first, count = fragment_span(self._store.blocks, index)
        codes = self._coder.range_codes(slice(first, first + count))
        return make_fragment(self._store.x, self._store.momentum, first, codes)

    def load(
        self,
        blocks: Blocks,
        values: Vector,
        range_codes: NDArray[np.uint8],
        momentum: Vector | None = None,
        noise: Vector | None = None,
    ) -> None:
        """Overwrite consecutive blocks with values that were downloaded from a peer.

        Args:
            blocks: The block indices, int32[n].
            values: The downloaded parameters, float32[n, BLOCK].
            range_codes: The peer's encoded quantisation range for each block, uint8[n]; 0 if unknown.
            momentum: The peer's momentum, float32[n, BLOCK].
            noise: The rms rounding error of each block, float32[n]. Passing it marks the blocks as *coarse*. We do not
                offer a coarse block, and when a peer offers it, we adopt the peer's values instead of averaging. A
                block stops being coarse once training has moved it further than its rounding error, because adopting
                the peer's values would then discard more training than error.
        """
        self._store.load(blocks, values, momentum)
        self._outer_momentum.forget(blocks)
        self._coder.on_loaded(slice(int(blocks[0]), int(blocks[-1]) + 1), range_codes)
        if noise is not None:
            if self._error is None:
                self._error = np.zeros(self._store.blocks, np.float32)
            self._error[blocks] = BLOCK * np.square(noise)
            self._coder.allow(blocks, noise)

    def coarse_blocks(self) -> NDArray[np.int64]:
        """Return the blocks that were loaded with `noise`, and have not been mixed since."""
        return np.flatnonzero(() if self._error is None else self._error)

    def coarse_mask(self, blocks: Blocks, drift: Vector) -> Mask | None:
        """Mark the blocks that have drifted less than their download's rounding error; None if no block is coarse.

        It measures their squared drift into `drift`, which has a value for every block.
        """
        if self._error is None or not self._error[blocks].any():
            return None
        self._coder.measure(self._store.x, drift, blocks)
        return drift[blocks] < self._error[blocks]

    def drift_to_offer(self, blocks: Blocks | slice) -> Vector | float:
        """Return the squared drift from which these blocks may be offered. It is 0 for a block that is not coarse."""
        return 0.0 if self._error is None else self._error[blocks]

    def on_mixed(self, blocks: Blocks) -> None:
        """Note that these blocks were averaged, so that they are no longer coarse."""
        if self._error is not None:
            self._error[blocks] = 0.0
