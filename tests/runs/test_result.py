"""Tests for aggregating the nodes' results, and for the single-shard baseline."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.data.store import load_dataset
from gossip.history import NodeHistory
from gossip.runs import RunFolder, result
from gossip.spec import load
from gossip.training.building import model_of

SPEC = """
[data]
recipe = "glyphs"
partition = "classes(3)"
shards = 4
[model]
preset = "mlp"
[train]
learning_rate = 0.03
"""


def child(name: str, *events: dict[str, Any]) -> NodeHistory:
    made = NodeHistory(name, 0, began_at=100.0)
    for event in events:
        made.on_event(event)
    return made


TRAINING = {"event": "training", "t": 101.5}
RESULT = {
    "event": "finished",
    "t": 109.0,
    "steps": 10,
    "samples": 320,
    "accuracy": 0.9,
    "bytes_sent": 7,
    "bytes_received": 8,
    "exchanges": 2,
    "exchanges_failed": 1,
    "longest_gap_s": 0.1,
    "swarm_samples": 500,
    "bytes_by_kind": {"state": {"sent": 3, "received": 4}, "exchange": {"sent": 4, "received": 4}},
    "lz4_gain_by_kind": {"planes": {"raw": 100, "stored": 25}},
}
STATUS = {
    "event": "status", "t": 102.0, "step": 5, "samples": 160, "accuracy": -1.0, "bytes_sent": 2, "bytes_received": 1,
}  # fmt: skip
KILLED = {"event": "killed", "t": 105.0}
FAILED = {"event": "failed", "t": 101.0, "why": "the loss became nan"}


def test_a_shard_of_three_digits_is_worth_three_digits(tmp_path: Path) -> None:
    (tmp_path / "small.toml").write_text(SPEC)
    experiment = load(tmp_path / "small.toml")
    dataset = load_dataset(experiment.recipe)
    accuracy = result.train_alone(experiment, dataset, shard=1, steps=150)
    assert 0.2 < accuracy <= 0.35


def test_a_node_that_finished_reports_what_it_said_and_one_that_was_killed_what_was_last_heard() -> None:
    """A killed node has no final result, so its row comes from its last status."""
    whole = result._node_result(child("n0", TRAINING, RESULT), 100.0)
    assert (whole["steps"], whole["accuracy"], whole["joined_at"], whole["left"]) == (10, 0.9, 1.5, None)
    killed = result._node_result(child("n1", TRAINING, STATUS, KILLED), 100.0)
    assert (killed["steps"], killed["samples"], killed["bytes_sent"]) == (5, 160, 2)
    assert (killed["accuracy"], killed["left"]) == (None, 5.0)
    never = result._node_result(child("n2", FAILED), 100.0)
    assert (never["steps"], never["joined_at"]) == (0, None)


def test_a_node_that_failed_says_why_and_one_that_never_trained_has_no_accuracy() -> None:
    failed = result._node_result(child("n1", FAILED), 100.0)
    assert failed["why"] == "the loss became nan"
    idle = result._node_result(
        child("n2", RESULT | {"outcome": "left", "why": "stopped", "steps": 0, "accuracy": 0.0975}), 100.0
    )
    assert (idle["accuracy"], idle["why"]) == (None, "")


def test_bytes_and_gains_add_up_over_nodes() -> None:
    """A killed node reports only its total traffic."""
    children = [child("n0", RESULT), child("n1", RESULT), child("n2", STATUS, KILLED)]
    assert result._bytes_by_kind(children) == {
        "exchange": {"sent": 8, "received": 8},
        "state": {"sent": 6, "received": 8},
        "unsorted": {"sent": 2, "received": 1},
    }
    assert result._gains(children) == {"planes": {"raw": 200, "stored": 50, "ratio": 4.0}}


def test_the_mean_of_models_is_summed_wide() -> None:
    """Half of float32's digits would be lost in a long sum of equal numbers."""
    models = [np.full(4, 1.0 + 2.0**-23, np.float32)] * 1000
    mean = result._mean(models)
    assert mean.dtype == np.float32
    assert (mean == models[0]).all()


@pytest.mark.parametrize(
    ("accuracies", "mean_accuracy", "saved"),
    [((0.9, 0.95), 0.1, "n1"), ((0.9, 0.95), 0.88, ""), ((0.3, 0.95), 0.6, ""), ((None, 0.95), 0.1, "")],
)
def test_a_mean_that_is_far_worse_than_every_model_is_not_what_a_run_leaves(
    tmp_path: Path, own: tuple[float | None, float], of_mean: float, saved: str
) -> None:
    """The average of two diverged models may be at chance level. Killed nodes are ignored."""
    (tmp_path / "small.toml").write_text(SPEC)
    experiment = load(tmp_path / "small.toml")
    model, run = model_of(experiment), RunFolder.create(experiment, tmp_path / "run")
    models = {"n0": model.init(1), "n1": model.init(2)}
    mean = result._mean(list(models.values()))
    run.save_model(model, mean, experiment)
    nodes = [{"id": name, "accuracy": each} for name, each in zip(("n0", "n1", "killed"), (*own, 0.99), strict=True)]
    found = {"nodes": nodes, "accuracy_of_mean_model": of_mean}
    told = result.keep_best_if_apart(found, experiment, run, models, model, load_dataset(experiment.recipe))
    assert told.get("saved_instead") == ({"node": saved, "accuracy": 0.95} if saved else None)
    assert np.array_equal(run.load_model(model), models.get(saved, mean))
