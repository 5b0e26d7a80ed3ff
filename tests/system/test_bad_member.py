"""What one bad member does to honest ones, with real processes: as `gossip simulate --bad` plays it."""

from __future__ import annotations

import statistics

import pytest
from bad_node import bad
from processes import GossipProcess, Start, WriteSpec

HONEST = 4
AT_LEAST = 0.8  # median accuracy of the honest members at the end: usually above 0.96, and 0.2 to 0.3 undefended
SAMPLES = 200_000


def accuracy_at_the_end(node: GossipProcess) -> float:
    """On held-out samples; 0 for a node that ended without a model."""
    node.wait(120.0)
    ends = [event for event in node.all("finished") if event["outcome"] == "finished"]
    return ends[0]["accuracy"] if ends else 0.0


@pytest.mark.slow
def test_honest_members_outlive_a_bad_one(start_node: Start, write_spec: WriteSpec) -> None:
    """Four train with it. All join at once, so it may be the first peer that one of them meets."""
    spec = write_spec(train_samples=SAMPLES)
    first = start_node(spec, name="honest0", prefix=())
    ticket = first.ticket()
    honest = [first, *(start_node("--join", ticket, name=f"honest{number}", prefix=()) for number in range(1, HONEST))]
    liar = start_node("--join", ticket, name="bad", prefix=bad("flip"))
    found = {node.name: accuracy_at_the_end(node) for node in honest}
    assert any(event["blocks_failed"] < event["blocks"] for event in liar.all("exchange_mixed")), "it took no part"
    assert statistics.median(found.values()) >= AT_LEAST, found
