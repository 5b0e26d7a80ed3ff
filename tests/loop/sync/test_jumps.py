"""Tests the detection of weights that a training loop has replaced by unrelated ones."""

import numpy as np

from gossip.loop.sync.jumps import JumpDetector


def jumps(step_sizes: list[float], size: int = 50_000) -> list[bool]:
    """Add noise of each size to weights of size 1, rescale them to size 1, and return whether each step was a jump."""
    rng = np.random.default_rng(1)
    detector = JumpDetector()
    x = rng.standard_normal(size, np.float32)
    assert not detector.has_jumped(x)
    verdicts = []
    for step_size in step_sizes:
        x = (x + step_size * rng.standard_normal(size, np.float32)) / np.hypot(1, step_size, dtype=np.float32)
        verdicts.append(detector.has_jumped(x))
    return verdicts


def test_unrelated_weights_are_a_jump() -> None:
    assert jumps([0.1, 0.1, 100, 0.1]) == [False, False, True, False]


def test_large_steps_at_the_start_or_after_a_warmup_are_no_jump() -> None:
    assert not any(jumps([100, 10, 1, 0.1]) + jumps([0.1, 0.5, 1.5, 4]))


def test_model_with_few_weights_never_jumps() -> None:
    assert not any(jumps([0.1, 100], size=100))
