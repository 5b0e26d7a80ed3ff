"""Runs the simulator without output, and keeps no files."""

import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from gossip.builtin.spec import Experiment
from gossip.sim.simulation import Plan, Simulation
from gossip.sim.user_loops import UserLoops
from gossip.swarm.description import RunDescription
from gossip.ui.listener import SimulationListener


@contextmanager
def open_simulation(
    experiment: Experiment | RunDescription, loops: UserLoops | None = None, **plan: Any
) -> Iterator[Simulation]:
    """Yield a simulation that has not run yet. Its files are deleted at the end of the `with` block.

    Args:
        experiment: The experiment to simulate, or with `loops` the description of a program's run.
        loops: User-defined training loops, or None for the built-in trainer.
        **plan: Fields of `Plan`, such as `nodes` and `seed`.
    """
    with TemporaryDirectory() as folder:
        console = SimulationListener(experiment.name, None)  # no progress callback
        yield Simulation(experiment, Plan(**plan), run_dir=Path(folder), console=console, loops=loops)


def simulate(experiment: Experiment | RunDescription, loops: UserLoops | None = None, **plan: Any) -> dict[str, Any]:
    """Run a simulation, and return the result that `gossip simulate --json` would print."""
    with open_simulation(experiment, loops, **plan) as simulation:
        return simulation.run()


def mean_bytes_sent(result: dict[str, Any]) -> float:
    """Return the mean number of bytes that a node sent in a simulation."""
    return statistics.fmean(node.get("bytes_sent", 0) for node in result["nodes"])
