"""Tests that members divide a stream without gaps or repeats, with news that arrive late."""

import copy
from collections import Counter

import pytest

from gossip.loop.streams.claims import Claims, PassEnd, Record

ITEMS = 1200
DELAY = 2  # ticks until the peers see a record


def first_pass(
    periods: list[int], lanes: int = 1, starts: tuple[int, ...] = (), leaves_at: int = 10**9
) -> list[list[tuple[int, int]]]:
    """Return the lanes and items that each member uses. Each makes one step in its period. The first may leave."""
    members = [Claims(Record(number, 4, [0] * lanes)) for number in range(len(periods))]
    used: list[list[tuple[int, int]]] = [[] for _ in members]
    news: list[dict[int, Record]] = [{}] * DELAY
    running = set(range(len(members)))
    while running:
        tick = len(news) - DELAY
        running -= {0} if tick >= leaves_at else set()
        for number in sorted(running):
            if tick % periods[number] or (starts and tick < starts[number]):
                continue
            peers = [record for other, record in news[-DELAY].items() if other != number]
            while not isinstance(turn := members[number].take(peers, max(1, 10 // periods[number])), PassEnd):
                if turn.item < ITEMS // lanes:
                    used[number].append((turn.lane, turn.item))
                    break
                members[number].on_lane_end(ITEMS // lanes)
            else:
                running.remove(number)
        present = range(tick >= leaves_at, len(members))
        news.append({number: copy.deepcopy(members[number].own) for number in present})
    return used


def missed_and_repeated(used: list[list[tuple[int, int]]]) -> tuple[int, int]:
    counts = Counter(item for items in used for item in items)
    return ITEMS - len(counts), counts.total() - len(counts)


@pytest.mark.parametrize("lanes", [1, 4])
def test_a_member_alone_reads_everything_in_order(lanes: int) -> None:
    assert first_pass([1], lanes) == [[(lane, item) for lane in range(lanes) for item in range(ITEMS // lanes)]]


@pytest.mark.parametrize(("periods", "lanes"), [([1, 1], 1), ([1, 10], 1), ([10, 1], 1), ([1, 10], 2), ([2, 1, 5], 4)])
def test_members_of_any_speed_use_each_item_once(periods: list[int], lanes: int) -> None:
    missed, repeated = missed_and_repeated(first_pass(periods, lanes))
    assert missed <= 0.01 * ITEMS and repeated <= 0.03 * ITEMS


def test_a_slow_member_drops_a_block_that_a_fast_one_has_passed_meanwhile() -> None:
    slow = Claims(Record(1, 1, [0]))
    slow.take([], 1)
    fast = Record(2, 1, [9], lane=0, since=1, current=(7, 8), reserved=(8, 9))
    assert slow.take([fast], 1) == (0, 0, 1, 9)


def test_a_latecomer_begins_where_the_other_is() -> None:
    used = first_pass([1, 1], starts=(0, 500))
    assert used[1][0][1] >= 500 and sum(missed_and_repeated(used)) <= 0.02 * ITEMS


def test_the_lane_of_a_member_that_has_left_is_finished_by_another() -> None:
    missed, repeated = missed_and_repeated(first_pass([1, 1], 4, leaves_at=100))
    assert missed <= 20 and repeated <= 20


def test_members_read_lanes_of_their_own() -> None:
    first, second = (Counter(lane for lane, _ in items) for items in first_pass([1, 1], 4))
    assert sum(min(first[lane], second[lane]) for lane in range(4)) <= 0.05 * ITEMS


def test_a_newcomer_adopts_the_swarms_pass_and_lanes_whatever_its_batch() -> None:
    peer = Record(7, 4, [42, 8], pass_number=3, finished=0b10, lane=0)
    assert Claims(Record(1, 8, [0] * 4), lanes_max=8).take([peer], 1) == (3, 0, 2, 6)


def after_a_pass_of_four() -> Claims:
    claims = Claims(Record(1, 1, [0]))
    claims.take([], 1)
    claims.on_lane_end(4)
    assert claims.take([], 1) == PassEnd(4)
    return claims


def test_a_pass_that_the_others_make_between_two_epochs_does_not_seem_empty() -> None:
    assert after_a_pass_of_four().take([Record(2, 1, [2], pass_number=2, lane=0)], 1) == (2, 0, 1, 2)


def test_a_pass_that_the_others_have_left_keeps_its_length() -> None:
    claims, ahead = after_a_pass_of_four(), [Record(2, 1, [2], pass_number=2, lane=0)]
    claims.take([], 1)
    assert [claims.take(ahead, 1) for _ in range(2)] == [(1, 0, 1, 1), PassEnd(4)]
