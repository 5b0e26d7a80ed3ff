"""Tests that a live benchmark in network namespaces cleans up after Ctrl-C."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from namespaces import machines

from harness.live.processes import is_running, wait_until

LIVE = Path(__file__).parents[2] / "analysis" / "bench" / "live_and_simulated.py"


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


@pytest.mark.soak
@pytest.mark.root
def test_interrupted_comparison_leaves_nothing_behind() -> None:
    """The namespaces and all their processes are removed."""
    with machines(1):
        pass  # skips the test if namespaces are unavailable
    process = subprocess.Popen([sys.executable, LIVE], stderr=subprocess.DEVNULL)
    wait_until(lambda: len(namespace_pids(process.pid)) >= 4, 60, "nodes run")
    nodes = namespace_pids(process.pid)
    process.send_signal(signal.SIGINT)
    assert process.wait(30) == 128 + signal.SIGINT
    assert not created_namespaces(process.pid)
    wait_until(lambda: not any(map(is_running, nodes)), 10, "the nodes are gone")
