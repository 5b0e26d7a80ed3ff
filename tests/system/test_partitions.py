"""Tests real nodes whose network is cut, restored or one-way, or whose processes pause.

How soon they notice is measured by analysis/bench/failures.py, and checked in virtual time by tests/sim/test_swarm.py.
"""

from __future__ import annotations

import signal
import time

import pytest
from namespaces import cut_off, machines, open_up, outbound_only, start_on
from paced import PACED
from processes import GossipProcess, Start, WriteSpec, wait_until

from gossip.observe import Event
from gossip.protocol.members.membership import SUSPICION_S


def wait_for_members(nodes: list[GossipProcess], count: int, within_s: float) -> None:
    for node in nodes:
        node.wait_for("training", 60)
    wait_until(lambda: all(latest(node)["members"] == count for node in nodes), within_s, f"all see {count}")


def latest(node: GossipProcess) -> Event:
    found = node.all("status")
    return found[-1] if found else {"members": 0, "step": 0, "distance": 0.0, "t": 0.0}


@pytest.mark.root
@pytest.mark.slow
def test_nodes_that_only_dial_out_take_part_fully(start_node: Start, write_spec: WriteSpec) -> None:
    """Two of four nodes drop incoming connections. One is configured not to listen, and the other finds out itself.

    Both start and answer exchanges. tests/sim/test_reachability.py checks that they do so as often as the rest.
    """
    with machines(4) as places:
        hidden = places[2:]
        for place in hidden:
            outbound_only(place)
        nodes = start_on(places[:2], start_node, write_spec())
        ticket = nodes[0].ticket()
        says, finds = (
            start_node("--join", ticket, "--listen", listen, prefix=(*place.prefix, *PACED), name=name)
            for place, name, listen in zip(
                hidden, ("non-listening", "listening"), ("none", "tcp://0.0.0.0:7700"), strict=True
            )
        )
        nodes += [says, finds]
        wait_for_members(nodes, 4, 60)
        verdict = finds.wait_for("reachability", 60)
        assert (verdict["code"], verdict["address"]) == ("UNREACHABLE", f"{hidden[1].ip}:7700")
        assert f"others cannot dial this node at {hidden[1].ip}:7700" in finds.out.read_text()
        assert says.wait_for("started")["address"] == ""
        for node in (says, finds):
            node.wait_for("status", 60, lambda event: min(event["exchanges"], event["exchanges_answered"]) >= 3)
        assert not any(node.all("member_dead") for node in nodes)


@pytest.mark.root
@pytest.mark.slow
def test_two_halves_become_one_swarm_again(start_node: Start, write_spec: WriteSpec) -> None:
    """Packets are dropped silently. Each half declares the other dead and keeps training; later they reconverge."""
    with machines(4) as places:
        # Three classes each: the halves learn different things, and drift apart while they cannot exchange.
        non_iid = {"data_partition": "classes(3)", "data_shards": 4, "train_momentum": 0.0, "train_warmup": 0.0}
        nodes = start_on(places, start_node, write_spec(exchange_blocks=1.0, exchange_every_steps=16, **non_iid))
        wait_for_members(nodes, 4, 60)
        others = {node: {far.key() for far in (nodes[2:] if node in nodes[:2] else nodes[:2])} for node in nodes}
        cut_at = time.time()
        for place in places[:2]:
            cut_off(place, *places[2:])
        wait_for_members(nodes, 2, 30)
        for node, count in [(node, latest(node)["exchanges"]) for node in nodes]:
            assert {event["peer"] for event in node.all("member_dead")} == others[node]
            node.wait_for("status", when=lambda event, count=count: event["exchanges"] > count)

        healed_at = time.time()
        for place in places[:2]:
            open_up(place)
        wait_for_members(nodes, 4, 30)
        for node in nodes:
            node.wait_for("exchange_mixed", 30, lambda e, far=others[node]: e["t"] > healed_at and e["peer"] in far)

        def agree_again() -> bool:
            """Return whether the distance |peer - own| / |own| has fallen to half of its peak after the partition."""
            peak = max(event["distance"] for node in nodes for event in node.all("status") if event["t"] > cut_at)
            return max(latest(node)["distance"] for node in nodes) < peak / 2

        wait_until(agree_again, 30, "the halves agree again")


@pytest.mark.slow
def test_a_process_that_pauses_is_not_taken_for_dead(start_node: Start, write_spec: WriteSpec) -> None:
    """After waking, it does not declare the others dead either. A temporary suspicion is allowed."""
    first = start_node(write_spec())
    nodes = [first, *(start_node("--join", first.ticket()) for _ in range(2))]
    wait_for_members(nodes, 3, 60)
    first.interrupt(signal.SIGSTOP)
    time.sleep(1.5)
    first.interrupt(signal.SIGCONT)
    decided_at = time.time() + SUSPICION_S
    for node in nodes:
        assert node.wait_for("status", when=lambda event: event["t"] > decided_at)["members"] == 3
        assert not node.all("member_dead")
