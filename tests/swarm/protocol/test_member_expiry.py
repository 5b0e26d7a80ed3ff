"""Tests of how dead and departed members expire from the member table."""

import random

import pytest

from gossip.swarm.protocol.interface.messages import State, Status, Update
from gossip.swarm.protocol.members.member import Member
from gossip.swarm.protocol.members.member_table import GONE_MEMBERS_KEPT, GONE_RETENTION_S, expired_keys
from gossip.swarm.protocol.members.membership import MEMBERS_KNOWN_MAX, Membership
from gossip.swarm.protocol.run_state.progress import RunProgress

ME = b"m" * 32


def make_member(number: int, since: float = 0.0, state: State = State.DEAD) -> Member:
    return Member(number.to_bytes(32, "big"), "x:1", 0, state, Status(), 0.0, since=since)


def test_only_old_entries_beyond_the_limit_expire() -> None:
    """A member expires GONE_RETENTION_S after it died or left, unless it is among the last GONE_MEMBERS_KEPT."""
    members = [make_member(n, since=float(n)) for n in range(GONE_MEMBERS_KEPT + 10)]
    members.append(make_member(9_999, since=-1.0, state=State.ALIVE))
    assert expired_keys(members, GONE_RETENTION_S) == []
    assert sorted(expired_keys(members, GONE_RETENTION_S + 5.0)) == [member.key for member in members[:5]]
    assert len(expired_keys(members, 10 * GONE_RETENTION_S)) == 10


@pytest.mark.slow
def test_full_member_table_evicts_departed_members() -> None:
    """New members are still admitted, and the evicted members' samples still count towards the run's progress."""
    membership = Membership(ME, "m:1", random.Random(1))
    progress = RunProgress(membership, random.Random(1), 10**9)
    progress.begin(0, 0.0)
    for number in range(MEMBERS_KNOWN_MAX + 500):
        peer = number.to_bytes(32, "big")
        update = Update(peer, "x:1", incarnation=0, state=State.ALIVE, status=Status(sequence=1, samples=10))
        effects = membership.on_updates(peer, [update], float(number))
        assert [effect.name for effect in effects] == ["member_alive"]  # type: ignore[union-attr]
        progress.on_steps(10 * number, float(number))
        membership._change_state(membership.members[peer], State.LEFT, float(number), "said so itself")
    assert len(membership.members) <= MEMBERS_KNOWN_MAX
    before = progress.samples
    membership.on_tick(10 * GONE_RETENTION_S, [])
    assert len(membership.members) == GONE_MEMBERS_KEPT
    progress.advance(float(number), force=True)
    assert progress.samples >= before


def test_reports_do_not_restore_expired_members() -> None:
    """Nodes expire entries at different times. If gossip restored expired entries, they would circulate forever.

    Unknown members that are reported as alive are still added.
    """
    membership = Membership(ME, "m:1", random.Random(1))
    for number in range(GONE_MEMBERS_KEPT):
        member = make_member(number)
        membership.members[member.key] = member
    updates = [Update(b"l" * 32, "", 0, State.DEAD, Status()), Update(b"n" * 32, "", 0, State.ALIVE, Status())]
    membership.on_updates(b"?" * 32, updates, now=1.0)
    assert b"l" * 32 not in membership.members and b"n" * 32 in membership.members


def test_messages_include_live_members_even_if_most_members_are_dead() -> None:
    """The table holds six live members and almost a thousand dead members."""
    membership = Membership(ME, "m:1", random.Random(1))
    for number in range(1_000):
        membership.members[make_member(number).key] = make_member(
            number, state=State.ALIVE if number < 6 else State.DEAD
        )
    sent_states = [update.state for _ in range(100) for update in membership._updates_for(b"?" * 32)[1:]]
    assert sent_states.count(State.ALIVE) > 100
