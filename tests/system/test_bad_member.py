"""Tests with real processes that honest nodes still learn when one peer sends malicious model updates.

`gossip simulate --bad` runs the same scenario in simulation.
"""

import statistics

import pytest
from gate import Gate
from node_inputs import Start, WriteSpec

from harness.live.bad_node import attacker_prefix
from harness.live.processes import GossipProcess

HONEST_NODES = 4
# Lower bound on the honest nodes' median accuracy. The median is about 0.9, but only 0.1 if the checks on peers'
# updates are disabled.
ACCURACY_MIN = 0.8
STEPS = 600  # of each node


def final_accuracy(node: GossipProcess) -> float:
    """Return a node's final held-out accuracy, or 0 if it ended without a model."""
    node.wait(120.0)
    finish_events = [event for event in node.all("finished") if event["outcome"] == "finished"]
    return finish_events[0]["accuracy"] if finish_events else 0.0


@pytest.mark.soak
def test_honest_members_stay_accurate_despite_an_attacker(start_node: Start, write_spec: WriteSpec, gate: Gate) -> None:
    """The attacker takes part from the first step to the last."""
    spec = write_spec(train_samples=(HONEST_NODES + 1) * STEPS * 32, train_batch=32)
    first = start_node(spec, name="honest0", prefix=gate.prefix)
    ticket = first.ticket()
    attacker = start_node("--join", ticket, name="bad", prefix=(*gate.prefix, *attacker_prefix("flip")))
    honest = [
        first,
        *(start_node("--join", ticket, name=f"honest{n}", prefix=gate.prefix) for n in range(1, HONEST_NODES)),
    ]
    gate.train([*honest, attacker], STEPS - 50)
    gate.open()
    accuracies = {node.name: final_accuracy(node) for node in honest}
    # At least one block of the attacker's parameters must have been averaged, or the test would prove nothing.
    assert any(event["blocks_failed"] < event["blocks"] for event in attacker.all("exchange_mixed")), (
        "the attacker never exchanged"
    )
    assert statistics.median(accuracies.values()) >= ACCURACY_MIN, accuracies
