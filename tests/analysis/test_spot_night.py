"""Runs a short night of spot machines with real processes, and the benchmark of a save with a small model."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from save_delay import measure

from gossip.swarm.mixing.warmup import warm_up
from harness.live.lab import Lab
from harness.live.spot_night import Night, Plan


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    warm_up(lambda: None)
    try:
        with Lab(tmp_path) as opened:
            yield opened
    finally:
        for number, handler in handlers.items():  # a Lab installs its own
            signal.signal(number, handler)


@pytest.mark.soak
@pytest.mark.posix("SIGKILL")
def test_swarm_that_is_killed_continues_with_the_same_commands(lab: Lab) -> None:
    """The only fault kills both members without notice, after their first regular saves, and wipes a disk."""
    plan = Plan(
        seed=4, program="arrays", has_own_checkpoints=False, members=2, steps=900, faults_max=1, absence_s_max=1
    )
    figures = Night(lab, plan, print).run()
    assert (figures["outages"], figures["SIGKILL"], figures["wiped"]) == (1, 2, 1)
    assert figures["failed"] == [], figures


@pytest.mark.soak
@pytest.mark.posix("SIGTERM")
def test_save_benchmark_saves_the_weights_and_both_moments(lab: Lab) -> None:
    """The delays are not checked, because they are meaningful only on an idle machine."""
    pytest.importorskip("torch")
    assert measure(lab, parameters=2048**2, step_s=0.05)["gigabytes"] == pytest.approx(12 * 2048**2 / 1e9, rel=0.01)
