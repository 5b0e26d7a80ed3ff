"""Tests that a public node introduces nodes behind home routers to each other, with default options.

The router kinds are "masquerade" (ordinary NAT), "rst" (NAT that rejects unsolicited packets instead of dropping them),
"double" (two layers of NAT) and "random" (NAT with random outside ports).
"""

import itertools

import pytest
from home_lab import Commands, assert_exchanges_survive_kill, routes, wait_for_exchange

from harness.live.homelab import Internet

pytestmark = [pytest.mark.root, pytest.mark.xdist_group("homes")]


def test_nodes_behind_nat_connect_directly_and_continue_without_the_public_node(
    net: Internet, gossip: Commands
) -> None:
    """Hole punching fails for the router with random ports, so that node keeps its link to the public node."""
    homes = {kind: net.home(kind) for kind in ("masquerade", "rst", "double", "random")}
    first = gossip.start_founder(net.public_host())
    *nodes, unpunchable = [gossip.join(home.machines[0], first.ticket(), kind) for kind, home in homes.items()]
    pairs = list(itertools.combinations(nodes, 2))
    for node, peer in pairs:
        wait_for_exchange(node, peer)
        assert routes(node, peer) == {"punched"}
    wait_for_exchange(unpunchable, first)
    assert_exchanges_survive_kill(first, *pairs)
    assert [home.requests() for home in homes.values()] == [0] * len(homes)  # no router received a port-mapping request
