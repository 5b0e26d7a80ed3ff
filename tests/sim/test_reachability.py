"""Tests dial-back checks for nodes that are behind a firewall, or advertise several addresses or none.

In a *dial-back*, a node asks a peer to connect to its advertised address, to learn whether that address is reachable.
All connections are simulated.
"""

import pytest
from test_swarm import all_train, describe_swarm, start_swarm

from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.connections.reachability import DIAL_BACKS_MAX, DIAL_BACKS_PER_PEER_MAX
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import DialBack, DialBackRequest
from gossip.swarm.protocol.interface.wire_events import AddressChanged, AddressTried


def swarm_with_subject(
    address: str, *blocked_addresses: str, count: int = 4, every_steps: int = 2_000
) -> tuple[SimSwarm, SimNode]:
    """Return a swarm and the node under test, which is named "odd" and advertises `address`.

    Dials to `blocked_addresses` time out.
    """
    swarm = SimSwarm(4, SwarmSettings(every_steps=every_steps))
    swarm.addresses["odd"] = address
    for number in range(count - 1):
        swarm.add(f"n{number}", ("n0",) if number else ())
    subject = swarm.add("odd", ("n0",))
    for blocked_address in blocked_addresses:
        swarm.network.block_address(subject.key, blocked_address)
    assert swarm.run(20, lambda: swarm.views_agree() and all_train(swarm)), describe_swarm(swarm)
    return swarm, subject


def verdicts(node: SimNode) -> list[tuple[str, str, str]]:
    """Return each dial-back's (tested address, error code or "", addresses that the node advertises afterwards)."""
    return [(e["address"], e["code"], e["advertised"]) for e in node.events_named("reachability")]


@pytest.mark.soak_except("blocked address")
@pytest.mark.slow
@pytest.mark.parametrize("address", ["", "odd:7700"], ids=["no address", "blocked address"])
def test_unreachable_node_exchanges_as_often_as_others(address: str) -> None:
    """Peers cannot dial this node, so they use the links that the node has opened to them."""
    swarm, subject = swarm_with_subject(address, "odd:7700", every_steps=8)
    swarm.run(15)
    before = {node.name: node.node.exchanges.completed for node in swarm.alive()}
    answered = subject.node.exchanges.answered
    swarm.run(15)
    completed = {node.name: node.node.exchanges.completed - before[node.name] for node in swarm.alive()}
    mean = sum(completed.values()) / len(completed)
    assert 0.8 * mean < completed["odd"] < 1.2 * mean, completed
    assert subject.node.exchanges.answered - answered > 0.5 * mean, "peers must also start exchanges with this node"
    assert len(subject.node.links.up) == 3 and not any(node.events_named("member_dead") for node in swarm.alive())


