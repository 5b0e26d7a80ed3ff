"""Trains ResNet-20 on CIFAR-10 with the shipped experiment, on simulated nodes with links of 10 mbit/s."""

import statistics
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import gossip
from gossip.node.history import NodeHistory
from gossip.sim.conditions import MBIT, Conditions
from gossip.sim.simulation import Simulation
from harness import ANALYSIS, CHECKOUT
from harness.cli import log_progress
from harness.simulation import mean_bytes_sent, open_simulation

EXPERIMENT = CHECKOUT / "deploy" / "experiments" / "cifar10-resnet20-muon.toml"
LINKS = Conditions(upload_bytes_per_s=10 * MBIT, download_bytes_per_s=10 * MBIT, delay_s=0.03, jitter_s=0.005)
UPLOAD_CAP = "1.6 mbit/s"  # without a cap, nodes that scale their learning rate send about twice as much
SAVES = 100  # how often in a run its state is saved


def last_edit_ns(*paths: Path) -> int:
    """Return the latest modification time of these Python files, and of those in these folders."""
    return max(file.stat().st_mtime_ns for path in paths for file in (path.rglob("*.py") if path.is_dir() else [path]))


# Part of a saved state's name, so that only the code that wrote it continues it. It is read on import, because a
# process keeps running the code that it has loaded, whatever is edited meanwhile.
CODE_EDITED_NS = last_edit_ns(Path(gossip.__file__).parent, Path(__file__), ANALYSIS / "harness" / "resuming.py")


def mean_curve(histories: Sequence[NodeHistory]) -> list[tuple[float, float]]:
    """Return the nodes' mean accuracy in percent, at the time of each evaluation of the first node."""
    curves = [np.array([(point["t"], 100 * point["accuracy"]) for point in node.points]).T for node in histories]
    return [(seconds, statistics.fmean(np.interp(seconds, *curve) for curve in curves)) for seconds in curves[0][0]]


def save_and_report(simulation: Simulation, save: Callable[[Simulation], None], every_s: float) -> None:
    """Print the progress and save the simulation, now and after every `every_s` virtual seconds."""
    log_progress(simulation.console.line().strip())
    simulation.swarm.world.after(every_s, save_and_report, simulation, save, every_s)
    save(simulation)


def figures(seed: int, nodes: int, split: str, samples: int) -> dict[str, Any]:
    """Measure one run for analysis/run.py. Each node has its own shard, and `samples` is the total over all nodes.

    An interrupted run continues from its last saved state, unless gossip's source was edited since the run began.
    """
    from harness.resuming import load_simulation, save_simulation  # needs cloudpickle, unlike the tables

    changes = {"seed": seed, "data.shards": nodes, "data.partition": split, "train.samples": samples}
    experiment = gossip.experiment(EXPERIMENT, changes | {"node.upload": UPLOAD_CAP})
    saved_state = CHECKOUT / "build" / "resnet" / f"{experiment.hash.hex()[:12]}-{CODE_EDITED_NS}.pickle"
    with open_simulation(experiment, nodes=nodes, seed=seed, conditions=LINKS) as fresh_simulation:
        if saved_state.exists():
            log_progress(f"continuing from {saved_state}")
            simulation = load_simulation(saved_state, fresh_simulation)
        else:
            simulation = fresh_simulation
            every_s = samples / nodes / experiment.train.initial_batch * simulation.timing.step_s / SAVES
            save = partial(save_simulation, path=saved_state)
            simulation.swarm.world.after(every_s, save_and_report, simulation, save, every_s)
        result = simulation.run()
    saved_state.unlink(missing_ok=True)
    return {
        "accuracy": 100 * result["accuracy_of_mean_model"],
        "worst node": 100 * result["accuracy_min"],
        "seconds": result["seconds"],
        "MB": mean_bytes_sent(result) / 1e6,
        "curve": mean_curve(list(simulation.histories.values())),
    }
