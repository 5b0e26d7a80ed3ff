"""Tests the benchmark against PyTorch on slow links: how it scores a run, and how it cleans up."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from namespaces import machines

from harness.live.processes import is_running, wait_until
from harness.live.timed_run import TimedRun, worst_accuracy_curve

LIVE = Path(__file__).parents[2] / "analysis" / "bench" / "live.py"
# (seconds, accuracy) pairs of two workers.
EVALUATIONS = ([(1.0, 0.5), (2.0, 0.9), (4.0, 0.8)], [(1.5, 0.7), (3.0, 0.95)])


def created_namespaces(pid: int) -> list[str]:
    """Return the network namespaces that the process `pid` has created."""
    output = subprocess.run(["ip", "netns", "list"], check=True, capture_output=True, text=True).stdout
    return [line.split()[0] for line in output.splitlines() if line.startswith(f"gm{pid % 100_000}x")]


def namespace_pids(pid: int) -> list[int]:
    """Return the ids of the processes in the namespaces that the process `pid` has created."""
    results = [
        subprocess.run(["ip", "netns", "pids", name], capture_output=True, text=True)
        for name in created_namespaces(pid)
    ]
    return [int(pid) for result in results for pid in result.stdout.split()]


def test_swarm_accuracy_is_the_minimum_of_the_latest_evaluations() -> None:
    """At each time, the score is the lowest of the workers' latest accuracies, so one lucky worker cannot raise it."""
    assert list(worst_accuracy_curve(EVALUATIONS)) == [(1.5, 0.5), (2.0, 0.7), (3.0, 0.9), (4.0, 0.8)]


def test_bytes_are_counted_from_the_first_step() -> None:
    """Handshakes and the initial model download are excluded."""
    byte_counts = ((-1.0, 1000.0), (1.0, 3000.0), (5.0, 7000.0))  # (seconds since the first step, total bytes)
    run = TimedRun(start_s=5.0, evaluations=EVALUATIONS, sent=byte_counts, end_s=5.0, ending="done", final=None)
    assert (run.seconds_to(0.9), run.seconds_to(0.96), run.accuracy) == (3.0, None, 0.9)
    assert run.bytes_by(3.0) == 3000.0  # interpolated: 5,000 bytes at 3 s, minus 2,000 bytes at 0 s


@pytest.mark.soak
@pytest.mark.root
def test_interrupted_comparison_leaves_nothing_behind() -> None:
    """The namespaces and all their processes are removed."""
    with machines(1):
        pass  # skips the test if namespaces are unavailable
    args = ["--methods", "gossip-H8-f0.5", "--lines", "100mbit", "--data", "glyphs"]
    process = subprocess.Popen([sys.executable, LIVE, *args], stderr=subprocess.DEVNULL)
    wait_until(lambda: len(namespace_pids(process.pid)) >= 4, 60, "nodes run")
    nodes = namespace_pids(process.pid)
    process.send_signal(signal.SIGINT)
    assert process.wait(30) == 128 + signal.SIGINT
    assert not created_namespaces(process.pid)
    wait_until(lambda: not any(map(is_running, nodes)), 10, "the nodes are gone")
