"""Tests real training over links that need seconds to transfer the whole model."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip
from gossip.observe import read_events
from gossip.sim.simulation import Plan, Simulation
from gossip.ui.listener import SimulationListener

STEP_S = 0.05
SLOW = 30_000.0  # an offer of the whole model takes almost two seconds


def played(folder: Path, nodes: int, steps: int, speed: float) -> tuple[Simulation, dict[str, Any]]:
    data, train = {"recipe": "glyphs", "shards": nodes}, {"samples": 4 * nodes * steps, "batch": 4}
    experiment = gossip.experiment({"data": data, "model": {"preset": "mlp"}, "train": train})
    conditions = gossip.Conditions(upload_bytes_per_s=speed, delay_s=0.005)
    plan = Plan(nodes=nodes, seed=1, conditions=conditions, step_s=STEP_S, together=True, evaluates_nodes=False)
    simulation = Simulation(experiment, plan, run_dir=folder, console=SimulationListener(experiment.name, None))
    return simulation, simulation.run()


def events(folder: Path, name: str) -> list[Any]:
    return list(read_events(folder / "events.jsonl", names=(name,)))


@pytest.mark.parametrize(("nodes", "passes"), [(2, 1), (4, 2), (3, 6)])
def test_members_end_with_one_model_for_few_bytes(tmp_path: Path, nodes: int, passes: int) -> None:
    simulation, result = played(tmp_path, nodes, 200, SLOW)
    models = np.array([x for _, x in simulation.kept])
    began = min(event["t"] for event in events(tmp_path, "settling"))
    in_training = np.mean([each["distance"] for each in events(tmp_path, "status") if began - 2 < each["t"] < began])
    apart = np.linalg.norm(models - models[0], axis=1).max() / np.linalg.norm(models[0])
    assert len(models) == nodes and apart < 0.5 * in_training
    assert result["virtual_s"] - began < 3 + passes * 1.2 * (models[0].size / 2) / SLOW
    assert not [event for event in events(tmp_path, "member_suspect") if event["t"] > began]
    assert not [event for event in events(tmp_path, "finding") if event["kind"] == "link too slow"]


@pytest.mark.parametrize("speed", [4_000.0, math.inf])
def test_a_link_that_is_too_slow_for_the_run_is_named_early(tmp_path: Path, speed: float) -> None:
    data, train = {"recipe": "glyphs", "shards": 2}, {"samples": 4 * 2 * 300, "batch": 4}
    node = {} if speed == math.inf else {"upload": f"{8 * speed / 1000} kbit/s"}
    experiment = {"data": data, "model": {"preset": "mlp"}, "train": train, "node": node}
    run = gossip.simulate(experiment, nodes=2, step_s=STEP_S, together=True, folder=tmp_path / "run")
    found = [event for event in events(run.folder, "finding") if event["kind"] == "link too slow"]
    assert len(found) == (2 if speed < math.inf else 0)
    for each in found:
        assert each["t"] < 7 and "at 0.032 mbit/s" in each["saw"] and "mbit/s, a run" in each["try"]