@pytest.mark.slow
def test_firewalled_node_gets_port_forwarding_advice_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node also withdraws its address, so that peers stop dialing it."""
    monkeypatch.setattr("gossip.swarm.protocol.connections.reachability.RETEST_S", 60.0)
    swarm, subject = swarm_with_subject("odd:7700", "odd:7700")
    assert swarm.run(40, lambda: bool(subject.events_named("reachability"))), describe_swarm(swarm)
    assert verdicts(subject) == [("odd:7700", "UNREACHABLE", "")]
    assert "forward TCP port 7700" in subject.events_named("reachability")[0]["advice"]
    others = [node for node in swarm.alive() if node is not subject]
    assert swarm.run(20, lambda: all(n.node.membership.members[subject.key].address == "" for n in others)), (
        describe_swarm(swarm)
    )
    swarm.run(90)
    assert len(verdicts(subject)) == 2 and not subject.events_named("reachability")[1]["advice"], (
        "the address must be retested without repeating the advice"
    )


def test_private_address_gets_no_configuration_advice() -> None:
    swarm, subject = swarm_with_subject("192.168.1.10:7700", "192.168.1.10:7700")
    assert swarm.run(40, lambda: bool(subject.events_named("reachability"))), describe_swarm(swarm)
    advice = subject.events_named("reachability")[0]["advice"]
    assert "as is usual behind a router" in advice and "--" not in advice


@pytest.mark.slow
def test_address_is_advertised_again_after_firewall_opens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.swarm.protocol.connections.reachability.RETEST_S", 60.0)
    swarm, subject = swarm_with_subject("odd:7700", "odd:7700")
    assert swarm.run(40, lambda: bool(subject.events_named("reachability"))), describe_swarm(swarm)
    swarm.network.unblock_address(subject.key, "odd:7700")
    assert swarm.run(90, lambda: len(verdicts(subject)) == 2), describe_swarm(swarm)
    assert verdicts(subject)[1] == ("odd:7700", "", "odd:7700")
    others = [node for node in swarm.alive() if node is not subject]
    assert swarm.run(20, lambda: all(n.node.membership.members[subject.key].address for n in others)), describe_swarm(
        swarm
    )


def test_only_unreachable_addresses_are_withdrawn() -> None:
    """One address still works, so the user gets no advice."""
    swarm, subject = swarm_with_subject("10.0.0.7:7700,odd:7700", "10.0.0.7:7700")
    assert swarm.run(40, lambda: len(verdicts(subject)) == 2), describe_swarm(swarm)
    assert dict(verdict[:2] for verdict in verdicts(subject)) == {"10.0.0.7:7700": "UNREACHABLE", "odd:7700": ""}
    assert subject.node.membership.address == "odd:7700"
    assert not any(event["advice"] for event in subject.events_named("reachability"))


def test_node_that_has_moved_is_dialed_at_its_new_address() -> None:
    """All members learn the new address, so that they can reconnect."""
    swarm, subject = swarm_with_subject("odd:7700")
    swarm.network.block_address(subject.key, "odd:7700")
    subject.engine.on_transport(AddressChanged("home:7700"))
    others = [node for node in swarm.alive() if node is not subject]
    member_entries = [node.node.membership.members[subject.key] for node in others]
    assert swarm.run(20, lambda: {member.address for member in member_entries} == {"home:7700"}), describe_swarm(swarm)
    assert subject.node.links.reachability.addresses == "home:7700"


@pytest.mark.slow
def test_incoming_link_proves_reachability() -> None:
    """In an open network, no handshake needs to be spent on a dial-back."""
    swarm = start_swarm(6, settings=SwarmSettings(every_steps=2_000))
    swarm.run(60)
    assert all(verdicts(node)[0][1] == "" for node in swarm.alive())
    dialed_nodes = [node for node in swarm.alive() if any(not e["dialed"] for e in node.events_named("link_up"))]
    assert len(dialed_nodes) >= 4
    assert not any(node.events_named("dial_back_refused") for node in swarm.alive())


@pytest.mark.slow
def test_dial_back_refuses_foreign_addresses_and_is_rate_limited() -> None:
    """Only the requester's own advertised addresses are tried, a few at a time and a few per minute."""
    swarm, subject = swarm_with_subject(",".join(f"odd:{port}" for port in range(1, 5)))
    n0 = swarm.nodes["n0"].node

    def request_dial_back(address: str) -> list[ev.Effect]:
        return n0.links.reachability.on_message(subject.key, DialBackRequest(address), swarm.world.now())

    log_event, refusal = request_dial_back("victim.example:22")
    assert isinstance(log_event, ev.Emit) and refusal == ev.Send(
        subject.key, DialBack("victim.example:22", "NOT_YOURS")
    )
    swarm.run(120)
    effects = [request_dial_back(f"odd:{port}")[-1] for port in (1, 2, 3, 4, 1)]
    assert [type(effect) for effect in effects] == [ev.TryAddress] * DIAL_BACKS_MAX + [ev.Send]
    swarm.run(7)
    later_effects = [request_dial_back(f"odd:{1 + n % 4}")[-1] for n in range(DIAL_BACKS_PER_PEER_MAX)]
    assert (
        sum(isinstance(effect, ev.TryAddress) for effect in later_effects) == DIAL_BACKS_PER_PEER_MAX - DIAL_BACKS_MAX
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "local_address", ["127.0.0.1:22", "169.254.169.254:80", "[::1]:22", "[::ffff:127.0.0.1]:22", "localhost:1"]
)
def test_dial_back_refuses_loopback_and_link_local_addresses(local_address: str) -> None:
    """A requester may advertise such an address. It is tried only if the swarm runs on one machine."""
    swarm, subject = swarm_with_subject(local_address)
    n0 = swarm.nodes["n0"].node.links.reachability
    swarm.run(30)
    answer = n0.on_message(subject.key, DialBackRequest(local_address), swarm.world.now())[-1]
    assert answer == ev.Send(subject.key, DialBack(local_address, "CANNOT_DIAL"))
    neighbour = subject.node.links.reachability
    neighbour._links[n0._membership.key] = local_address
    allowed = neighbour.on_message(n0._membership.key, DialBackRequest(local_address), swarm.world.now())[-1]
    assert isinstance(allowed, ev.TryAddress)


def test_dial_back_reply_does_not_reveal_open_ports() -> None:
    """Otherwise a peer could use dial-backs to scan our private network."""
    swarm, subject = swarm_with_subject("10.0.0.7:22")
    n0 = swarm.nodes["n0"].node.links.reachability
    answers = [n0.on_tried(AddressTried(subject.key, "10.0.0.7:22", code)) for code in ("UNREACHABLE", "NO_HANDSHAKE")]
    assert answers == [[ev.Send(subject.key, DialBack("10.0.0.7:22", "UNREACHABLE"))]] * 2


@pytest.mark.slow
@pytest.mark.parametrize("sleep_s", [200.0, pytest.param(3_600.0, marks=pytest.mark.soak)])
def test_node_rejoins_after_a_long_sleep(sleep_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """It needs no restart, although its links are gone, and all peers have declared it dead and stopped dialing it."""
    monkeypatch.setattr("gossip.swarm.protocol.connections.network_partition.REDIAL_DURATION_S", sleep_s / 6)
    swarm, subject = swarm_with_subject("odd:7700", count=3)
    others = tuple(node.name for node in swarm.alive() if node is not subject)
    swarm.cut(("odd",), others)
    swarm.pause("odd", sleep_s)
    swarm.run(sleep_s)
    assert all(not node.node.membership.is_alive(subject.key) for node in swarm.alive() if node is not subject)
    swarm.network.heal()
    assert swarm.run(10, lambda: swarm.views_agree() and all_train(swarm)), describe_swarm(swarm)
