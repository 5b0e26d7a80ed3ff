"""Tests of partition detection: members lost at the same time are redialed far more often than one lost member."""

import itertools
import random
from collections import Counter

import pytest
from test_links import ME, add_members, key, mark_dead, refuse_all_dials

from gossip.swarm.protocol.connections.links import CHECK_EVERY_S, SHORT_CONNECT_TIMEOUT_S, Links
from gossip.swarm.protocol.connections.network_partition import REDIAL_DURATION_S
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import State
from gossip.swarm.protocol.interface.wire_events import LinkUp
from gossip.swarm.protocol.members.membership import Membership


@pytest.fixture
def links() -> Links:
    return Links(Membership(ME, "m:1", random.Random(1)), random.Random(2))


def test_partitioned_members_are_dialed_in_turn_twice_a_second(links: Links) -> None:
    """The first successful dial after the partition heals reconnects both halves."""
    add_members(links, key(4), key(5), address="")
    mark_dead(links, key(1), key(2), key(3), now=1.0)
    dials = refuse_all_dials(links, 30, start=1.0)
    times = [now for now, _ in dials]
    assert len(dials) >= 60 and max(b - a for a, b in itertools.pairwise(times)) <= CHECK_EVERY_S
    counts = Counter(peer for _, peer in dials)
    assert max(counts.values()) - min(counts.values()) <= 5


def test_unanswered_dial_does_not_delay_the_next(links: Links) -> None:
    """Dials across a partition get no reply, so they overlap and have a short timeout."""
    mark_dead(links, *map(key, range(8)), now=1.0)
    effects = [effect for check in range(4) for effect in links.on_tick(1.0 + check * CHECK_EVERY_S)]
    quick_dials = [
        effect for effect in effects if isinstance(effect, ev.Dial) and effect.connect_s == SHORT_CONNECT_TIMEOUT_S
    ]
    assert len(quick_dials) == len({dial.peer for dial in quick_dials}) == 4


def test_single_crash_is_not_a_partition(links: Links) -> None:
    """Two crashes a minute apart are not a partition either. Losing the only peer does count as a partition."""
    add_members(links, key(4), key(5), address="")
    mark_dead(links, key(1), now=1.0)
    assert len(refuse_all_dials(links, 60, start=1.0)) < 15
    mark_dead(links, key(2), now=61.0)
    assert len(refuse_all_dials(links, 60, start=61.0)) < 30
    alone = Links(Membership(ME, "m:1", random.Random(1)), random.Random(2))
    mark_dead(alone, key(1), now=1.0)
    assert len(refuse_all_dials(alone, 60, start=1.0)) > 100


def test_small_fraction_of_deaths_is_not_a_partition(links: Links) -> None:
    """Two of twenty members die together, which is below the threshold of a quarter."""
    add_members(links, *map(key, range(10, 28)), address="")
    mark_dead(links, key(1), key(2), now=1.0)
    assert len(refuse_all_dials(links, 60, start=1.0)) < 30


def test_frequent_redialing_ends_after_ten_minutes(links: Links) -> None:
    """Afterwards, the normal back-off applies. The start and the end of the partition are each logged once."""
    add_members(links, key(4), address="")
    mark_dead(links, key(1), key(2), now=1.0)
    events = []
    for check in range(int((REDIAL_DURATION_S + 60) / CHECK_EVERY_S)):
        for effect in links.on_tick(1.0 + check * CHECK_EVERY_S):
            if isinstance(effect, ev.Dial):
                links.on_link_refused(effect.peer, effect.address, "UNREACHABLE", "", 1.0 + check * CHECK_EVERY_S)
            elif isinstance(effect, ev.Emit):
                events.append((effect.name, effect.fields.get("given_up")))
    # "given_up" is the number of members that were still unreachable when the frequent redialing ended.
    assert events == [("partition_suspected", None), ("partition_over", 2)]
    # Each of the two members is now dialed at most once every 15 s.
    assert len(refuse_all_dials(links, 300, start=1.0 + REDIAL_DURATION_S + 60)) < 2 * 300 / 15


def test_reconnected_member_is_no_longer_dialed(links: Links) -> None:
    """We request the reconnected member's member list, to find the other members on its side of the partition."""
    add_members(links, key(4), address="")
    mark_dead(links, key(1), key(2), now=1.0)
    refuse_all_dials(links, 5, start=1.0)
    effects = links.on_link_up(LinkUp(key(1), dialed=True, address=""), 6.0)
    assert any(isinstance(effect, ev.Send) for effect in effects)
    links._membership.members[key(1)].state = State.ALIVE
    assert {peer for _, peer in refuse_all_dials(links, 5, start=6.0)} == {key(2)}
