"""SparseLoCo (Sarfi et al. 2025, arXiv 2508.15706): local SGD that sends only an update's largest numbers.

The largest few values of each chunk of 4,096 are sent, in 2 bits each. Their indices are in Elias-Fano code, which
has a fixed length within about half a bit per index of the optimum. The rest of the update is added to the next one
(error feedback). A `Packing` is a pair of functions that compress and decompress a vector.
"""

from bisect import bisect_right
from functools import partial

import numpy as np

from harness.rivals.packing import INT2, Packing
from harness.rivals.task import Vector

CHUNK = 4096
FEEDBACK_DECAY = 0.95  # the fraction of the residual that is carried into the next round


def top_k_packing(count: int) -> Packing:
    """Return a packing that sends the `count` largest values of each chunk."""
    return Packing(partial(_pack, count), partial(_unpack, count))


def packing_for_budget(size: int, bytes_max: float) -> Packing:
    """Return the densest packing that fits `size` values into `bytes_max`. It sends at least one value per chunk."""
    zeros = np.zeros(size, np.float32)
    return top_k_packing(
        max(1, bisect_right(range(1, CHUNK + 1), bytes_max, key=lambda count: len(_pack(count, zeros))))
    )


def _layout(count: int, n: int) -> tuple[int, int, int]:
    """Return the number of indices, the low bits per index, and the total bits of the unary-coded high parts."""
    chunks = -(-n // CHUNK)
    low_bits = (CHUNK // count).bit_length() - 1
    return chunks * count, low_bits, chunks * (count + (CHUNK >> low_bits))


def _pack(count: int, x: Vector) -> bytes:
    """Encode the unary high parts of the indices, then their low bits, then the values at these indices."""
    index_count, low_bits, unary_bits = _layout(count, x.size)
    chunks = np.pad(x, (0, -x.size % CHUNK)).reshape(-1, CHUNK)
    in_chunk = np.sort(np.argpartition(np.abs(chunks), -count)[:, -count:])
    indices = (in_chunk + CHUNK * np.arange(len(chunks))[:, None]).ravel()
    unary = np.zeros(unary_bits, np.uint8)
    unary[(indices >> low_bits) + np.arange(index_count)] = 1
    low = indices[:, None] >> np.arange(low_bits) & 1
    return np.packbits(np.append(unary, low)).tobytes() + INT2.pack(chunks.ravel()[indices])


def _unpack(count: int, body: bytes, n: int) -> Vector:
    index_count, low_bits, unary_bits = _layout(count, n)
    index_bits = unary_bits + index_count * low_bits
    unary, low = np.split(np.unpackbits(np.frombuffer(body, np.uint8), count=index_bits), [unary_bits])
    high = np.flatnonzero(unary) - np.arange(index_count)
    indices = high << low_bits | low.reshape(index_count, low_bits) @ (1 << np.arange(low_bits))
    x = np.zeros(n + -n % CHUNK, np.float32)
    x[indices] = INT2.unpack(body[-(-index_bits // 8) :], index_count)
    return x[:n]
