"""Tests the benchmark of data sets that are larger than memory."""

from __future__ import annotations

import math
from pathlib import Path

import pytest


@pytest.mark.soak
@pytest.mark.posix("the peak memory")
def test_memory_benchmark_trains_with_all_chunks_loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The benchmark uses the sampler's private attributes, so it must really be run to notice if they change."""
    from harness.tasks.data import memory

    monkeypatch.chdir(tmp_path)
    memory._write_noise_dataset(tmp_path, 80 << 20)
    assert memory.steps_per_s(0.05, math.inf) > 0
