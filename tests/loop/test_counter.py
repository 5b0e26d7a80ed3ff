"""Tests the counts of a loop that makes only a part of the swarm's steps."""

import itertools

import pytest

from gossip.loop.counter import next_count


def counts(members: int, period: int = 1, stop: int = 20_000) -> list[int]:
    """Return a member's counts, and check that it keeps up with the swarm."""
    made = [0]
    for iteration in range(1, stop // members):
        count, target = made[-1], iteration * members
        made.append(count + 1 if (count + 1) % period else next_count(count, target, period))
        assert 0 <= target - made[-1] <= 6 * members * period
    return made


def test_a_single_member_skips_nothing() -> None:
    assert counts(1, stop=500) == list(range(500))


@pytest.mark.parametrize(("members", "interval"), [(2, 10), (2, 64), (3, 50), (8, 50), (8, 250), (8, 512), (40, 500)])
def test_round_counts_and_those_before_them_are_not_skipped(members: int, interval: int) -> None:
    made = counts(members)
    multiples = range(interval, made[-1], interval)
    assert {*multiples, *(multiple - 1 for multiple in multiples)} <= set(made)


@pytest.mark.parametrize("period", [3, 4])
def test_accumulation_keeps_its_rhythm(period: int) -> None:
    made = counts(4, period)
    assert all((later - count) % period == 1 for count, later in itertools.pairwise(made))
    assert set(range(0, made[-1], 500)) <= set(made)
