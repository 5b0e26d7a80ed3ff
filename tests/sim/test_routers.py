"""Tests how nodes behind NAT routers connect to each other if only one node is publicly reachable.

A common neighbour *introduces* two nodes by telling each the other's public address, so that they can try hole
punching. That works if their routers keep source ports, and fails with random ports.
"""

import pytest
from test_swarm import all_train, describe_swarm, linked, start_swarm

from gossip.sim.network import NetworkModel
from gossip.sim.routers import Router
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.swarm.protocol.connections.room import LINKS_WANTED

KEEPS_PORTS = Router.KEEPS_PORTS
RANDOM_PORTS = Router.RANDOM_PORTS


def swarm_behind_routers(*routers: Router, every_steps: int = 2_000, network: NetworkModel | None = None) -> SimSwarm:
    """Start a reachable node n0, and one node behind each of `routers` that joins through it."""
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


@pytest.mark.slow
def test_nodes_behind_nat_link_directly_and_survive_loss_of_reachable_node() -> None:
    """The nodes link within seconds, without waiting for the test that shows their addresses to be unreachable."""
    swarm = swarm_behind_routers(*[KEEPS_PORTS] * 6, every_steps=20)
    assert swarm.run(3, lambda: all_train(swarm) and all(len(n.node.links.up) == 6 for n in swarm.alive()))
    swarm.run(5)
    sent, received = ([n.ledger.total_bytes(direction) for n in swarm.alive()] for direction in ("sent", "received"))
    # No node may carry a large part of all traffic, as a relay would.
    assert max(map(sum, zip(sent, received, strict=True))) <= 0.4 * sum(sent)
    swarm.kill("n0")
    before = [node.node.exchanges.completed for node in swarm.alive()]
    swarm.run(5)
    assert swarm.views_agree(), describe_swarm(swarm)
    assert all(node.node.exchanges.completed > count + 10 for node, count in zip(swarm.alive(), before, strict=True))


@pytest.mark.slow
def test_failed_hole_punching_backs_off_and_does_not_delay_joining() -> None:
    """The two nodes retry less and less often.

    The newcomer must not wait ten seconds for a second donor that it cannot reach.
    """
    swarm = swarm_behind_routers(KEEPS_PORTS)
    swarm.run(2)
    join(swarm, RANDOM_PORTS)
    assert swarm.run(7, lambda: all_train(swarm)), describe_swarm(swarm)
    swarm.run(100)
    assert not linked(swarm, "n1", "n2") and 2 <= len(swarm.nodes["n2"].events_named("punch_failed")) <= 6


def test_nodes_on_same_lan_dial_private_addresses() -> None:
    """This works even after both nodes have stopped advertising their addresses, which are unreachable from outside."""
    swarm = swarm_behind_routers()
    for _ in range(2):
        join(swarm, KEEPS_PORTS, "shared LAN")
    swarm.cut(("n1",), ("n2",))
    swarm.run(40)
    assert not any(swarm.nodes[name].node.membership.address for name in ("n1", "n2"))
    swarm.network.heal()
    assert swarm.run(60, lambda: linked(swarm, "n1", "n2")), describe_swarm(swarm)
    assert not swarm.nodes["n1"].events_named("introduced")


def swarm_with_shared_lan(has_public_ip: bool) -> SimSwarm:
    """Start n0 with an open port, n1 on another LAN, and n2 on n0's LAN. n0 advertises an IP or a host name."""
    swarm = SimSwarm(1, SwarmSettings(every_steps=200))
    swarm.network.routers.put(swarm.key_of("n0"), Router.NONE, "shared LAN")
    if has_public_ip:
        swarm.addresses["n0"] = swarm.network.routers.listening_address(swarm.key_of("n0"), swarm.key_of("n1"))
    swarm.add("n0")
    join(swarm, KEEPS_PORTS)
    swarm.run(2)
    join(swarm, KEEPS_PORTS, "shared LAN")
    return swarm


def test_node_that_shares_a_lan_with_its_introducer_is_introduced_to_outside_peers() -> None:
    """The only neighbour of n2 sees it at a private address, which a peer on another LAN cannot use."""
    swarm = swarm_with_shared_lan(has_public_ip=True)
    assert swarm.run(6, lambda: all_train(swarm) and linked(swarm, "n1", "n2")), describe_swarm(swarm)
    swarm.kill("n0")
    swarm.run(5)
    assert swarm.views_agree() and not swarm.nodes["n2"].events_named("cut_off"), describe_swarm(swarm)


def test_newcomer_does_not_wait_for_unreachable_second_donor() -> None:
    """No member can introduce the second donor, so the newcomer must stop waiting without a failed hole punch."""
    swarm = swarm_with_shared_lan(has_public_ip=False)
    assert swarm.run(6, lambda: all_train(swarm)), describe_swarm(swarm)
    assert not swarm.nodes["n2"].events_named("introduced")


@pytest.mark.slow
def test_swarm_in_which_all_can_be_dialed_needs_no_introduction() -> None:
    """If every node is reachable, ordinary dials are enough to open and replace links."""
    swarm = start_swarm(11, settings=SwarmSettings(every_steps=2_000))
    swarm.run(20)
    assert not any(
        node.node.links.introductions.introducible_members() or node.events_named("introduced")
        for node in swarm.alive()
    )


@pytest.mark.soak
def test_no_live_node_is_declared_dead_when_hole_punching_fails_for_a_fifth_of_nodes() -> None:
    """Connections break often here, so nodes are often suspected of having crashed.

    Each suspected node must prove in time that it is alive, even to peers that have only a single link.
    """
    routers = [RANDOM_PORTS if number % 5 == 0 else KEEPS_PORTS for number in range(1, 50)]
    swarm = swarm_behind_routers(*routers, every_steps=300, network=NetworkModel(delay_s=0.03, link_life_s=200.0))
    swarm.run(35)
    assert all_train(swarm) and not any(node.events_named("member_dead") for node in swarm.alive())
    for router, node in zip(routers, swarm.alive()[1:], strict=True):
        assert router == RANDOM_PORTS or len(node.node.links.up) >= LINKS_WANTED - 2
        assert router == KEEPS_PORTS or not any(
            e["reason"] == "the peer hung up" for e in node.events_named("link_down")
        )
