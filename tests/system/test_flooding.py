"""Tests that an authorized member cannot stall a node by flooding it with messages or connections.

A node logs "exchange_mixed" after an exchange.
"""

import sys
from contextlib import closing

import pytest
from node_inputs import Start, WriteSpec

from harness.live import flooding_member
from harness.live.processes import GossipProcess

KINDS = ("junk", "payloads", "parts", "links")  # the attacks that flooding_member.py implements
FLOOD_S = 300.0  # longer than a test waits


def flood(start: Start, node: GossipProcess, kind: str, source: str) -> closing[GossipProcess]:
    """Flood the node from the IP address `source` while the block runs."""
    return closing(start(node.ticket(), kind, FLOOD_S, source, program=(sys.executable, flooding_member.__file__)))


@pytest.mark.slow
def test_members_that_flood_are_cut_off_and_training_goes_on(
    start: Start, start_node: Start, write_spec: WriteSpec
) -> None:
    """Each kind of flood is tried in turn, with its own key and loopback address."""
    node = start_node(write_spec(), name="node")
    member = start_node("--join", node.ticket(), name="member")
    member.wait_for("exchange_mixed")
    known_keys = {member.key()}
    for number, kind in enumerate(KINDS):
        with flood(start, node, kind, f"127.0.0.{2 + number}"):
            flooder = node.wait_for("link_up", when=lambda event: event["peer"] not in known_keys)["peer"]
            cutoff = node.wait_for("peer_cut_off", when=lambda event: event["peer"] not in known_keys)
            assert cutoff["peer"] == flooder, kind
            for process in (node, member):  # a later exchange proves that the node is still training
                process.wait_for("exchange_mixed", when=lambda event, cutoff=cutoff: event["t"] > cutoff["t"] + 0.5)
        assert f"{flooder} is cut off" in node.out.read_text() + node.err.read_text()
        known_keys.add(flooder)
    assert not [event for event in node.all("link_down") if event["peer"] == member.key()]
