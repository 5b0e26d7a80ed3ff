"""Tests the time, traffic and memory estimates of `gossip plan`, and the formulas that it prints for them."""

from pathlib import Path

import msgspec
import pytest

from gossip.builtin.spec import load
from gossip.deploy.planning import estimate
from gossip.deploy.planning.estimate import advice, lines, plan, trainer_threads

FOLDER = Path(__file__).parents[2] / "deploy" / "experiments"


@pytest.mark.slow
def test_printed_formulas_match_the_estimate() -> None:
    result = plan(load(FOLDER / "two-machines.toml"), nodes=2, seconds=0.3)
    traffic = result["traffic"]
    memory = result["memory"]
    timing = result["time"]
    bytes_per_s = traffic["exchange_bytes"] * traffic["exchanges_per_s"] + traffic["membership"] + traffic["heartbeat"]
    assert traffic["up_per_hour"] == pytest.approx(3600 * bytes_per_s)
    # The training state ("working") and its checkpoint copy hold 7 float32 vectors, or 28 bytes per parameter.
    assert memory["working"] + memory["checkpoint"] == pytest.approx(28 * result["parameters"], rel=0.02)
    assert timing["seconds"] == pytest.approx(timing["samples"] / (2 * timing["samples_per_s"]))
    text = lines(result)
    assert max(map(len, text)) <= 80
    assert f"{result['parameters']:,} parameters" in text[0]


@pytest.mark.slow
def test_traffic_falls_on_iid_data() -> None:
    """On IID data, nodes average less often later in a run. The output must say that traffic will then be lower."""
    iid = plan(load(FOLDER / "two-machines.toml", {"data.partition": "iid"}), nodes=2, seconds=0.2)
    assert iid["pace"]["slows_down"] and any("late in the run less" in line for line in lines(iid))
    non_iid = plan(load(FOLDER / "two-machines.toml"), nodes=2, seconds=0.2)
    assert not non_iid["pace"]["slows_down"] and not any("late in the run" in line for line in lines(non_iid))


def test_upload_cap_and_latency_limit_traffic() -> None:
    """A node has at most four model exchanges in flight, so a 1 s round trip allows four exchanges per second."""
    experiment = load(FOLDER / "two-machines.toml")
    capped = plan(experiment.on_this_machine(upload="20 kB/s"), nodes=8, seconds=0.2)["traffic"]
    assert capped["up_per_s"] == pytest.approx(20_000)
    high_latency = plan(experiment, nodes=8, seconds=0.2, round_trip_s=1.0)["traffic"]
    assert high_latency["exchanges_per_s"] <= 4.0


def test_one_node_alone_sends_nothing() -> None:
    traffic = plan(load(FOLDER / "two-machines.toml"), nodes=1, seconds=0.2)["traffic"]
    assert traffic["up_per_s"] == 0


def test_nodes_that_share_a_machine_share_its_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without --slots each node has one core. A thread count in the experiment file overrides the equal share."""
    monkeypatch.setattr(estimate, "training_cores", lambda: 8)
    experiment = load(FOLDER / "two-machines.toml")
    assert [trainer_threads(experiment, slots) for slots in (0, 1, 3, 16)] == [1, 8, 2, 1]
    pinned = msgspec.structs.replace(experiment, node=msgspec.structs.replace(experiment.node, threads=3))
    assert trainer_threads(pinned, 4) == 3


def test_shared_sample_is_advised_only_for_non_iid_data() -> None:
    """Sharing 1% of the data among all nodes is not advised for IID data, or if sharing is already configured."""
    non_iid = {"data.partition": "classes(3)"}
    assert any('share = "1%"' in line for line in advice(load("mnist-mlp", non_iid)))
    for changes in ({"data.partition": "iid"}, non_iid | {"data.share": "5%"}):
        assert not advice(load("mnist-mlp", changes))
