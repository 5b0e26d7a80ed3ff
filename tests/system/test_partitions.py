"""Tests real nodes under network partitions, firewalls that block incoming connections, and process suspension.

A node logs "exchange_mixed" after an exchange.

tests/sim/test_swarm.py checks in simulation how quickly nodes detect these failures.
"""

import signal
import time

import pytest
from namespaces import cut_off, machines, outbound_only, remove_firewall, start_on
from node_inputs import Start, WriteSpec

from gossip.node.history import Event
from gossip.swarm.protocol.members.membership import SUSPICION_S
from harness.live.paced import PACED
from harness.live.processes import GossipProcess, wait_until


def wait_for_members(nodes: list[GossipProcess], count: int, within_s: float) -> None:
    for node in nodes:
        node.wait_for("training", 60)
    wait_until(lambda: all(latest_status(node)["members"] == count for node in nodes), within_s, f"all see {count}")


def latest_status(node: GossipProcess) -> Event:
    statuses = node.all("status")
    return statuses[-1] if statuses else {"members": 0, "step": 0, "distance": 0.0, "t": 0.0}


@pytest.mark.soak
@pytest.mark.root
def test_nodes_that_only_dial_out_take_part_fully(start_node: Start, write_spec: WriteSpec) -> None:
    """Two of four nodes are behind firewalls. One is told not to listen, and the other detects it is unreachable.

    Both nodes start and answer exchanges. tests/sim/test_reachability.py checks that they exchange as often as
    reachable nodes.
    """
    with machines(4) as hosts:
        firewalled = hosts[2:]
        for host in firewalled:
            outbound_only(host)
        nodes = start_on(hosts[:2], start_node, write_spec())
        ticket = nodes[0].ticket()
        non_listening, listening = (
            start_node("--join", ticket, "--listen", listen, prefix=(*host.prefix, *PACED), name=name)
            for host, name, listen in zip(
                firewalled, ("non-listening", "listening"), ("none", "tcp://0.0.0.0:7700"), strict=True
            )
        )
        nodes += [non_listening, listening]
        wait_for_members(nodes, 4, 60)
        verdict = listening.wait_for("reachability", 60)
        assert (verdict["code"], verdict["address"]) == ("UNREACHABLE", f"{firewalled[1].ip}:7700")
        listening.wait_for_text(f"others cannot dial this node at {firewalled[1].ip}:7700")
        assert non_listening.wait_for("started")["address"] == ""
        for node in (non_listening, listening):
            node.wait_for("status", 60, lambda event: min(event["exchanges"], event["exchanges_answered"]) >= 3)
        assert not any(node.all("member_dead") for node in nodes)


@pytest.mark.root
@pytest.mark.slow
def test_partitioned_swarm_merges_again(start_node: Start, write_spec: WriteSpec) -> None:
    """Packets are dropped silently. Each half declares the other dead and keeps training; later they reconverge."""
    with machines(4) as hosts:
        # Three classes each: the halves learn different things, and drift apart while they cannot exchange.
        non_iid = {"data_partition": "classes(3)", "data_shards": 4, "train_momentum": 0.0, "train_warmup": 0.0}
        nodes = start_on(hosts, start_node, write_spec(exchange_blocks=1.0, exchange_every_steps=16, **non_iid))
        wait_for_members(nodes, 4, 60)
        other_half = {
            node: {remote.key() for remote in (nodes[2:] if node in nodes[:2] else nodes[:2])} for node in nodes
        }
        cut_at = time.time()
        for host in hosts[:2]:
            cut_off(host, *hosts[2:])
        wait_for_members(nodes, 2, 30)
        for node, count in [(node, latest_status(node)["exchanges"]) for node in nodes]:
            assert {event["peer"] for event in node.all("member_dead")} == other_half[node]
            node.wait_for("status", when=lambda event, count=count: event["exchanges"] > count)

        healed_at = time.time()
        for host in hosts[:2]:
            remove_firewall(host)
        wait_for_members(nodes, 4, 30)
        for node in nodes:
            node.wait_for(
                "exchange_mixed", 30, lambda e, remote=other_half[node]: e["t"] > healed_at and e["peer"] in remote
            )

        def have_converged() -> bool:
            """Return whether the relative distance between peers' models is below half its peak since the partition."""
            peak = max(event["distance"] for node in nodes for event in node.all("status") if event["t"] > cut_at)
            return max(latest_status(node)["distance"] for node in nodes) < peak / 2

        wait_until(have_converged, 30, "the halves agree again")


@pytest.mark.soak
def test_briefly_suspended_node_is_not_declared_dead(start_node: Start, write_spec: WriteSpec) -> None:
    """After waking, it does not declare the others dead either. A temporary suspicion is allowed."""
    first = start_node(write_spec())
    nodes = [first, *(start_node("--join", first.ticket()) for _ in range(2))]
    wait_for_members(nodes, 3, 60)
    first.interrupt(signal.SIGSTOP)
    time.sleep(1.5)
    first.interrupt(signal.SIGCONT)
    suspicion_deadline = time.time() + SUSPICION_S  # a node that is still suspected then is declared dead
    for node in nodes:
        assert node.wait_for("status", when=lambda event: event["t"] > suspicion_deadline)["members"] == 3
        assert not node.all("member_dead")
