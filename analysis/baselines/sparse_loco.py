"""SparseLoCo (Sarfi et al. 2025, arXiv 2508.15706): local SGD that sends only an update's largest numbers.

Of each 4,096 numbers 128 are sent, in 14 bits each: 12 for the place, one for the sign, and one for which of the
chunk's two magnitudes it has. The rest is added to the next update (error feedback).
"""

from __future__ import annotations

import numpy as np
from baselines.packing import Packing
from baselines.rounds import rounded
from baselines.task import Vector

CHUNK, SENT = 4096, 128
KEPT = 0.95  # of what was not sent, from one round to the next
BITS = np.arange(14)


def with_feedback(update: Vector, unsent: Vector) -> Vector:
    """What a member sends in this round. `unsent` is its state, changed in place."""
    unsent[:] = KEPT * unsent + update
    sent = rounded(unsent, SPARSE)
    unsent -= sent
    return sent


def _pack(x: Vector) -> bytes:
    """The mean magnitudes of the smaller and the larger half of what each chunk sends, float32, then the codes."""
    chunks = np.pad(x, (0, -x.size % CHUNK)).reshape(-1, CHUNK)
    places = np.argpartition(np.abs(chunks), [-SENT, -SENT // 2])[:, -SENT:]
    values = np.take_along_axis(chunks, places, 1)
    codes = places << 2 | (values > 0) << 1 | (np.arange(SENT) >= SENT // 2)
    return np.abs(values).reshape(-1, SENT // 2).mean(1).tobytes() + np.packbits(codes[..., None] >> BITS & 1).tobytes()


def _unpack(body: bytes, n: int) -> Vector:
    chunks = np.zeros((-(-n // CHUNK), CHUNK), np.float32)
    magnitudes = np.frombuffer(body, np.float32, 2 * len(chunks)).reshape(-1, 2)
    bits = np.unpackbits(np.frombuffer(body, np.uint8, offset=magnitudes.nbytes))
    codes = bits.reshape(-1, SENT, BITS.size) @ (1 << BITS)
    np.put_along_axis(chunks, codes >> 2, np.take_along_axis(magnitudes, codes & 1, 1) * ((codes & 2) - 1), 1)
    return chunks.ravel()[:n]


SPARSE = Packing(_pack, _unpack)
