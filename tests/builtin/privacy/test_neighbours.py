"""Tests that an extra sample affects what a member sends only through the Gaussian mechanism, within its budget.

Training is simulated twice, on neighbouring data sets: the second has one more sample. In the second run, every noised
query returns the answer recorded in the first run. All bytes sent must then be equal. Each query's exact value may
differ by at most its sensitivity, and all queries together must stay within mu, the budget in Gaussian differential
privacy.

`Own` describes one member's local data, and `begin_with` starts a swarm from the founder's data.
"""

import math
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.builtin.live.node_data import PrivateData, open_data
from gossip.builtin.privacy.gaussian import Budget, Mechanism
from gossip.builtin.spec.members_data import Own, begin_with
from gossip.builtin.spec.run_settings import run_settings
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.trainer import Trainer
from gossip.sim.machine import Timing
from gossip.sim.swarm import SimSwarm
from gossip.sim.workers import InlineWorkers
from gossip.swarm.protocol.interface.wire_events import FramesReceived
from tests.builtin.backbones.tiny_backbone import write_photos
from tests.builtin.privacy.patients import write_patients

BUDGET = Budget(8)


def make_photos(name: str, has_extra_sample: bool) -> Path:
    """Write a folder of photos. The extra photo, if any, is the only sample of its class."""
    return write_photos(write_photos(Path(name), ("red", "green"), 15), ("blue",) if has_extra_sample else (), 1)


def make_table(name: str, has_extra_sample: bool) -> Path:
    return write_patients(f"{name}.csv", extra_rows="119,-1e9,Isolation,1931-02-03,ill" if has_extra_sample else "")


def record_traffic(member_data: Own, founder_data: Own | None, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Simulate two nodes with a member's data, and return the experiment and all frames that they send.

    `founder_data` is None if that member founds the swarm itself.
    """
    monkeypatch.setenv("XDG_STATE_HOME", f"{member_data.path}.state")
    monkeypatch.setenv("GOSSIP_CACHE", f"{member_data.path}.cache")
    Path(f"{member_data.path}.cache").mkdir()
    shutil.copytree("cache/backbones", f"{member_data.path}.cache/backbones")
    experiment = begin_with(founder_data or member_data, ["blue"], "3 s")
    data = open_data(experiment, None, (), member_data if founder_data else None)
    trainers = [
        Trainer(experiment.train, 1, build_experiment_model(experiment), data.dataset, data.samples(0, 0), order_seed=n)
        for n in (0, 1)
    ]
    traffic = [experiment.canonical(), *data.shared]

    class RecordingSwarm(SimSwarm):
        def _on_transport(self, node: Any, event: Any) -> None:
            traffic.extend(map(bytes, event.frames) if isinstance(event, FramesReceived) else ())
            super()._on_transport(node, event)

    swarm = RecordingSwarm(1, run_settings(experiment, trainers[0].replica.fragments))
    swarm.settings_by_node["a"] = {"shared": data.shared, "is_private": isinstance(data, PrivateData)}
    for name, seeds in (("a", ()), ("b", ("a",))):
        swarm.add(name, seeds, Timing(0.05), lambda machine: InlineWorkers(swarm.world, machine, trainers.pop(), 8))
    assert swarm.run(60, lambda: not swarm.alive())
    assert len(traffic) > 50
    return traffic


@pytest.mark.soak_except("make_photos-False", "make_table-True")
@pytest.mark.slow
@pytest.mark.parametrize("joins", [False, True])
@pytest.mark.parametrize("write", [make_photos, make_table])
def test_extra_sample_changes_private_traffic_only_through_noised_queries(
    write: Callable[..., Path], joins: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder_data = Own(data=write("first", False)) if joins else None
    original_noised = Mechanism.noised
    queries = []
    shifts_in_deviations = []
    spent_mu_squared = []

    def record(self: Mechanism, values: Any, sensitivity: float = 1.0, share: float = 1.0) -> np.ndarray:
        answer = original_noised(self, values, sensitivity, share)
        queries.append((np.array(values, float), answer.copy(), self.deviation(sensitivity, share)))
        spent_mu_squared.append(self.mu**2 * share)
        return answer

    def replay(self: Mechanism, values: Any, sensitivity: float = 1.0, share: float = 1.0) -> np.ndarray:
        first_values, answer, deviation = queries.pop(0)
        if len(values) == len(first_values) + 1:  # a new category; it passes the threshold with probability delta
            first_values, answer = np.append(first_values, 0), np.append(answer, 1)
        assert self.split_off(share).deviation(sensitivity) == pytest.approx(deviation, rel=1e-12)
        assert np.linalg.norm(values - first_values) <= sensitivity * (1 + 1e-6)
        shifts_in_deviations.append(np.linalg.norm(values - first_values) / deviation)
        return answer

    monkeypatch.setattr(Mechanism, "noised", record)
    baseline_traffic = record_traffic(Own(data=write("ours", False), budget=BUDGET), founder_data, monkeypatch)
    monkeypatch.setattr(Mechanism, "noised", replay)
    assert record_traffic(Own(data=write("other", True), budget=BUDGET), founder_data, monkeypatch) == baseline_traffic
    assert not queries
    assert BUDGET.mu / 2 < math.hypot(*shifts_in_deviations), "the extra sample must affect the exact query values"
    assert math.sqrt(sum(spent_mu_squared)) <= BUDGET.mu * (1 + 1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("write", [make_photos, make_table])
def test_extra_sample_changes_traffic_without_privacy(
    write: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    founder_data = Own(data=write("first", False))
    baseline, repeat, with_extra = (
        record_traffic(Own(data=write(name, name == "c")), founder_data, monkeypatch) for name in "abc"
    )
    assert baseline == repeat != with_extra


def test_non_private_experiment_hides_file_name_and_rounds_ranges() -> None:
    experiment = begin_with(Own(data=write_patients("oncology.csv")))
    assert b"oncology" not in experiment.canonical()
    assert {("age", 20, 80), ("fever", 36, 40)} <= {*experiment.recipe.columns}
