"""SparseLoCo (Sarfi et al. 2025, arXiv 2508.15706): local SGD that sends only an update's largest numbers.

Of each 4,096 numbers the largest few are sent, in 2 bits each. Their places are in Elias-Fano code, whose length does
not depend on them and is within about half a bit a place of the shortest. The rest is added to the next update (error
feedback).
"""

from __future__ import annotations

from bisect import bisect_right
from functools import partial

import numpy as np

from harness.rivals.packing import INT2, Packing
from harness.rivals.rounds import fed_back
from harness.rivals.task import Vector

CHUNK = 4096
KEPT = 0.95  # of what was not sent, from one round to the next


def largest(count: int) -> Packing:
    """Sends so many numbers of each chunk."""
    return Packing(partial(_pack, count), partial(_unpack, count))


def within(size: int, bytes_max: float) -> Packing:
    """Sends as many numbers of a vector of this size as fit into so many bytes, and at least one of each chunk."""
    zeros = np.zeros(size, np.float32)
    return largest(max(1, bisect_right(range(1, CHUNK + 1), bytes_max, key=lambda count: len(_pack(count, zeros)))))


def with_feedback(update: Vector, unsent: Vector) -> Vector:
    """What a member sends in this round, with the paper's settings. `unsent` is its state, changed in place."""
    return fed_back(update, unsent, SPARSE, KEPT)


def _layout(count: int, n: int) -> tuple[int, int, int]:
    """How many places are sent, the low bits of each, and the bits that hold the rest of all of them in unary."""
    chunks, low_bits = -(-n // CHUNK), (CHUNK // count).bit_length() - 1
    return chunks * count, low_bits, chunks * (count + (CHUNK >> low_bits))


def _pack(count: int, x: Vector) -> bytes:
    """The places' unary parts, their low bits, then the numbers there."""
    sent, low_bits, unary_bits = _layout(count, x.size)
    chunks = np.pad(x, (0, -x.size % CHUNK)).reshape(-1, CHUNK)
    in_chunk = np.sort(np.argpartition(np.abs(chunks), -count)[:, -count:])
    places = (in_chunk + CHUNK * np.arange(len(chunks))[:, None]).ravel()
    unary = np.zeros(unary_bits, np.uint8)
    unary[(places >> low_bits) + np.arange(sent)] = 1
    low = places[:, None] >> np.arange(low_bits) & 1
    return np.packbits(np.append(unary, low)).tobytes() + INT2.pack(chunks.ravel()[places])


def _unpack(count: int, body: bytes, n: int) -> Vector:
    sent, low_bits, unary_bits = _layout(count, n)
    place_bits = unary_bits + sent * low_bits
    unary, low = np.split(np.unpackbits(np.frombuffer(body, np.uint8), count=place_bits), [unary_bits])
    high = np.flatnonzero(unary) - np.arange(sent)
    places = high << low_bits | low.reshape(sent, low_bits) @ (1 << np.arange(low_bits))
    x = np.zeros(n + -n % CHUNK, np.float32)
    x[places] = INT2.unpack(body[-(-place_bits // 8) :], sent)
    return x[:n]


SPARSE = largest(128)  # 3 %, as published
