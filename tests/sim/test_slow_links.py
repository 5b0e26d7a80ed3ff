"""Tests real training over links that need seconds to transfer the whole model.

A node emits the event "settling" when the final averaging starts. A "finding" event is a warning to the user, with an
observation ("saw") and advice ("try").
"""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip
from gossip.node.observe import read_events
from gossip.sim.simulation import Plan, Simulation
from gossip.ui.listener import SimulationListener

STEP_S = 0.05
SLOW_BYTES_PER_S = 30_000.0  # sending the whole model at 4 bits per parameter takes almost two seconds


def run_simulation(folder: Path, nodes: int, steps: int, speed: float) -> tuple[Simulation, dict[str, Any]]:
    data, train = {"recipe": "glyphs", "shards": nodes}, {"samples": 4 * nodes * steps, "batch": 4}
    experiment = gossip.experiment({"data": data, "model": {"preset": "mlp"}, "train": train})
    conditions = gossip.Conditions(upload_bytes_per_s=speed, delay_s=0.005)
    plan = Plan(nodes=nodes, seed=1, conditions=conditions, step_s=STEP_S, together=True, evaluates_nodes=False)
    simulation = Simulation(experiment, plan, run_dir=folder, console=SimulationListener(experiment.name, None))
    return simulation, simulation.run()


def events(folder: Path, name: str) -> list[Any]:
    return list(read_events(folder / "events.jsonl", names=(name,)))


@pytest.mark.soak_except("3")
@pytest.mark.slow
@pytest.mark.parametrize("nodes", [2, 3, 4])
def test_final_mean_is_quick_on_slow_links(tmp_path: Path, nodes: int) -> None:
    """A member sends the others' shares, and its own to each of them, at about five bits for each value."""
    simulation, result = run_simulation(tmp_path, nodes, 200, SLOW_BYTES_PER_S)
    models = np.array([x for _, x in simulation.survivors])
    averaging_start_s = min(event["t"] for event in events(tmp_path, "settling"))
    assert len(models) == nodes and (models == models[0]).all() and result["model_digest"]
    sent_bytes = 2 * (nodes - 1) / nodes * models[0].size * 5 / 8
    assert result["virtual_s"] - averaging_start_s < 3 + sent_bytes / SLOW_BYTES_PER_S
    assert not [event for event in events(tmp_path, "member_suspect") if event["t"] > averaging_start_s]
    assert not [event for event in events(tmp_path, "finding") if event["kind"] == "link too slow"]


@pytest.mark.soak
@pytest.mark.parametrize("speed", [4_000.0, math.inf])
def test_too_slow_link_is_reported_early(tmp_path: Path, speed: float) -> None:
    data, train = {"recipe": "glyphs", "shards": 2}, {"samples": 4 * 2 * 300, "batch": 4}
    node = {} if speed == math.inf else {"upload": f"{8 * speed / 1000} kbit/s"}
    experiment = {"data": data, "model": {"preset": "mlp"}, "train": train, "node": node}
    run = gossip.simulate(experiment, nodes=2, step_s=STEP_S, together=True, folder=tmp_path / "run")
    findings = [event for event in events(run.folder, "finding") if event["kind"] == "link too slow"]
    assert len(findings) == (2 if speed < math.inf else 0)
    for finding in findings:
        assert finding["t"] < 7 and "at 0.032 mbit/s" in finding["saw"] and "mbit/s, a run" in finding["try"]
