"""Tests that `flush_denormals` affects the calling thread and no other."""

import threading

import numpy as np
import pytest

from gossip.builtin.kernels import optimizer
from gossip.kernels.denormals import IS_X86, flush_denormals
from gossip.kernels.segments import SEGMENT, TRAINED

SEGMENTS = np.array([(0, 32, TRAINED)], SEGMENT)


def momentum_after(momentum: float) -> float:
    """Return the momentum after one SGD step with a zero gradient."""
    x = np.ones(32, np.float32)
    gradient = np.zeros(32, np.float32)
    vector = np.full(32, momentum, np.float32)
    # Learning rate 0.1, momentum coefficient 0.9, no weight decay, without Nesterov momentum.
    optimizer.sgd(SEGMENTS, x, gradient, vector, 0.1, 0.9, 0.0, False)
    return float(vector[0])


@pytest.mark.skipif(not IS_X86, reason="denormals are slow, and are flushed, only on x86")
def test_flush_denormals_zeroes_tiny_momentum_in_calling_thread_only() -> None:
    """Without flushing, decaying momentum would stay denormal and slow down every step."""
    results: list[float] = []

    def run_in_thread() -> None:
        results.append(momentum_after(1e-40))
        flush_denormals()
        results.extend((momentum_after(1e-40), momentum_after(1.2e-38), momentum_after(1e-30)))

    thread = threading.Thread(target=run_in_thread)
    thread.start()
    thread.join()
    assert results == [pytest.approx(0.9e-40, rel=1e-4), 0.0, 0.0, pytest.approx(0.9e-30)]
    assert momentum_after(1e-40) > 0, "other threads must not flush denormals"
