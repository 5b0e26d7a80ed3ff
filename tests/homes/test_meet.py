"""Tests that nodes behind home routers connect through a meeting point (rendezvous server).

The router kinds are "masquerade" (ordinary NAT), "rst" (NAT that rejects unsolicited packets instead of dropping them),
"double" (two layers of NAT) and "random" (NAT with random outside ports). A "punched" route is a direct connection made
by NAT hole punching.
"""

import importlib.util
import sys
from pathlib import Path

import pytest
from home_lab import Commands, assert_exchanges_survive_kill, assert_trains_soon, output_text, routes, wait_for_exchange

from harness.live.homelab import Internet

pytestmark = [pytest.mark.root, pytest.mark.xdist_group("homes")]


@pytest.mark.soak_except("masquerade-6", "double-4")
@pytest.mark.parametrize(("kind", "ip"), [("masquerade", 4), ("rst", 4), ("double", 4), ("masquerade", 6)])
def test_two_homes_link_directly_and_outlive_the_meeting_point(
    net: Internet, gossip: Commands, kind: str, ip: int
) -> None:
    """`ip` is the IP version of all three networks."""
    founder_home = net.home(kind, ip=[ip])
    joiner_home = net.home(kind, ip=[ip])
    point, address = gossip.meet(net.public_host([ip]))
    first = gossip.start_founder(founder_home.machines[0], "--meet", address)
    joiner = gossip.join(joiner_home.machines[0], first.ticket())
    assert_trains_soon(joiner, first)
    assert routes(joiner, first) == routes(first, joiner) == {"punched"}
    assert_exchanges_survive_kill(point, (joiner, first))
    assert (founder_home.requests(), joiner_home.requests()) == (0, 0)  # no port-mapping requests
    assert ".invalid" not in output_text(first) + output_text(joiner)  # internal placeholder addresses stay hidden


def test_two_homes_with_random_ports_are_relayed(net: Internet, gossip: Commands) -> None:
    _, address = gossip.meet(net.public_host())
    first = gossip.start_founder(net.home("random").machines[0], "--meet", address)
    joiner = gossip.join(net.home("random").machines[0], first.ticket())
    assert_trains_soon(joiner, first)
    assert routes(joiner, first) == routes(first, joiner) == {"relayed"}
    joiner.wait_for("status", when=lambda event: event["relayed_links"] == event["links"] == 1)
    status = gossip.start(net.home("masquerade").machines[0], "status", first.ticket())
    assert status.wait(40.0) == 0
    assert "relayed" in output_text(status)


@pytest.mark.soak
def test_two_homes_keep_exchanging_without_the_meeting_point_and_the_founder(net: Internet, gossip: Commands) -> None:
    """The third node joins with a ticket from the second, which was started without --meet."""
    point, address = gossip.meet(net.public_host())
    first = gossip.start_founder(net.home("masquerade").machines[0], "--meet", address)
    second = gossip.join(net.home("rst").machines[0], first.ticket(), "second")
    assert_trains_soon(second, first)
    third = gossip.join(net.home("double").machines[0], second.ticket(), "third")
    assert_trains_soon(third, second)
    point.close()
    assert_exchanges_survive_kill(first, (third, second))


@pytest.mark.soak
def test_status_and_stop_work_from_another_home(net: Internet, gossip: Commands) -> None:
    """The commands run in a third home network. `stop` reads the owner's key from the first node's run folder."""
    _, address = gossip.meet(net.public_host())
    first = gossip.start_founder(net.home("masquerade").machines[0], "--meet", address)
    joiner = gossip.join(net.home("rst").machines[0], first.ticket())
    assert_trains_soon(joiner, first)
    (owner_machine,) = net.home("masquerade").machines
    report = gossip.start(owner_machine, "status", first.ticket(), "--json").result(40.0)
    # "when" is "now" if the report comes from running nodes.
    assert report["when"] == "now" and {node["key"][:8] for node in report["nodes"]} == {first.key(), joiner.key()}
    result = gossip.start(owner_machine, "stop", "--run", first.run, "--yes", "--json").result(40.0)
    assert (result["members"], result["missing"]) == (2, [])
    for node in (first, joiner):
        assert node.wait(40.0) == 0
        assert node.wait_for("finished")["why"] == "stopped by the owner"


@pytest.mark.soak
@pytest.mark.skipif(importlib.util.find_spec("torch") is None, reason="needs PyTorch")
def test_pytorch_members_in_two_homes_exchange_and_average(net: Internet, gossip: Commands) -> None:
    member = (sys.executable, str(Path(__file__).with_name("torch_member.py")))
    _, address = gossip.meet(net.public_host())
    first = gossip.start(net.home("masquerade").machines[0], "meet", address, name="meet", program=member)
    ticket = first.wait_for_text("ticket ", 60.0)
    joiner = gossip.start(net.home("rst").machines[0], "join", ticket, name="join", program=member)
    assert joiner.wait_for_text("models ", 90.0) == "2"
    wait_for_exchange(joiner, first)
    assert routes(joiner, first) == {"punched"}
