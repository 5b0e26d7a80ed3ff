"""Tests that a joining node gets the model even if a peer that serves it dies or sends corrupt weights."""

import sys
from pathlib import Path

import pytest
from node_inputs import Start, WriteSpec

LIAR = (sys.executable, str(Path(__file__).with_name("lying_node.py")))


@pytest.mark.soak
def test_download_completes_when_a_donor_is_killed(start_node: Start, write_spec: WriteSpec) -> None:
    """A donor is killed between two fragments. The other donor sends only the fragments that are still missing."""
    # A model of 3.3 million parameters is sent as 64 fragments, 6.6 MB in total. The download takes a few tenths of a
    # second, which leaves time to kill a donor in the middle of it.
    spec = write_spec(model_preset="", model_layers=["dense 4096", "relu", "dense 10"], data_shards=3, train_batch=64)
    first = start_node(spec, "--shard", 0, name="first")
    second = start_node("--join", first.ticket(), "--shard", 1, name="second")
    for node in (first, second):
        node.wait_for("training", 40.0)
        node.wait_for("status", 40.0, lambda event: event["step"] > 10 and event["members"] == 2)
    joiner = start_node("--join", second.ticket(), "--shard", 2, name="joiner")
    first.wait_for("fragment_given", 40.0, lambda event: event["peer"] != second.key())
    first.process.kill()
    received = joiner.wait_for("state_received", 40.0)
    joiner.wait_for("training")
    print(received["donors"], [event["why"] for event in joiner.all("fragment_lost")])
    assert received["donors"].get(second.key(), 0) >= 8, "the first donor was killed too late"
    assert sum(received["donors"].values()) <= 64 + 2  # 64 fragments, with a tolerance of two repeats
    joiner.wait_for("status", 40.0, lambda event: event["step"] > 10)


@pytest.mark.soak
def test_donor_with_corrupt_weights_is_distrusted(start_node: Start, write_spec: WriteSpec) -> None:
    """Weights that are 1,000 times too large would ruin the newcomer, and through it the swarm.

    The newcomer detects them by evaluating on held-out samples, before it trains on them or passes them on.
    """
    spec = write_spec(data_shards=3, train_warmup=0.0)
    honest = start_node(spec, "--shard", 0, name="honest")
    liar = start_node("--join", honest.ticket(), "--shard", 1, name="liar", prefix=LIAR)
    for node in (honest, liar):
        node.wait_for("status", 40.0, lambda event: event["step"] > 50 and event["members"] == 2)
    joiner = start_node("--join", honest.ticket(), "--shard", 2, name="joiner")
    distrusted = joiner.wait_for("donor_distrusted", 40.0)
    joiner.wait_for("training")
    print({name: distrusted[name] for name in ("loss", "loss_without", "loss_untrained", "fragments")})
    assert distrusted["peer"] == liar.key()
    assert list(joiner.all("state_received")[0]["donors"]) == [honest.key()]
    status = joiner.wait_for("status", 40.0, lambda event: event["step"] > 50)
    assert status["loss"] < distrusted["loss_untrained"]
