"""Lossy compression of vectors: 8, 4 or 2 bits per value, signs only, or top-k.

Values are scaled in blocks of 256 (BLOCK).

A packing is a pair of functions. `pack` turns float32[n] into bytes. `unpack` takes the bytes and n, and returns an
approximation of the vector, float32[n].
"""

from collections.abc import Callable
from typing import NamedTuple

import lz4.block
import numpy as np
from numpy.typing import NDArray

from gossip.kernels import absmax
from gossip.kernels.blocks import BLOCK
from harness.rivals.task import Vector

TOP_SHARE = 0.01  # the fraction of a vector's values that top-k sends
# Top-k estimates its threshold from every 16th value.
SAMPLE_STRIDE = 16


class Packing(NamedTuple):
    pack: Callable[[Vector], bytes]
    unpack: Callable[[bytes, int], Vector]


def _pack_int8(x: Vector) -> bytes:
    """Encode each block's largest magnitude as float32, followed by one signed byte per value."""
    padded = np.zeros(-(-x.size // BLOCK) * BLOCK, np.float32)
    padded[: x.size] = x
    peaks = np.empty(padded.size // BLOCK, np.float32)
    levels = np.empty(padded.size, np.int8)
    absmax.quantise(padded, peaks, levels)
    return peaks.tobytes() + levels[: x.size].tobytes()


def _unpack_int8(body: bytes, n: int) -> Vector:
    # A copy, since the kernel would be compiled again for a read-only array.
    peaks = np.frombuffer(body, np.float32, -(-n // BLOCK)).copy()
    levels = np.zeros(peaks.size * BLOCK, np.int8)
    x = np.empty(peaks.size * BLOCK, np.float32)
    levels[:n] = np.frombuffer(body, np.int8, offset=peaks.nbytes)
    absmax.dequantise(peaks, levels, x)
    return x[:n]


def _pack_int4(x: Vector) -> bytes:
    """Encode each block's quantisation step as float32, followed by two values per byte.

    The block size and the precision are the same as in gossip's own exchanges.
    """
    blocks = np.pad(x, (0, -x.size % BLOCK)).reshape(-1, BLOCK)
    steps = np.abs(blocks).max(1, keepdims=True) / np.float32(7)
    levels = (np.rint(blocks / np.maximum(steps, 1e-30)) + 8).astype(np.uint8).ravel()
    return steps.tobytes() + (levels[::2] << 4 | levels[1::2]).tobytes()


def _unpack_int4(body: bytes, n: int) -> Vector:
    steps = np.frombuffer(body, np.float32, -(-n // BLOCK))
    pairs = np.frombuffer(body, np.uint8, offset=steps.nbytes)
    levels = np.stack([pairs >> 4, pairs & 15], axis=1).view(np.int8) - 8
    return (levels.reshape(-1, BLOCK) * steps[:, None]).ravel()[:n]


def _pack_int2(x: Vector) -> bytes:
    """Encode two float16 magnitudes per block, followed by two bits per value: its sign and its choice of magnitude.

    One magnitude is the mean of the absolute values below the block's average, and the other is the mean of the rest.
    This keeps the error's norm below the vector's norm, which error feedback needs to converge.
    """
    magnitudes = np.abs(x)
    starts = np.arange(0, x.size, BLOCK)

    def mean(mask: NDArray[np.bool_]) -> Vector:
        return np.add.reduceat(magnitudes * mask, starts) / np.maximum(
            1, np.add.reduceat(mask, starts, dtype=np.float32)
        )

    is_large = magnitudes > np.repeat(mean(np.ones(x.size, np.bool_)), BLOCK)[: x.size]
    return np.array([mean(~is_large), mean(is_large)], np.float16).tobytes() + np.packbits([x > 0, is_large]).tobytes()


def _unpack_int2(body: bytes, n: int) -> Vector:
    means = np.frombuffer(body, np.float16, 2 * -(-n // BLOCK)).reshape(2, -1)
    small, large = np.repeat(means.astype(np.float32), BLOCK, axis=1)[:, :n]
    bits = np.unpackbits(np.frombuffer(body, np.uint8, offset=means.nbytes), count=2 * n)
    is_positive, is_large = bits.view(np.int8).reshape(2, n)
    return (small + is_large * (large - small)) * (2 * is_positive - 1)


def _pack_signs(x: Vector) -> bytes:
    """Encode each block's mean magnitude as float32, followed by one sign bit per value.

    A single magnitude for the whole vector would add noise to weights that never change. That lowered the accuracy from
    94 to 82 % (mnist-mlp.toml, 8 nodes, 400 steps).
    """
    starts = np.arange(0, x.size, BLOCK)
    means = np.add.reduceat(np.abs(x), starts) / np.diff(starts, append=x.size)
    return means.astype(np.float32).tobytes() + np.packbits(x > 0).tobytes()


def _unpack_signs(body: bytes, n: int) -> Vector:
    means = np.frombuffer(body, np.float32, -(-n // BLOCK))
    bits = np.unpackbits(np.frombuffer(body, np.uint8, offset=means.nbytes), count=n)
    return np.repeat(means, BLOCK)[:n] * (2 * bits.view(np.int8) - 1)


def _pack_top(x: Vector) -> bytes:
    """Encode the indices of the largest magnitudes as int32, followed by their values as float32."""
    indices = _top_k_indices(np.abs(x), max(1, round(TOP_SHARE * x.size))).astype(np.int32)
    return indices.tobytes() + x[indices].tobytes()


def _unpack_top(body: bytes, n: int) -> Vector:
    indices, numbers = np.split(np.frombuffer(body, np.int32), 2)
    x = np.zeros(n, np.float32)
    x[indices] = numbers.view(np.float32)
    return x


def _top_k_indices(x: Vector, count: int) -> NDArray[np.int64]:
    """Return the indices of the `count` largest values.

    Only values above a threshold are compared, which is ten times as fast. The threshold is estimated from a sample, so
    that about twice `count` values pass it. If too few pass, all values are compared.
    """
    sample = x[::SAMPLE_STRIDE]
    rank = max(0, sample.size - 2 * count // SAMPLE_STRIDE - 4)
    indices = np.flatnonzero(x >= np.partition(sample, rank)[rank])
    if indices.size < count:
        indices = np.arange(x.size)
    return indices[np.argpartition(x[indices], indices.size - count)[indices.size - count :]]


FP32 = Packing(lambda x: x.tobytes(), lambda body, n: np.frombuffer(body, np.float32, n))
INT8 = Packing(_pack_int8, _unpack_int8)
INT4 = Packing(_pack_int4, _unpack_int4)
INT4_LZ4 = Packing(
    lambda x: lz4.block.compress(_pack_int4(x)), lambda body, n: _unpack_int4(lz4.block.decompress(body), n)
)
INT2 = Packing(_pack_int2, _unpack_int2)
SIGNS = Packing(_pack_signs, _unpack_signs)
TOP_K = Packing(_pack_top, _unpack_top)
