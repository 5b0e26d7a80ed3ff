"""Checks that peers hold the same values in tensors that are never sent, such as frozen weights.

Peers compare sketches: a few random projections of a subset of the values. Unlike a hash, a sketch stays almost the
same if a peer stores the values at a lower precision.
"""

import hashlib
from collections.abc import Sequence

import numpy as np

from gossip.loop.model.mirror import Vector

# Allowed difference, relative to a tensor's root mean square. Rounding to bfloat16 causes a tenth of this difference.
TOLERANCE = 0.02
# Values are clipped to MAGNITUDE_MAX, and a tensor's scale counts as at least MAGNITUDE_MIN. Outside this range,
# float16 overflows or loses precision, so a peer that stores the same values as float16 would get a different sketch.
MAGNITUDE_MIN, MAGNITUDE_MAX = 1e-3, 6e4


def sketch(samples: Sequence[Vector], size: int) -> bytes:
    """Summarise tensors in a few bytes.

    Args:
        samples: A float32 sample of each tensor's values.
        size: The length of the result in bytes; even, and at least 4.

    Returns:
        float16 values. The first is the logarithm of the tensors' scale, and the rest are random projections.
    """
    parts = [
        np.nan_to_num(sample).clip(-MAGNITUDE_MAX, MAGNITUDE_MAX).astype(np.float64)
        for sample in samples
        if sample.size
    ]
    if not parts:
        return bytes(size)
    scales = [max(MAGNITUDE_MIN, float(np.sqrt(np.mean(sample**2)))) for sample in parts]
    values = np.concatenate([sample / scale for sample, scale in zip(parts, scales, strict=True)])
    summary = [np.log(scales).mean()]
    for projection_index in range(size // 2 - 1):
        # The weights come from a hash, so they do not depend on NumPy's version.
        weights = np.frombuffer(hashlib.shake_128(bytes([projection_index])).digest(values.size), np.int8) + 0.5
        summary.append(np.dot(weights, values) / np.linalg.norm(weights))
    return np.array(summary, "<f2").tobytes()


def are_near(local_sketch: bytes, peer_sketch: bytes) -> bool:
    """Return whether two sketches match. The peer's sketch may be arbitrary bytes."""
    if len(local_sketch) != len(peer_sketch):
        return False
    local_values, peer_values = (
        np.frombuffer(encoded, "<f2").astype(np.float32) for encoded in (local_sketch, peer_sketch)
    )
    return bool(np.all(np.abs(local_values - peer_values) <= TOLERANCE))
