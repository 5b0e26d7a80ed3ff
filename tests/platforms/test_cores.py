"""Tests the choice of cores on Linux machines whose cores differ in speed."""

import os
from pathlib import Path

import pytest

from gossip.platforms.limits import training_cores


@pytest.mark.parametrize(
    ("capacities", "allowed", "expected"),
    [
        ([400] * 4 + [1024] * 4, range(8), 4),
        ([400] * 4 + [1024] * 4, range(4), 4),  # confined to the slow cores
        ([1024] * 2 + [600] * 8, range(10), 10),  # together, the slow cores outweigh the fast ones
        ([1024] * 2 + [700] * 6 + [300] * 2, range(10), 8),
        ([1024] * 3, range(3), 3),
        ([], range(3), 3),  # the kernel states no capacities
    ],
)
def test_slow_cores_get_threads_only_if_that_shortens_a_step(
    capacities: list[int], allowed: range, expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for core, capacity in enumerate(capacities):
        folder = tmp_path / f"sys/devices/system/cpu/cpu{core}"
        folder.mkdir(parents=True)
        (folder / "cpu_capacity").write_text(f"{capacity}\n")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(allowed), raising=False)
    monkeypatch.setattr("gossip.platforms.limits._efficiency_cores", lambda: 0)
    assert training_cores(tmp_path) == expected
