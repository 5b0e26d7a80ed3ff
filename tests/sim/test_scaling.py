"""Tests learning-rate scaling (`train.scaling = "members"`) and the time cost of exchanges in simulations.

With this setting, the learning rate is multiplied by a `rate_scale` that grows with the number of nodes, and shrinks if
exchanges are rare or the weights move fast.
"""

import statistics
from pathlib import Path
from typing import Any

import pytest

import gossip
from gossip.node.observe import read_events

SPEC = """
[data]
shards = 6
[model]
layers = ["dense 32", "relu", "dense classes"]
[train]
samples = 18_000
learning_rate = 0.008
"""
SCALED = {"train.scaling": "members"}


@pytest.fixture
def spec(tmp_path: Path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(SPEC)
    return path


def simulate(spec: Path, name: str, changes: dict[str, Any], **extra_options: Any) -> gossip.Run:
    options = {"nodes": 6, "step_s": 0.02, "together": True, "folder": spec.parent / name} | extra_options
    return gossip.simulate(spec, changes, **options)


def rate_scales(run: gossip.Run) -> list[float]:
    events = read_events(run.folder / "events.jsonl")
    return [event["rate_scale"] for event in events if event["event"] == "status" and event["step"] > 40]


@pytest.mark.slow
def test_recipe_gives_one_nodes_accuracy_sooner_from_more_samples(spec: Path) -> None:
    alone = simulate(spec, "alone", {"data.shards": 1}, nodes=1)
    swarm = simulate(spec, "swarm", {"train.scaling": "recipe"})
    assert swarm.result["accuracy_mean"] > alone.result["accuracy_mean"] - 0.01
    assert swarm.result["virtual_s"] < 0.55 * alone.result["virtual_s"]
    assert sum(node["samples"] for node in swarm.nodes) > 1.2 * 18_000
    statuses = [event for event in read_events(swarm.folder / "events.jsonl") if event["event"] == "status"]
    assert 0 < statuses[-1]["signal_share"] < 0.5 and {"rise", "signal"} & {event["rate_bound"] for event in statuses}


@pytest.mark.soak
def test_rate_scaling_lowers_error_at_equal_samples(spec: Path) -> None:
    plain, scaled = simulate(spec, "plain", {}), simulate(spec, "scaled", SCALED)
    assert set(rate_scales(plain)) == {1.0} and 3 < max(rate_scales(scaled)) <= 6
    assert 1 - scaled.result["accuracy_min"] < 0.7 * (1 - plain.result["accuracy_min"])


@pytest.mark.soak
def test_upload_cap_is_respected_and_lowers_rate_scale(spec: Path) -> None:
    changes = SCALED | {"train.learning_rate": 0.03, "train.samples": 30_000}
    uncapped, capped = simulate(spec, "free", changes), simulate(spec, "capped", changes | {"node.upload": "20 kB/s"})
    sent = [max(node["bytes_sent"] for node in run.nodes) / run.result["seconds"] for run in (uncapped, capped)]
    assert sent[0] > 60_000 and sent[1] < 24_000
    capped_scales = rate_scales(capped)
    uncapped_scales = rate_scales(uncapped)
    assert sum(capped_scales) / len(capped_scales) < 0.8 * sum(uncapped_scales) / len(uncapped_scales)


@pytest.mark.soak
def test_rate_that_is_high_already_is_raised_less(spec: Path) -> None:
    usual, high = (simulate(spec, str(rate), SCALED | {"train.learning_rate": rate}) for rate in (0.008, 0.5))
    assert statistics.median(rate_scales(high)) < 4.5 < statistics.median(rate_scales(usual))
    assert high.result["accuracy_min"] > usual.result["accuracy_min"] - 0.02


@pytest.mark.slow
def test_exchanges_slow_down_steps(spec: Path) -> None:
    def step_s(every_steps: int) -> float:
        changes = {"exchange.every_steps": every_steps, "train.samples": 10_000}
        run = simulate(spec, f"every-{every_steps}", changes, nodes=2, workload="quadratic", speed_spread=1.0)
        # A node emits "settling" when it stops training.
        ends = [event for event in read_events(run.folder / "events.jsonl") if event["event"] == "settling"]
        return float(ends[0]["t"] / ends[0]["step"])

    assert 0.0202 < step_s(1_000) < 0.021, "the defence's gradients are charged too"
    assert 0.0215 < step_s(2) < 0.024


def test_scaling_changes_experiment_hash_only_when_enabled(spec: Path) -> None:
    """Older versions lack this setting, and must still agree on the experiment's hash."""
    plain, off, on = (gossip.experiment(spec, changes) for changes in ({}, {"train.scaling": "none"}, SCALED))
    assert b"scaling" not in plain.canonical() and plain.hash == off.hash != on.hash
