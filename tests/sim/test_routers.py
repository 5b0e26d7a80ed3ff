"""Tests swarms behind NAT routers with one reachable member. See analysis/bench/introductions.py for large ones."""

from __future__ import annotations

import pytest
from test_swarm import all_train, linked, story, swarm_of

from gossip.protocol.connections.room import LINKS_WANTED
from gossip.sim.network import NetworkModel
from gossip.sim.routers import Router
from gossip.sim.swarm import SimSwarm, SwarmSettings

KEEPS, RANDOM = Router.KEEPS_PORTS, Router.RANDOM_PORTS


def homes(*routers: Router, every_steps: int = 2_000, network: NetworkModel | None = None) -> SimSwarm:
    """n0 can be dialed; the others are behind these routers, and join through it."""
    swarm = SimSwarm(1, SwarmSettings(every_steps=every_steps), network)
    swarm.add("n0")
    for router in routers:
        join(swarm, router)
    return swarm


def join(swarm: SimSwarm, router: Router, home: str = "") -> None:
    name = f"n{len(swarm.nodes)}"
    swarm.network.routers.put(swarm.key_of(name), router, home)
    swarm.addresses[name] = f"192.168.1.{len(swarm.nodes)}:7700"
    swarm.add(name, ("n0",))


def test_six_homes_share_the_bytes_and_outlive_the_reachable_node() -> None:
    """They link within seconds, long before dial-back has tested their addresses."""
    swarm = homes(*[KEEPS] * 6, every_steps=20)
    assert swarm.run(3, lambda: all_train(swarm) and all(len(n.node.links.up) == 6 for n in swarm.alive()))
    swarm.run(5)
    sent, received = ([n.ledger.total_bytes(way) for n in swarm.alive()] for way in ("sent", "received"))
    assert max(map(sum, zip(sent, received, strict=True))) <= 0.4 * sum(sent)
    swarm.kill("n0")
    before = [node.node.exchanges.completed for node in swarm.alive()]
    swarm.run(5)
    assert swarm.views_agree(), story(swarm)
    assert all(node.node.exchanges.completed > count + 10 for node, count in zip(swarm.alive(), before, strict=True))


def test_random_ports_cost_few_punches_and_no_long_wait() -> None:
    """The pair backs off, and the newcomer does not wait ten seconds for a second donor that it cannot reach."""
    swarm = homes(KEEPS)
    swarm.run(2)
    join(swarm, RANDOM)
    assert swarm.run(7, lambda: all_train(swarm)), story(swarm)
    swarm.run(100)
    assert not linked(swarm, "n1", "n2") and 2 <= len(swarm.nodes["n2"].said("punch_failed")) <= 6


def test_flatmates_dial_their_private_addresses() -> None:
    """This works even after both have withdrawn these addresses as unreachable from outside."""
    swarm = homes()
    for _ in range(2):
        join(swarm, KEEPS, "flat")
    swarm.cut(("n1",), ("n2",))
    swarm.run(40)
    assert not any(swarm.nodes[name].node.membership.address for name in ("n1", "n2"))
    swarm.network.heal()
    assert swarm.run(60, lambda: linked(swarm, "n1", "n2")), story(swarm)
    assert not swarm.nodes["n1"].said("introduced")


def with_flatmate(has_public_ip: bool) -> SimSwarm:
    """Start n0 with an open port, n1 on another LAN, and n2 on n0's LAN. n0 advertises an IP or a host name."""
    swarm = SimSwarm(1, SwarmSettings(every_steps=200))
    swarm.network.routers.put(swarm.key_of("n0"), Router.NONE, "flat")
    if has_public_ip:
        swarm.addresses["n0"] = swarm.network.routers.listening_address(swarm.key_of("n0"), swarm.key_of("n1"))
    swarm.add("n0")
    join(swarm, KEEPS)
    swarm.run(2)
    join(swarm, KEEPS, "flat")
    return swarm


def test_a_flatmate_of_the_reachable_node_is_introduced_and_outlives_it() -> None:
    """Its only neighbour sees it at a private address, which is of no use in another home."""
    swarm = with_flatmate(has_public_ip=True)
    assert swarm.run(6, lambda: all_train(swarm) and linked(swarm, "n1", "n2")), story(swarm)
    swarm.kill("n0")
    swarm.run(5)
    assert swarm.views_agree() and not swarm.nodes["n2"].said("cut_off"), story(swarm)


def test_a_second_donor_that_cannot_be_dialed_and_that_nobody_lists_is_not_waited_for() -> None:
    """No member can introduce the donor, so there is no failed hole punch to end the wait."""
    swarm = with_flatmate(has_public_ip=False)
    assert swarm.run(6, lambda: all_train(swarm)), story(swarm)
    assert not swarm.nodes["n2"].said("introduced")


def test_a_swarm_in_which_all_can_be_dialed_needs_no_introduction() -> None:
    """Links are filled up and rotated by dials alone."""
    swarm = swarm_of(11, settings=SwarmSettings(every_steps=2_000))
    swarm.run(20)
    assert not any(node.node.links.introductions.listed() or node.said("introduced") for node in swarm.alive())


@pytest.mark.slow
def test_nobody_is_taken_for_dead_where_a_fifth_cannot_punch() -> None:
    """Connections break often here, so many suspicions have to be refuted, also to those with a single link."""
    routers = [RANDOM if number % 5 == 0 else KEEPS for number in range(1, 50)]
    swarm = homes(*routers, every_steps=300, network=NetworkModel(delay_s=0.03, link_life_s=200.0))
    swarm.run(35)
    assert all_train(swarm) and not any(node.said("member_dead") for node in swarm.alive())
    for router, node in zip(routers, swarm.alive()[1:], strict=True):
        assert router == RANDOM or len(node.node.links.up) >= LINKS_WANTED - 2
        assert router == KEEPS or not any(e["reason"] == "the peer hung up" for e in node.said("link_down"))
