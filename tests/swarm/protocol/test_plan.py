"""Tests the plan of a final mean."""

import pytest

from gossip.swarm.protocol.ending.plan import Plan
from gossip.swarm.protocol.members.probes import ROUND_TRIP_MAX_S


@pytest.mark.parametrize(("kbit_per_s", "members"), [(38, 8), (200, 32), (10_000, 8), (10_000, 256)])
def test_queued_slices_delay_a_probe_by_less_than_the_longest_round_trip(kbit_per_s: int, members: int) -> None:
    """A member may owe each peer a window of its own values and one of means. Longer queues look like a crash."""
    bytes_per_s, block_size = 125 * kbit_per_s, 256
    plan = Plan.for_link(bytes_per_s, blocks=100_000, block_size=block_size, peers=members - 1, run_s=3600.0)
    queued_bytes = 2 * (members - 1) * plan.window * plan.slice_blocks * block_size * plan.bits / 8
    assert queued_bytes / bytes_per_s < ROUND_TRIP_MAX_S
