"""Trains ResNet-20 on CIFAR-10 with the shipped experiment, on simulated nodes with links of 10 mbit/s."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

import numpy as np

import gossip
from gossip.history import NodeHistory
from gossip.sim.conditions import MBIT, Conditions
from harness import CHECKOUT
from harness.cli import log_progress
from harness.simulation import mean_bytes_sent, open_simulation

EXPERIMENT = CHECKOUT / "deploy" / "experiments" / "cifar10-resnet20-muon.toml"
LINKS = Conditions(upload_bytes_per_s=10 * MBIT, download_bytes_per_s=10 * MBIT, delay_s=0.03, jitter_s=0.005)
REPORTS = 100  # lines of progress in a run


def mean_curve(histories: Sequence[NodeHistory]) -> list[tuple[float, float]]:
    """Return the nodes' mean accuracy in percent, at the time of each evaluation of the first node."""
    curves = [np.array([(point["t"], 100 * point["accuracy"]) for point in node.points]).T for node in histories]
    return [(seconds, statistics.fmean(np.interp(seconds, *curve) for curve in curves)) for seconds in curves[0][0]]


def figures(seed: int, nodes: int, split: str, samples: int) -> dict[str, Any]:
    """Measure one run for analysis/run.py. Each node has its own shard, and `samples` is the total over all nodes."""
    changes = {"seed": seed, "data.shards": nodes, "data.partition": split, "train.samples": samples}
    experiment = gossip.experiment(EXPERIMENT, changes)
    with open_simulation(experiment, nodes=nodes, seed=seed, conditions=LINKS) as simulation:
        expected_s = samples / nodes / experiment.train.initial_batch * simulation.timing.step_s

        def report_progress() -> None:
            log_progress(f"{split}: {simulation.console.line().strip()}")
            simulation.swarm.world.after(expected_s / REPORTS, report_progress)

        simulation.swarm.world.after(expected_s / REPORTS, report_progress)
        result = simulation.run()
    return {
        "accuracy": 100 * result["accuracy_of_mean_model"],
        "worst node": 100 * result["accuracy_min"],
        "seconds": result["seconds"],
        "MB": mean_bytes_sent(result) / 1e6,
        "curve": mean_curve(list(simulation.histories.values())),
    }
