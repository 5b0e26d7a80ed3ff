"""Encodes fragments: the parts of a model download, each of which fits into one message.

A fragment covers consecutive blocks. It holds their values and momentum in 8 bits, and the codec's quantisation range
for each block. A joining node may download each fragment from a different peer.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossip.codec.bits import take_quantised, take_range_codes
from gossip.codec.body import Encoded, Part, Reader, join, malformed
from gossip.kernels import absmax
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX

# A model is split into about 64 fragments, of 17 to 134 kB each. Fragments are kept small because the reply to a
# liveness probe has to queue behind them. With a fixed size of 134 kB, three nodes that download over one 256 kbit/s
# uplink are repeatedly declared dead before their first fragment arrives.
FRAGMENTS = 64
BLOCKS_MIN = 32  # the limits on the number of blocks per fragment
USUAL_BLOCKS_MAX = 256
# A fragment costs each side about a millisecond, however small it is. So a large model has this many larger ones, as
# far as their float32 values fit into a message. Each takes a second if the whole download takes a quarter of an hour.
LARGE_MODEL_FRAGMENTS = 1024
BLOCKS_MAX = 1000


@dataclass(frozen=True, slots=True)
class Fragment:
    """n consecutive blocks of a model.

    Each value is level * peak / 127, where peak is its block's largest magnitude.
    """

    first: int  # index of the first block
    range_codes: np.ndarray  # uint8[n]; 0: the block has never changed
    x_peaks: np.ndarray  # float32[n], finite, 0..MAGNITUDE_MAX
    x_levels: np.ndarray  # int8[n * BLOCK], -127..127
    momentum_peaks: np.ndarray
    momentum_levels: np.ndarray

    @property
    def count(self) -> int:
        return self.range_codes.size

    @property
    def values(self) -> NDArray[np.float32]:
        """The dequantised parameters, float32[n, BLOCK]."""
        return _dequantised(self.x_peaks, self.x_levels)

    @property
    def momentum(self) -> NDArray[np.float32]:
        """The dequantised momentum, float32[n, BLOCK]."""
        return _dequantised(self.momentum_peaks, self.momentum_levels)


def _dequantised(peaks: NDArray[np.float32], levels: NDArray[np.int8]) -> NDArray[np.float32]:
    values = np.empty(levels.size, np.float32)
    absmax.dequantise(peaks, levels, values)
    return values.reshape(-1, BLOCK)


def make_fragment(x: np.ndarray, momentum: np.ndarray | None, first: int, range_codes: np.ndarray) -> Fragment | None:
    """Quantise consecutive blocks of a model into a fragment.

    Args:
        x: The flat model. Another thread may train it meanwhile; some values are then a step older than others.
        momentum: The flat momentum. None is sent as zeros.
        first: The index of the first block.
        range_codes: One code for each block of the fragment.

    Returns:
        The fragment, or None if a value is NaN or above MAGNITUDE_MAX.
    """
    part = slice(first * BLOCK, (first + range_codes.size) * BLOCK)
    x_peaks, x_levels = quantised(x[part].copy())
    momentum_peaks, momentum_levels = quantised(np.zeros_like(x[part]) if momentum is None else momentum[part].copy())
    if not (x_peaks.max() <= MAGNITUDE_MAX and momentum_peaks.max() <= MAGNITUDE_MAX):
        return None
    return Fragment(first, range_codes, x_peaks, x_levels, momentum_peaks, momentum_levels)


def quantised(x: NDArray[np.float32]) -> tuple[NDArray[np.float32], NDArray[np.int8]]:
    """Quantise whole blocks to 8 bits, and return (peaks, levels).

    No other thread may change x meanwhile, or a value could exceed its block's peak.
    """
    peaks = np.empty(x.size // BLOCK, np.float32)
    levels = np.empty(x.size, np.int8)
    absmax.quantise(x, peaks, levels)
    return peaks, levels


def blocks_per_fragment(n_blocks: int) -> int:
    """Return how many blocks a fragment has; the last one may have fewer."""
    usual = min(USUAL_BLOCKS_MAX, max(BLOCKS_MIN, -(-n_blocks // FRAGMENTS)))
    return min(BLOCKS_MAX, max(usual, -(-n_blocks // LARGE_MODEL_FRAGMENTS)))


def fragment_count(n_blocks: int) -> int:
    """Return how many fragments the state of a model has."""
    return -(-n_blocks // blocks_per_fragment(n_blocks))


def fragment_span(n_blocks: int, index: int) -> tuple[int, int]:
    """Return (first block, number of blocks) of fragment `index`. Raises IndexError beyond the last."""
    if not 0 <= index < fragment_count(n_blocks):
        raise IndexError(f"fragment {index} of {fragment_count(n_blocks)}")
    size = blocks_per_fragment(n_blocks)
    return index * size, min(size, n_blocks - index * size)


def blocks_in_fragment(n_blocks: int, index: int) -> NDArray[np.int32]:
    """Return the indices of the blocks in fragment `index`. Raises IndexError beyond the last."""
    first, count = fragment_span(n_blocks, index)
    return np.arange(first, first + count, dtype=np.int32)


def encode_fragment(fragment: Fragment) -> Encoded:
    """Encode a fragment as a message body."""
    return join(
        Part("ranges", fragment.range_codes.tobytes()),
        Part("x_peaks", fragment.x_peaks.astype("<f4").tobytes()),
        Part("x_levels", fragment.x_levels.tobytes()),
        Part("momentum_peaks", fragment.momentum_peaks.astype("<f4").tobytes()),
        Part("momentum_levels", fragment.momentum_levels.tobytes()),
    )


def decode_fragment(body: bytes, n_blocks: int, index: int) -> Fragment:
    """Decode fragment `index` of a model of n_blocks. Raises PeerError("DECODE_FAILED")."""
    try:
        first, count = fragment_span(n_blocks, index)
    except IndexError as error:
        raise malformed(str(error)) from error
    reader = Reader(body)
    range_codes = take_range_codes(reader, count, code_min=0)
    x_peaks, x_levels = take_quantised(reader, "x", count)
    momentum_peaks, momentum_levels = take_quantised(reader, "momentum", count)
    reader.end()
    return Fragment(first, range_codes, x_peaks, x_levels, momentum_peaks, momentum_levels)
