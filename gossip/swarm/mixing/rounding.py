"""Rounds float32 to 16-bit types without bias, so that updates below their precision still accumulate on average.

Noise is added to the mantissa bits that the conversion drops, and then these bits are cleared. The noise is a random
permutation, read from a random offset. That is several times faster on a CPU than drawing each number, and leaves the
user's generators alone.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.parts import PART_BLOCKS_MAX

DROPPED_BITS = {"bfloat16": 16, "float16": 13}  # mantissa bits lost when converting from float32
NOISE_PERIOD = 1 << 16


class RoundingNoise:
    """The noise for one member's updates."""

    def __init__(self, seed: int) -> None:
        self._random = np.random.default_rng(seed)

    def new_sequence(self, dropped_bits: int) -> NDArray[np.int32]:
        """Return noise for one type. The caller keeps it where its values are, and takes each `next_span` from it."""
        period = self._random.permutation(NOISE_PERIOD).astype(np.int32) % (1 << dropped_bits)
        return np.resize(period, NOISE_PERIOD + PART_BLOCKS_MAX * BLOCK)

    def next_span(self, size: int) -> slice:
        """Return a random span of a sequence, for at most PART_BLOCKS_MAX blocks."""
        offset = int(self._random.integers(NOISE_PERIOD))
        return slice(offset, offset + size)


def round_bits(bits: Any, noise: Any, dropped_bits: int) -> Any:
    """Round float32 values that are viewed as int32. NumPy's and PyTorch's are changed in place."""
    bits += noise
    bits &= -(1 << dropped_bits)
    return bits
