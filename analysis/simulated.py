"""Runs the simulator without output, and keeps no files."""

from __future__ import annotations

import statistics
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from gossip.sim.simulation import Plan, Simulation
from gossip.sim.user_loops import UserLoops
from gossip.spec import Experiment
from gossip.ui.listener import SimulationListener


def simulate(experiment: Experiment, loops: UserLoops | None = None, **plan: Any) -> dict[str, Any]:
    """The result, as `gossip simulate --json` prints it. plan: fields of `Plan`."""
    with TemporaryDirectory() as folder:
        console = SimulationListener(experiment.name, None)
        return Simulation(experiment, Plan(**plan), run_dir=Path(folder), console=console, loops=loops).run()


def mean_sent(result: dict[str, Any]) -> float:
    """The bytes that a node has sent."""
    return statistics.fmean(node.get("bytes_sent", 0) for node in result["nodes"])
