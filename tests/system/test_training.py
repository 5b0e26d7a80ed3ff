"""Tests that a local swarm of processes learns, and reports its result as text and JSON.

"accuracy_alone_max" is the best accuracy of a baseline that trains on one node's data without any averaging.
"""

import json
import os
import re
from pathlib import Path
from typing import Any

import pytest
from node_inputs import PACED_NODES, Start, WriteSpec, draw_digit

from gossip.node.observe import read_events
from harness.live.paced import STEP_S

EXPERIMENTS = Path(__file__).parents[2] / "deploy" / "experiments"

RESULT_KEYS = {
    "accuracy_mean",
    "accuracy_min",
    "accuracy_alone_max",
    "seconds",
    "samples",
    "nodes",
    "bytes_by_kind",
    "lz4_gain_by_kind",
}
NODE_KEYS = {
    "id",
    "steps",
    "accuracy",
    "bytes_sent",
    "bytes_received",
    "exchanges",
    "exchanges_failed",
    "longest_gap_s",
    "joined_at",
    "left",
}


@pytest.fixture
def mnist() -> str:
    folder = os.environ.get("GOSSIP_DATA", "")
    if not folder or not list(Path(folder).glob("**/train-images-idx3-ubyte*")):
        pytest.skip("needs the MNIST files: set GOSSIP_DATA to the folder that holds them")
    return folder


def check_result(result: dict[str, Any]) -> None:
    """Assert that a result has all documented keys, and that its totals are consistent."""
    assert result.keys() >= RESULT_KEYS
    for node in result["nodes"]:
        assert node.keys() >= NODE_KEYS
    assert result["samples"] == sum(node["samples"] for node in result["nodes"])
    assert {"exchange", "membership", "state"} <= result["bytes_by_kind"].keys()
    total = sum(counts["sent"] for counts in result["bytes_by_kind"].values())
    assert total == sum(node["bytes_sent"] for node in result["nodes"])
    for gain in result["lz4_gain_by_kind"].values():
        assert gain["stored"] <= gain["raw"]


@pytest.mark.slow
def test_swarm_outlives_its_first_node_and_still_lets_others_in(start_node: Start, write_spec: WriteSpec) -> None:
    """A newcomer joins with the second node's ticket, and learns that the first node is dead."""
    first = start_node(write_spec(), name="first")
    second = start_node("--join", first.ticket(), name="second")
    second.wait_for("training")
    ticket = second.ticket()
    first.process.kill()
    second.wait_for("member_dead")
    third = start_node("--join", ticket, name="third")
    third.wait_for("training")
    third.wait_for("exchange_mixed")
    assert third.all("member_dead")
    for node in (second, third):
        node.interrupt()
        assert node.wait() == 0, node.diagnostics()


@pytest.mark.soak
def test_short_run_includes_all_nodes_and_ends_near_its_sample_budget(
    start: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """The first node must wait for the others, or a short run could be over before the last one joins."""
    spec = write_spec(train_samples=40_000)
    result = start("train", spec, "--nodes", 4, "--alone-steps", 0, "--json", **PACED_NODES).result(60)
    assert [node["end"] for node in result["nodes"]] == ["finished"] * 4
    assert all(node["steps"] for node in result["nodes"])
    events = list(read_events(tmp_path / "runs/test/events.jsonl"))
    ready, training = ([event["t"] for event in events if event["event"] == name] for name in ("ready", "training"))
    assert len(ready) == 4 and max(ready) <= min(training)
    # Progress counts the work of one round trip ahead, which on a busy machine may take a quarter of a second.
    missing_max = 0.25 * 4 * 32 / STEP_S
    assert 40_000 - missing_max <= result["samples"] <= 1.2 * 40_000
    check_result(result)

    evaluation = start("eval", "test", "--json").result()
    assert evaluation["accuracy"] == result["accuracy_of_mean_model"]
    assert sum(map(sum, evaluation["confusion"])) == evaluation["samples"]
    node_evaluation = start("eval", tmp_path / "runs/test/nodes/n2", "--json").result()
    assert node_evaluation["accuracy"] == result["nodes"][2]["accuracy"]


@pytest.mark.slow
def test_very_short_run_warns_once(start: Start, write_spec: WriteSpec) -> None:
    """Nodes need 0.1 s to notice the end. With small batches, a fast CPU makes hundreds of steps in that time."""
    run = start("train", str(write_spec(model_preset="mlp", train_batch=2048, train_samples=4096)), "--nodes", "2")
    assert run.wait(60.0) == 0
    assert run.out.read_text().count("the run ended after only") == 1, run.diagnostics()


@pytest.mark.slow
def test_run_ends_at_its_time_limit(start_node: Start, write_spec: WriteSpec) -> None:
    result = start_node(write_spec(train_time="1 s"), "--json").result(60)
    assert (result["outcome"], result["why"]) == ("finished", "the run is over: its time limit of 1 s has passed")


def test_single_node_result_matches_eval_and_predict_works(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """A swarm of one node trains and reports like any other."""
    node = start_node(write_spec(model_preset="mlp", train_samples=100_000), "--json", prefix=(), forks=None)
    result = node.result(30)
    assert result["why"].startswith("the run is over: ")
    evaluation = start("eval", node.run, "--json").result()
    assert evaluation["accuracy"] == result["accuracy"]
    assert sum(map(sum, evaluation["confusion"])) == evaluation["samples"]

    draw_digit("4").save(tmp_path / "digit.png")
    prediction = start("predict", node.run, "digit.png", "--json").result()
    assert prediction["class"] == "4"
    assert sum(prediction["probabilities"].values()) == pytest.approx(1.0, abs=1e-3)


@pytest.mark.soak
def test_four_nodes_learn_all_digits_of_mnist_from_three_each(start: Start, mnist: str, tmp_path: Path) -> None:
    """The tutorial's first experiment, with 4 % of its samples."""
    text, count = re.subn(r"(?m)^samples = [0-9_]+", "samples = 160_000", (EXPERIMENTS / "mnist-mlp.toml").read_text())
    assert count == 1
    (tmp_path / "short.toml").write_text(text)
    result = start("train", "short.toml", "--nodes", 4, "--alone-steps", 200, "--json", GOSSIP_DATA=mnist).result(230)
    print({key: result[key] for key in ("accuracy_min", "accuracy_alone_max")})
    assert result["accuracy_min"] >= 0.85
    assert result["accuracy_alone_max"] <= 0.35


@pytest.mark.soak
@pytest.mark.parametrize(("experiment", "accuracy_min"), [("mnist-mlp", 0.96), ("mnist-lenet", 0.987)])
def test_shipped_mnist_experiments_reach_their_documented_accuracy(
    start: Start, mnist: str, experiment: str, accuracy_min: float
) -> None:
    """Both experiments run at their full length."""
    command = start("train", EXPERIMENTS / f"{experiment}.toml", "--nodes", 4, "--json", GOSSIP_DATA=mnist)
    result = command.result(115)
    check_result(result)
    accuracies = [node["accuracy"] for node in result["nodes"]]
    print(experiment, json.dumps({k: result[k] for k in ("accuracy_mean", "accuracy_alone_max", "seconds")}))
    assert min(accuracies) >= accuracy_min, accuracies
    if experiment == "mnist-mlp":
        assert result["accuracy_alone_max"] <= 0.35
