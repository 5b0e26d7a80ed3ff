"""Tests `--open-port` with a real miniupnpd, and the advice that users get without it."""

from __future__ import annotations

import pytest
from home_lab import Commands, assert_trains_soon, routes, said, wait_for_exchange
from homelab import MAPPING_PROTOCOLS, Internet

pytestmark = [pytest.mark.root, pytest.mark.xdist_group("homes")]


@pytest.mark.parametrize("protocol", MAPPING_PROTOCOLS)
def test_two_homes_train_after_two_commands(net: Internet, gossip: Commands, protocol: str) -> None:
    """The router has no hairpinning, so a node on the same LAN needs the ticket's private address."""
    ours, theirs = net.home("upnp", machines=2, protocols=[protocol]), net.home("masquerade")
    first = gossip.found(ours.machines[0], "--open-port")
    joiner = gossip.join(theirs.machines[0], first.ticket())
    assert_trains_soon(joiner, first)
    assert routes(joiner, first) == {"dialed"}
    assert len(ours.mapped_ports()) == 1 and theirs.requests() == 0
    if protocol == "upnp":
        flatmate = gossip.join(ours.machines[1], first.ticket(), "flatmate")
        wait_for_exchange(flatmate, first)
        wait_for_exchange(flatmate, joiner)
        assert routes(flatmate, joiner) == {"punched"}
    first.interrupt()
    assert first.wait() == 0
    assert ours.mapped_ports() == []


def test_behind_a_second_nat_the_error_advises_a_meeting_point(net: Internet, gossip: Commands) -> None:
    home = net.home("double-upnp")
    first = gossip.found(home.machines[0], "--open-port")
    assert first.wait(40.0) == 1
    assert "double NAT" in said(first) and "--meet" in said(first)
    assert home.requests() > 0 and home.mapped_ports() == []


def test_without_options_both_sides_get_advice_and_no_router_is_asked(net: Internet, gossip: Commands) -> None:
    """The ticket names only 192.168.1.10, and in the other home that is a machine without a node."""
    ours, theirs = net.home("upnp"), net.home("upnp", machines=2)
    first = gossip.found(ours.machines[0])
    joiner = gossip.join(theirs.machines[1], first.ticket())
    doctor = gossip.start(theirs.machines[1], "doctor", "--join", first.ticket())
    assert joiner.wait(60.0) != 0
    doctor.wait(60.0)
    for process in (first, joiner, doctor):
        assert "--open-port" in said(process) and "--meet" in said(process), process.name
    first.interrupt()
    assert first.wait() == 0
    assert (ours.requests(), theirs.requests()) == (0, 0)
