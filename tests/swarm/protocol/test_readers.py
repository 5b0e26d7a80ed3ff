"""Tests of the assignment of chunks to members: proportional to speed, unique, and stable when members change.

A chunk's *reader* is the member that trains on it.
"""

import random

import pytest

from gossip.swarm.protocol.chunks.readers import Readers, speed_to_report

CHUNKS = 4_000


def keys(count: int, seed: int = 1) -> list[bytes]:
    rng = random.Random(seed)
    return [rng.randbytes(32) for _ in range(count)]


def make_readers(weights: dict[bytes, float], chunks: int = CHUNKS) -> Readers:
    readers = Readers(chunks)
    readers.set_weights(weights)
    return readers


@pytest.mark.parametrize("seed", range(5))
def test_each_member_is_assigned_chunks_in_proportion_to_its_weight(seed: int) -> None:
    weights = {key: 2.0 ** (number % 4) for number, key in enumerate(keys(8, seed))}
    readers = make_readers(weights)
    assigned = []
    for key, weight in weights.items():
        expected = CHUNKS * weight / sum(weights.values())
        assigned += readers.chunks_assigned_to(key, range(CHUNKS))
        assert len(readers.chunks_assigned_to(key, range(CHUNKS))) == pytest.approx(expected, abs=5 * expected**0.5)
    assert sorted(assigned) == list(range(CHUNKS)), "each chunk has one reader"


@pytest.mark.parametrize("seed", range(20))
def test_assignment_is_independent_of_membership_history(seed: int) -> None:
    rng = random.Random(seed)
    all_keys = keys(12, seed)
    weights = {key: 2.0 ** rng.randint(1, 6) for key in all_keys[:7]}
    late = make_readers(weights, chunks=300)
    early = Readers(300)
    for _ in range(10):  # simulate members that join, leave and change speed
        early.set_weights({key: 2.0 ** rng.randint(1, 6) for key in rng.sample(all_keys, rng.randint(1, 12))})
    early.set_weights(weights)
    assert [early.reader_of(chunk) for chunk in range(300)] == [late.reader_of(chunk) for chunk in range(300)]


def test_a_join_and_a_death_move_the_fewest_chunks() -> None:
    """Only the chunks of the joining or dead member move, which is at most 1.3 times an even share."""
    *before, newcomer = keys(9)
    readers = make_readers(dict.fromkeys(before, 1.0))
    old = [readers.reader_of(chunk) for chunk in range(CHUNKS)]
    readers.set_weights(dict.fromkeys([*before, newcomer], 1.0))
    new = [readers.reader_of(chunk) for chunk in range(CHUNKS)]
    moved = sum(a != b for a, b in zip(old, new, strict=True))
    assert moved == new.count(newcomer) <= 1.3 * CHUNKS / 9
    chunk = new.index(newcomer)
    assert readers.reader_without(chunk, newcomer) == old[chunk]
    readers.set_weights(dict.fromkeys(before, 1.0))
    assert [readers.reader_of(chunk) for chunk in range(CHUNKS)] == old


def test_every_member_gets_at_least_one_chunk() -> None:
    weights = dict.fromkeys(keys(50), 1.0)
    readers = make_readers(weights, chunks=10)
    assert all(len(readers.chunks_assigned_to(key, range(10))) >= 1 for key in weights)


def test_reported_speed_ignores_small_changes() -> None:
    """The reported speed is a rounded log2. It must ignore noise, because every change reassigns chunks."""
    assert speed_to_report(reported=0, samples_per_s=1_000.0) == 10
    assert speed_to_report(reported=10, samples_per_s=1_600.0) == speed_to_report(10, 640.0) == 10
    assert speed_to_report(reported=10, samples_per_s=2_000.0) == 11
    assert speed_to_report(reported=0, samples_per_s=0.1) == 1
