"""Tests that the members find their seed again after it has left, although it no longer knows them."""

import pytest

from gossip.sim.swarm import SimSwarm


@pytest.mark.parametrize(("absent_s", "within_s"), [(3.0, 10.0), (200.0, 45.0)])
def test_first_member_that_leaves_and_returns_with_an_empty_disk_is_found(absent_s: float, within_s: float) -> None:
    """A spot machine gets SIGTERM, and its successor has only the secret. Until it is dialed, it trains alone."""
    swarm = SimSwarm(1)
    swarm.add("first")
    other = swarm.add("other", ("first",))
    swarm.run(5)
    swarm.stop("first")
    swarm.run(absent_s)
    first = swarm.add("first")
    assert swarm.run(within_s, lambda: other.key in first.node.links.up and swarm.views_agree())
