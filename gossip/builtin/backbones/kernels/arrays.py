"""Arrays as the kernels need them: aligned to cache lines, with padded channels."""

import math
import threading

import numpy as np

from gossip.builtin.backbones.kernels.layers import Floats
from gossip.builtin.kernels.lanes import LANES


def padded_channel_count(channels: int) -> int:
    """Round a number of channels up to a multiple of 16."""
    return -(-channels // LANES) * LANES


def aligned_zeros(*shape: int) -> Floats:
    """Return zeros that start at a cache line, followed by spare memory for one more SIMD vector."""
    size = math.prod(shape)
    memory = np.zeros(size + 2 * LANES, np.float32)
    start = -memory.ctypes.data // memory.itemsize % LANES
    return memory[start : start + size].reshape(shape)


def with_padded_channels(values: Floats) -> Floats:
    """Return an aligned copy whose last axis is padded."""
    copy = aligned_zeros(*values.shape[:-1], padded_channel_count(values.shape[-1]))
    copy[..., : values.shape[-1]] = values
    return copy


class Scratch(threading.local):
    """Reusable per-thread arrays for intermediate values. Newly allocated memory would cost a page fault per 4 kB."""

    def __init__(self) -> None:
        self._memory: dict[str, Floats] = {}

    def __call__(self, name: str, *shape: int) -> Floats:
        """Return an aligned, uninitialised array. Arrays of the same name may share their memory."""
        size = math.prod(shape)
        if name not in self._memory or self._memory[name].size < size:
            self._memory[name] = aligned_zeros(size)
        return self._memory[name][:size].reshape(shape)
