"""Tests for aggregating the nodes' results, and for the single-shard baseline.

The baseline trains on one shard without any peers.
"""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.builtin.runs import result
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import load_parameters, save_model
from gossip.builtin.spec import load
from gossip.builtin.training.building import build_experiment_model
from gossip.data.store import load_dataset
from gossip.node.history import NodeHistory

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


def make_history(name: str, *events: dict[str, Any]) -> NodeHistory:
    history = NodeHistory(name, 0, began_at=100.0)
    for event in events:
        history.on_event(event)
    return history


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
    # Bytes before ("raw") and after ("stored") compression, by kind of message part.
    "lz4_gain_by_kind": {"planes": {"raw": 100, "stored": 25}},
}
STATUS = {
    "event": "status", "t": 102.0, "step": 5, "samples": 160, "accuracy": -1.0, "bytes_sent": 2, "bytes_received": 1,
}  # fmt: skip
KILLED = {"event": "killed", "t": 105.0}
FAILED = {"event": "failed", "t": 101.0, "why": "the loss became nan"}


def test_baseline_on_three_of_ten_classes_reaches_about_30_percent(tmp_path: Path) -> None:
    (tmp_path / "small.toml").write_text(SPEC)
    experiment = load(tmp_path / "small.toml")
    dataset = load_dataset(experiment.recipe)
    accuracy = result.train_alone(experiment, dataset, shard=1, steps=150)
    assert 0.2 < accuracy <= 0.35


def test_node_result_uses_the_last_reported_metrics() -> None:
    """A killed node has no final result, so its row comes from its last status.

    "left" is the time at which a node ended without completing the run.
    """
    finished = result._node_result(make_history("n0", TRAINING, RESULT), 100.0)
    assert (finished["steps"], finished["accuracy"], finished["joined_at"], finished["left"]) == (10, 0.9, 1.5, None)
    killed = result._node_result(make_history("n1", TRAINING, STATUS, KILLED), 100.0)
    assert (killed["steps"], killed["samples"], killed["bytes_sent"]) == (5, 160, 2)
    assert (killed["accuracy"], killed["left"]) == (None, 5.0)
    never_joined = result._node_result(make_history("n2", FAILED), 100.0)
    assert (never_joined["steps"], never_joined["joined_at"]) == (0, None)


def test_node_result_has_the_failure_reason_and_no_accuracy_without_steps() -> None:
    failed = result._node_result(make_history("n1", FAILED), 100.0)
    assert failed["why"] == "the loss became nan"
    idle = result._node_result(
        make_history("n2", RESULT | {"outcome": "left", "why": "stopped", "steps": 0, "accuracy": 0.0975}), 100.0
    )
    assert (idle["accuracy"], idle["why"]) == (None, "")


def test_traffic_and_compression_are_summed_over_nodes() -> None:
    """A killed node reports only its total traffic."""
    histories = [make_history("n0", RESULT), make_history("n1", RESULT), make_history("n2", STATUS, KILLED)]
    assert result._bytes_by_kind(histories) == {
        "exchange": {"sent": 8, "received": 8},
        "state": {"sent": 6, "received": 8},
        "unsorted": {"sent": 2, "received": 1},
    }
    assert result._compression_by_kind(histories) == {"planes": {"raw": 200, "stored": 50, "ratio": 4.0}}


def test_model_mean_accumulates_in_float64() -> None:
    """Summing 1,000 models in float32 would round away the low bits of the parameters."""
    models = [np.full(4, 1.0 + 2.0**-23, np.float32)] * 1000
    mean = result._mean(models)
    assert mean.dtype == np.float32
    assert (mean == models[0]).all()


@pytest.mark.parametrize(
    ("accuracies", "mean_accuracy", "saved"),
    [((0.9, 0.95), 0.1, "n1"), ((0.9, 0.95), 0.88, ""), ((0.3, 0.95), 0.6, ""), ((None, 0.95), 0.1, "")],
)
def test_best_model_replaces_a_much_worse_mean(
    tmp_path: Path, accuracies: tuple[float | None, float], mean_accuracy: float, saved: str
) -> None:
    """The average of two diverged models may be at chance level. Killed nodes are ignored.

    `saved` names the node whose model should be saved, or is "" if the average should be kept.
    """
    (tmp_path / "small.toml").write_text(SPEC)
    experiment = load(tmp_path / "small.toml")
    model = build_experiment_model(experiment)
    run = create_folder(experiment, tmp_path / "run")
    models = {"n0": model.init(1), "n1": model.init(2)}
    mean = result._mean(list(models.values()))
    save_model(run, model, mean, experiment)
    nodes = [
        {"id": name, "accuracy": accuracy_value}
        for name, accuracy_value in zip(("n0", "n1", "killed"), (*accuracies, 0.99), strict=True)
    ]
    run_result = {"nodes": nodes, "accuracy_of_mean_model": mean_accuracy}
    fields = result.save_best_if_diverged(run_result, experiment, run, models, model, load_dataset(experiment.recipe))
    assert fields.get("saved_instead") == ({"node": saved, "accuracy": 0.95} if saved else None)
    assert np.array_equal(load_parameters(run.model, model), models.get(saved, mean))
