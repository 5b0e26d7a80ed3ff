"""Tests that simulated members with their own data learn the swarm's class shares, and correct for their own."""

import numpy as np
import pytest
from own_data_swarm import OwnDataSwarm


@pytest.mark.slow
def test_ratios_follow_the_members_that_are_present() -> None:
    swarm = OwnDataSwarm()
    swarm.add_member("a", "cat", "dog")
    swarm.run(3)
    shares = swarm.trainers["a"].class_shares
    assert shares.ratios is None
    swarm.add_member("b", "dog", "fox", "owl", "wolf")
    swarm.run(6)
    # The swarm's shares are those of the pooled data, of which "b" has two thirds.
    np.testing.assert_allclose(shares.ratios, [0.5 * 6, 0.5 * 3, 0, 0, 0], atol=1e-6)
    swarm.stop("b")
    swarm.add_member("c", "cat", "dog")
    swarm.run(6)
    assert shares.ratios is None
