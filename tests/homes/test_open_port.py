"""Tests `--open-port` with a real miniupnpd, and the advice that users get without it.

`--open-port` asks the home router to forward a port.

The router kinds are "masquerade" (ordinary NAT), "upnp" (NAT with port mapping) and "double-upnp" (such a router behind
a second NAT). `home.requests()` counts the port-mapping requests that a router has received. A "dialed" route is an
ordinary direct connection, and a "punched" route is made by NAT hole punching.
"""

import pytest
from home_lab import Commands, assert_trains_soon, output_text, routes, wait_for_exchange

from harness.live.homelab import MAPPING_PROTOCOLS, Internet

pytestmark = [pytest.mark.root, pytest.mark.xdist_group("homes")]


@pytest.mark.parametrize("protocol", MAPPING_PROTOCOLS)
def test_open_port_connects_two_homes(net: Internet, gossip: Commands, protocol: str) -> None:
    """The router has no hairpinning, so a node on the same LAN needs the ticket's private address."""
    founder_home = net.home("upnp", machines=2, protocols=[protocol])
    joiner_home = net.home("masquerade")
    first = gossip.start_founder(founder_home.machines[0], "--open-port")
    joiner = gossip.join(joiner_home.machines[0], first.ticket())
    assert_trains_soon(joiner, first)
    assert routes(joiner, first) == {"dialed"}
    assert len(founder_home.mapped_ports()) == 1 and joiner_home.requests() == 0
    if protocol == "upnp":
        lan_peer = gossip.join(founder_home.machines[1], first.ticket(), "flatmate")
        wait_for_exchange(lan_peer, first)
        wait_for_exchange(lan_peer, joiner)
        assert routes(lan_peer, joiner) == {"punched"}
    first.interrupt()
    assert first.wait() == 0
    assert founder_home.mapped_ports() == []


def test_double_nat_error_advises_meeting_point(net: Internet, gossip: Commands) -> None:
    home = net.home("double-upnp")
    first = gossip.start_founder(home.machines[0], "--open-port")
    assert first.wait(40.0) == 1
    assert "double NAT" in output_text(first) and "--meet" in output_text(first)
    assert home.requests() > 0 and home.mapped_ports() == []


def test_without_options_both_sides_get_advice_and_no_router_is_asked(net: Internet, gossip: Commands) -> None:
    """Joining fails: the ticket lists only the private address 192.168.1.10, another machine on the joiner's LAN."""
    founder_home = net.home("upnp")
    joiner_home = net.home("upnp", machines=2)
    first = gossip.start_founder(founder_home.machines[0])
    joiner = gossip.join(joiner_home.machines[1], first.ticket())
    doctor = gossip.start(joiner_home.machines[1], "doctor", "--join", first.ticket())
    assert joiner.wait(60.0) != 0
    doctor.wait(60.0)
    for process in (first, joiner, doctor):
        assert "--open-port" in output_text(process) and "--meet" in output_text(process), process.name
    first.interrupt()
    assert first.wait() == 0
    assert (founder_home.requests(), joiner_home.requests()) == (0, 0)
