"""Tests that an extra sample affects what a member sends only through the Gaussian mechanism, within its budget.

A member runs twice, in virtual time. The second time it has one more sample, and the noise is fixed so that every query
gets the first run's answer. All bytes must then be equal, and the noise may have moved by at most mu deviations.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.live.node_data import PrivateData, open_data
from gossip.privacy.gaussian import Budget, Mechanism
from gossip.protocol.interface.wire_events import FramesReceived
from gossip.sim.machine import Timing
from gossip.sim.swarm import SimSwarm
from gossip.sim.workers import InlineWorkers
from gossip.spec.members_data import Own, begin_with
from gossip.spec.run_settings import run_settings
from gossip.training.building import model_of
from gossip.training.trainer import Trainer
from tests.backbones.tiny_backbone import write_photos
from tests.privacy.patients import write_patients

BUDGET = Budget(8)


def photos(name: str, has_more: bool) -> Path:
    """Write a folder of photos. The extra photo, if any, is the only sample of its class."""
    return write_photos(write_photos(Path(name), ("red", "green"), 15), ("blue",) if has_more else (), 1)


def table(name: str, has_more: bool) -> Path:
    return write_patients(f"{name}.csv", more="119,-1e9,Isolation,1931-02-03,ill" if has_more else "")


def on_the_wire(own: Own, first: Own | None, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Simulate two nodes with a member's data, and return the experiment and all frames that they send.

    `first` is None if that member founds the swarm itself.
    """
    monkeypatch.setenv("XDG_STATE_HOME", f"{own.path}.state")
    monkeypatch.setenv("GOSSIP_CACHE", f"{own.path}.cache")
    Path(f"{own.path}.cache").mkdir()
    shutil.copytree("cache/backbones", f"{own.path}.cache/backbones")
    experiment = begin_with(first or own, ["blue"], "3 s")
    data = open_data(experiment, None, (), own if first else None)
    trainers = [
        Trainer(experiment.train, 1, model_of(experiment), data.dataset, data.samples(0, 0), order_seed=n)
        for n in (0, 1)
    ]
    sent = [experiment.canonical(), *data.shared]

    class Recorded(SimSwarm):
        def _on_transport(self, node: Any, event: Any) -> None:
            sent.extend(map(bytes, event.frames) if isinstance(event, FramesReceived) else ())
            super()._on_transport(node, event)

    swarm = Recorded(1, run_settings(experiment, trainers[0].replica.fragments))
    swarm.own_settings["a"] = {"shared": data.shared, "is_private": isinstance(data, PrivateData)}
    for name, seeds in (("a", ()), ("b", ("a",))):
        swarm.add(name, seeds, Timing(0.05), lambda machine: InlineWorkers(swarm.world, machine, trainers.pop(), 8))
    assert swarm.run(60, lambda: not swarm.alive())
    assert len(sent) > 50
    return sent


@pytest.mark.parametrize("joins", [False, True])
@pytest.mark.parametrize("write", [photos, table])
def test_a_private_member(write: Callable[..., Path], joins: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    first = Own(data=write("first", False)) if joins else None
    noised = Mechanism.noised
    queries, shifts, spent = [], [], []

    def record(self: Mechanism, values: Any, sensitivity: float = 1.0, share: float = 1.0) -> np.ndarray:
        answer = noised(self, values, sensitivity, share)
        queries.append((np.array(values, float), answer.copy(), self.deviation(sensitivity, share)))
        spent.append(self.mu**2 * share)
        return answer

    def replay(self: Mechanism, values: Any, sensitivity: float = 1.0, share: float = 1.0) -> np.ndarray:
        before, answer, deviation = queries.pop(0)
        if len(values) == len(before) + 1:  # a new category; it passes the threshold with probability delta
            before, answer = np.append(before, 0), np.append(answer, 1)
        assert self.part(share).deviation(sensitivity) == pytest.approx(deviation, rel=1e-12)
        assert np.linalg.norm(values - before) <= sensitivity * (1 + 1e-6)
        shifts.append(np.linalg.norm(values - before) / deviation)
        return answer

    monkeypatch.setattr(Mechanism, "noised", record)
    without = on_the_wire(Own(data=write("ours", False), budget=BUDGET), first, monkeypatch)
    monkeypatch.setattr(Mechanism, "noised", replay)
    assert on_the_wire(Own(data=write("other", True), budget=BUDGET), first, monkeypatch) == without
    assert not queries
    assert BUDGET.mu / 2 < math.hypot(*shifts), "the extra sample was used"
    assert math.sqrt(sum(spent)) <= BUDGET.mu * (1 + 1e-9)


@pytest.mark.parametrize("write", [photos, table])
def test_without_privacy_the_sample_shows(write: Callable[..., Path], monkeypatch: pytest.MonkeyPatch) -> None:
    first = Own(data=write("first", False))
    one, same, other = (on_the_wire(Own(data=write(name, name == "c")), first, monkeypatch) for name in "abc")
    assert one == same != other


def test_without_privacy_the_experiment_has_no_file_name_and_round_ranges() -> None:
    experiment = begin_with(Own(data=write_patients("oncology.csv")))
    assert b"oncology" not in experiment.canonical()
    assert {("age", 20, 80), ("fever", 36, 40)} <= {*experiment.recipe.columns}
