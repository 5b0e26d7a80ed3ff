"""Runs the simulator without output, and keeps no files."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from gossip.sim.simulation import Plan, Simulation
from gossip.sim.user_loops import UserLoops
from gossip.spec import Experiment
from gossip.ui.listener import SimulationListener


@contextmanager
def simulation_of(experiment: Experiment, loops: UserLoops | None = None, **plan: Any) -> Iterator[Simulation]:
    """One that has not run yet. Its files last as long as the block. plan: fields of `Plan`."""
    with TemporaryDirectory() as folder:
        console = SimulationListener(experiment.name, None)
        yield Simulation(experiment, Plan(**plan), run_dir=Path(folder), console=console, loops=loops)


def simulate(experiment: Experiment, loops: UserLoops | None = None, **plan: Any) -> dict[str, Any]:
    """The result, as `gossip simulate --json` prints it."""
    with simulation_of(experiment, loops, **plan) as simulation:
        return simulation.run()


def mean_sent(result: dict[str, Any]) -> float:
    """The bytes that a node has sent."""
    return statistics.fmean(node.get("bytes_sent", 0) for node in result["nodes"])
