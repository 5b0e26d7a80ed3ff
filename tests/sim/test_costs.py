"""Tests the model of what steps and exchanges cost."""

from pathlib import Path

import pytest

import gossip
from gossip.sim.costs import modelled_upload

SPEC = {"data": {"recipe": "glyphs", "partition": "classes(4)", "shards": 3}, "model": {"preset": "mlp"}}


def test_modelled_upload_keeps_to_the_cap_and_to_a_fixed_pace() -> None:
    assert modelled_upload(gossip.experiment(SPEC, {"node.upload": "20 kB/s"})) == 20_000
    often, rarely = (
        modelled_upload(gossip.experiment(SPEC, {"exchange.every_steps": steps, "exchange.blocks": 0.25}))
        for steps in (50, 100)
    )
    assert often == pytest.approx(2 * rarely)


@pytest.mark.soak
def test_modelled_upload_is_near_that_of_a_simulation(tmp_path: Path) -> None:
    experiment = gossip.experiment(SPEC, {"train.samples": 300_000})
    result = gossip.simulate(experiment, nodes=3, together=True, folder=tmp_path / "run").result
    sent = max(node["bytes_sent"] for node in result["nodes"]) / result["seconds"]
    assert 0.3 < sent / modelled_upload(experiment) < 1.2
