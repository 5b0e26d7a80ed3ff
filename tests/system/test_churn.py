"""Tests that a swarm keeps training while nodes join, are killed or diverge."""

import statistics

import pytest
from gate import Gate
from node_inputs import Start, WriteSpec

# The final accuracy if no node is killed, from `gossip simulate --nodes 6 --step 10ms --together`.
BASELINE_ACCURACY = 0.95


@pytest.mark.slow
def test_newcomer_matches_the_swarm_and_survivors_finish_after_kills(
    start_node: Start, write_spec: WriteSpec, gate: Gate
) -> None:
    """A sixth node joins mid-run. Then the first three nodes are killed, and the rest still reach the baseline."""
    spec = write_spec(model_preset="mlp", data_shards=6, train_samples=160_000)
    nodes = [start_node(spec, "--shard", 0, prefix=gate.prefix)]
    nodes += [start_node("--join", nodes[0].ticket(), "--shard", shard, prefix=gate.prefix) for shard in range(1, 5)]
    gate.train(nodes, 450)  # 45 % of the run
    joiner = start_node("--join", nodes[1].ticket(), "--shard", 5, prefix=gate.prefix)
    gate.train([*nodes, joiner], 500)
    first_eval = joiner.wait_for("evaluated", 60.0, lambda event: event["step"] > 0)
    peer_accuracies = [
        min(node.all("evaluated"), key=lambda e: abs(e["t"] - first_eval["t"]))["accuracy"] for node in nodes
    ]
    print(f"joiner {first_eval['accuracy']:.3f} after {first_eval['step']} own steps, the others {peer_accuracies}")
    assert statistics.fmean(peer_accuracies) >= 0.9  # matching the peers is meaningful only if they are accurate
    assert first_eval["accuracy"] >= min(peer_accuracies) - 0.02

    for node in nodes[:3]:
        node.process.kill()
    gate.open()
    for node in (*nodes[3:], joiner):
        assert node.wait(120) == 0, node.diagnostics()
        assert all(event["why"].startswith("the run is over: ") for event in node.all("leaving"))
        assert node.all("finished")[-1]["accuracy"] >= BASELINE_ACCURACY - 0.01


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
def test_non_finite_loss_stops_the_node_with_an_error(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """It prints a one-line error, exits with status 1, and saves no model of NaNs."""
    spec = write_spec(model_preset="mlp", train_learning_rate=100, train_warmup=0.0, train_momentum=0.99)
    node = start_node(spec)
    assert node.wait(60) == 1
    line = node.err.read_text()
    assert line.startswith("gossip: the loss became ")
    assert "first in layer " in line or "first in the loss itself" in line
    assert "a smaller learning rate may help" in line
    assert line.count("\n") == 1
    assert not (node.run / "model.safetensors").exists()

    swarm = start("train", spec, "--nodes", 2, name="swarm")
    assert swarm.wait(60) == 1
    line = swarm.err.read_text()
    assert line.count("\n") == 1
    assert "no node finished the run" in line
    assert "the loss became" in line
    assert "failed: the loss became" in swarm.out.read_text()
