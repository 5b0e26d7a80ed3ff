"""Tests the defence against one malicious member with real processes, like `gossip simulate --bad`."""

from __future__ import annotations

import statistics

import pytest
from bad_node import bad
from processes import GossipProcess, Start, WriteSpec

HONEST = 4
AT_LEAST = 0.8  # for the honest members' median: usually above 0.96, and 0.2 to 0.3 without the defence
SAMPLES = 200_000


def accuracy_at_the_end(node: GossipProcess) -> float:
    """Return a node's final held-out accuracy, or 0 if it ended without a model."""
    node.wait(120.0)
    ends = [event for event in node.all("finished") if event["outcome"] == "finished"]
    return ends[0]["accuracy"] if ends else 0.0


@pytest.mark.slow
def test_honest_members_outlive_a_bad_one(start_node: Start, write_spec: WriteSpec) -> None:
    """All nodes join at once, so the attacker may be the first peer that an honest node meets."""
    spec = write_spec(train_samples=SAMPLES)
    first = start_node(spec, name="honest0", prefix=())
    ticket = first.ticket()
    honest = [first, *(start_node("--join", ticket, name=f"honest{number}", prefix=()) for number in range(1, HONEST))]
    liar = start_node("--join", ticket, name="bad", prefix=bad("flip"))
    found = {node.name: accuracy_at_the_end(node) for node in honest}
    assert any(event["blocks_failed"] < event["blocks"] for event in liar.all("exchange_mixed")), (
        "the attacker never exchanged"
    )
    assert statistics.median(found.values()) >= AT_LEAST, found
