"""Tests of the final averaging: models must agree at the end, without endless waiting for absent members."""

from __future__ import annotations

import math
import random

import pytest

from gossip.protocol.ending.dimension_exchange import ROUNDS_MIN, DimensionExchange
from gossip.protocol.ending.final_averaging import (
    EXCHANGE_EVERY_S,
    EXCHANGES,
    EXCHANGES_MAX,
    LINGER_S,
    LONELY_S,
    OVERDUE_S,
    PATIENCE_S,
    FinalAveraging,
    exchanges_for,
)
from gossip.protocol.interface.events import AnswerReady, Mixed
from gossip.protocol.interface.messages import Phase, State, Status, Update
from gossip.protocol.members.membership import Membership

A, B, C = b"a" * 32, b"b" * 32, b"c" * 32


@pytest.fixture
def membership() -> Membership:
    return Membership(b"m" * 32, "m:1", random.Random(1))


def hear(membership: Membership, key: bytes, phase: Phase, sequence: int = 1, state: State = State.ALIVE) -> None:
    membership.on_updates(key, (Update(key, "x:1", 0, state, Status(sequence, phase)),), 0.0)


def settling(membership: Membership) -> FinalAveraging:
    machine = FinalAveraging(membership)
    machine.begin(0.0)
    return machine


def test_a_lonely_node_is_done_at_once(membership: Membership) -> None:
    """There is nobody to agree with."""
    assert settling(membership).is_over([A, B], 0.0)
    assert not FinalAveraging(membership).is_over([A, B], 0.0), "not before it has begun"


@pytest.mark.parametrize(("is_slow", "all_support"), [(True, True), (True, False), (False, True)])
def test_all_average_in_pieces_if_one_link_is_slow(membership: Membership, is_slow: bool, all_know: bool) -> None:
    """All members must support pieces: version 0.5.0 would mistake the first piece for the whole model."""
    machine = settling(membership)
    membership.on_updates(A, (Update(A, "x:1", 0, State.ALIVE, Status(1, Phase.SETTLING, has_slow_link=is_slow)),), 0.0)
    machine.choose_form(all_know)
    assert machine.is_in_pieces is (is_slow and all_know)


def test_pieces_count_before_the_plan_and_go_on_beyond_the_time_limit(membership: Membership) -> None:
    machine, piece = settling(membership), AnswerReady(A, 1, b"", blocks=10, failed=0, offered=0.1)
    membership.set_status(has_slow_link=True)
    machine.choose_form(all_know_pieces=True)
    hear(membership, A, Phase.TRAINING)
    machine.on_exchanged(A, piece, 0.0)  # an ordinary offer
    hear(membership, A, Phase.SETTLING, sequence=2)
    machine.on_exchanged(A, piece, 0.0)
    for now in range(5, 50, 5):
        assert not machine.is_over([A], now)
        machine.on_exchanged(A, piece, now)
    assert machine.is_over([A], 45 + 2 * LINGER_S) and not machine.is_cut_short


def test_pieces_begin_without_a_member_that_does_not_stop(membership: Membership) -> None:
    machine, late = settling(membership), PATIENCE_S + 1
    membership.set_status(has_slow_link=True)
    machine.choose_form(all_know_pieces=True)
    hear(membership, A, Phase.SETTLING)
    hear(membership, B, Phase.TRAINING)
    assert not machine.is_over([A, B], 1.0) and not machine.should_exchange(0.1, 0.5, 1.0)
    for number in range(2 * EXCHANGES):
        assert not machine.is_over([A, B], late) and machine.should_exchange(0.1, 0.5, late)
        machine.on_exchanged(A, Mixed(number, blocks=10, failed=0, offered=0.5), late)
    assert machine.is_over([A, B], late)


def mix(machine: FinalAveraging, times: int, distance: float = 0.02, blocks: int = 398) -> None:
    for _ in range(times):
        machine.on_mixed(distance, blocks, 0)


def test_enough_exchanges_after_the_last_has_arrived(membership: Membership) -> None:
    """A partner that still trains undoes the averaging."""
    machine = settling(membership)
    hear(membership, A, Phase.TRAINING)
    hear(membership, B, Phase.SETTLING)
    hear(membership, C, Phase.SETTLING)  # not linked, so partners are random instead of planned
    mix(machine, EXCHANGES)
    assert not machine.is_over([A, B], 1.0)
    hear(membership, A, Phase.SETTLING, sequence=2)
    assert not machine.is_over([A, B], 2.0)
    mix(machine, EXCHANGES, blocks=84)
    assert not machine.is_over([A, B], 3.0), "exchanges of a few leftover blocks do not count"
    mix(machine, EXCHANGES - 1)
    assert not machine.is_over([A, B], 3.0)
    mix(machine, 1)
    assert machine.is_over([A, B], 3.0)


def test_a_large_model_has_been_mixed_once_all_its_bodies_were(membership: Membership) -> None:
    """One exchange holds a seventieth of a model with 125 million parameters."""
    machine = FinalAveraging(membership, exchanges=70)
    machine.begin(0.0)
    for peer in (A, B):
        hear(membership, peer, Phase.SETTLING)
    assert not machine.is_over([A], 0.0)  # without a link to everybody there is no plan
    mix(machine, 70 * EXCHANGES - 1)
    assert not machine.is_over([A], 1.0)
    mix(machine, 1)
    assert machine.is_over([A], 1.0)


def test_who_is_far_from_the_others_mixes_on(membership: Membership) -> None:
    """Two exchanges are enough for close models; a swarm that rarely exchanged in training needs more."""
    machine = settling(membership)
    hear(membership, A, Phase.SETTLING)
    hear(membership, C, Phase.SETTLING)  # not linked
    assert not machine.is_over([A], 0.1)
    mix(machine, EXCHANGES, distance=0.3)
    assert not machine.is_over([A], 0.2)
    for _ in range(EXCHANGES_MAX):
        machine.on_mixed(0.0, 398, 398)
    assert not machine.is_over([A], 0.3), "the distance is unknown if all blocks failed"
    mix(machine, 1)
    assert machine.is_over([A], 0.4)
    mix(machine, EXCHANGES_MAX, distance=0.3)
    assert machine.is_over([A], 0.5), "the number of exchanges is limited"


def test_who_has_a_block_that_fails_mixes_on(membership: Membership) -> None:
    """A single diverged block can cost many points of accuracy."""
    machine = settling(membership)
    hear(membership, A, Phase.SETTLING)
    hear(membership, C, Phase.SETTLING)  # not linked
    assert not machine.is_over([A], 0.1)
    for _ in range(EXCHANGES):
        machine.on_mixed(0.001, 398, 1)
    assert not machine.is_over([A], 0.2)
    mix(machine, 1)
    assert machine.is_over([A], 0.3)


def test_patience_ends(membership: Membership) -> None:
    """A member that hangs in its last step delays the others by eight seconds at most."""
    machine = settling(membership)
    hear(membership, A, Phase.TRAINING)
    assert not machine.is_over([A, B], PATIENCE_S)
    assert machine.is_over([A, B], PATIENCE_S + 0.1)


def test_the_departed_are_not_waited_for(membership: Membership) -> None:
    """A linked newcomer is awaited, but only until the timeout."""
    machine = settling(membership)
    hear(membership, A, Phase.DONE)
    assert machine.is_over([A, B], 0.1)
    hear(membership, A, Phase.TRAINING, sequence=2)
    machine = settling(membership)
    assert not machine.is_over([A, B], 0.1)
    hear(membership, A, Phase.TRAINING, sequence=3, state=State.LEFT)
    assert machine.is_over([A, B], 0.2)
    hear(membership, B, Phase.JOINING)
    assert not machine.is_over([A, B], 0.3)
    assert machine.is_over([A], 0.3) and machine.is_over([A, B], 0.3 + PATIENCE_S)


def test_who_has_nobody_left_to_mix_with_goes(membership: Membership) -> None:
    """In a large swarm, departures are reported late, so unlinked members may only seem to be present."""
    machine = settling(membership)
    hear(membership, A, Phase.SETTLING)
    assert not machine.is_over([A], 0.5) and not machine.is_over([B], 1.0)
    assert not machine.is_over([A], 1.5), "a link was only just replaced"
    assert not machine.is_over([], 2.0)
    assert machine.is_over([], 2.0 + LONELY_S)


def test_exchanges_are_due_at_a_steady_pace(membership: Membership) -> None:
    """Checks are frequent because nothing else runs, but spaced so that peers have time to answer."""
    machine = FinalAveraging(membership)
    assert not machine.exchange_is_due(1e9)
    machine.begin(5.0)
    assert machine.exchange_is_due(5.0) and not machine.exchange_is_due(5.0)
    assert machine.next_deadline() == 5.0 + EXCHANGE_EVERY_S


def test_exchanges_at_the_end_begin_some_round_trips_apart(membership: Membership) -> None:
    """Overlapping exchanges undo each other. The spacing is negligible on fast links, and capped on slow ones."""
    rng = random.Random(1)

    def begun(round_trip_s: float) -> int:
        """Return how many exchanges begin within PATIENCE_S."""
        machine, times = settling(membership), int(PATIENCE_S / EXCHANGE_EVERY_S)
        return sum(machine.should_exchange(round_trip_s, rng.random(), n * EXCHANGE_EVERY_S) for n in range(times))

    assert begun(0.001) >= (PATIENCE_S - 0.75) / EXCHANGE_EVERY_S - 1, "all begin, except during the initial wait"
    assert 20 < begun(0.1) < 32
    assert EXCHANGES_MAX < begun(5.0) < 20


# -- Dimension exchange ----------------------------------------------------------------------------


@pytest.mark.parametrize("count", range(1, 18))
def test_after_the_rounds_all_hold_the_mean(count: int) -> None:
    """It is exact for 2^k nodes, and approximate otherwise. Partners agree on their pairing and on who begins."""
    keys = [bytes([number]) * 32 for number in range(count)]
    cubes = {key: DimensionExchange(key, [other for other in keys if other != key], exchanges=2) for key in keys}
    values = {key: float(2**number) for number, key in enumerate(keys)}
    mean, spread = sum(values.values()) / count, max(values.values())
    exchanges = 0
    while pairs := [(key, cube.partner) for key, cube in cubes.items() if cube.partner and cube.is_first]:
        first = min(cubes[key].round for key, _ in pairs)
        for key, partner in pairs:
            if cubes[key].round == first:
                assert cubes[partner].partner == key and not cubes[partner].is_first
                values[key] = values[partner] = (values[key] + values[partner]) / 2
                for a, b in ((key, partner), (partner, key)) * 2:
                    cubes[a].on_averaged(b)
                exchanges += 1
    assert all(cube.is_over for cube in cubes.values())
    assert exchanges <= count / 2 * max(ROUNDS_MIN, math.log2(count))
    is_exact = all(value == pytest.approx(mean) for value in values.values())
    assert is_exact == all(cube.is_exact for cube in cubes.values()) == (count in (1, 2, 4, 8, 16))
    assert count == 1 or max(values.values()) - min(values.values()) <= spread / 2


def test_a_round_lasts_until_the_whole_model_is_averaged() -> None:
    """A large model takes several exchanges per round. Exchanges with other peers do not count."""
    cube = DimensionExchange(A, [B], exchanges=exchanges_for(125_000_000, bits=4))
    for number in range(ROUNDS_MIN * 71):
        assert cube.partner == B and cube.round == number // 71
        cube.on_averaged(A)
        cube.on_averaged(B)
    assert cube.is_over and exchanges_for(0, 4) == exchanges_for(100_000, 8) == 1


def test_who_is_linked_with_all_follows_the_plan(membership: Membership) -> None:
    """The lower key begins, unless it is overdue. The node that answers last stays until its answer has arrived."""
    machine = settling(membership)
    hear(membership, A, Phase.SETTLING)
    assert not machine.is_over([A], 0.1)
    assert machine.partner == A and not machine.should_exchange(0.01, 0.5, 0.1), "its key is lower: it begins"
    assert machine.should_exchange(0.01, 0.5, 0.2 + OVERDUE_S)
    for _ in range(ROUNDS_MIN):
        assert not machine.is_over([A], 0.3)
        machine.on_averaged(C, 0.3, has_answered=True)
        machine.on_averaged(A, 0.3, has_answered=True)
    assert not machine.is_over([A], 0.4) and not machine.should_exchange(0.01, 0.5, 9.0)
    machine.on_averaged(A, 0.6, has_answered=True)
    assert machine.is_over([A], 0.4 + LINGER_S), "exchanges after the plan do not extend the wait"


def test_without_somebody_of_the_plan_chance_decides(membership: Membership) -> None:
    """The members no longer agree on the plan's numbering."""
    machine = settling(membership)
    for key in (A, B, C):
        hear(membership, key, Phase.SETTLING)
    assert not machine.is_over([A, B, C], 0.1)
    assert machine.partner == C
    assert not machine.is_over([A, B], 0.2)
    assert machine.partner is None
    mix(machine, EXCHANGES)
    assert machine.is_over([A, B], 0.3)


def answering_pieces(membership: Membership, share: float) -> FinalAveraging:
    """Return a node with a slow link, which has answered this share of its only round."""
    machine = settling(membership)
    membership.set_status(has_slow_link=True)
    machine.choose_form(all_know_pieces=True)
    hear(membership, A, Phase.SETTLING)
    assert not machine.is_over([A], 0.0)
    machine.on_exchanged(A, AnswerReady(A, 1, b"", blocks=10, failed=0, offered=share), 0.0)
    return machine


def test_round_ends_although_the_partner_has_counted_one_more_piece(membership: Membership) -> None:
    machine = answering_pieces(membership, 0.97)
    assert not machine.is_over([A], 0.1), "that piece may still come"
    assert machine.is_over([A], 1.0) and not machine.is_cut_short


def test_silent_partners_turn_is_taken_over_before_the_time_limit(membership: Membership) -> None:
    machine, round_trip_s = answering_pieces(membership, 0.5), PATIENCE_S / 2
    assert not machine.should_exchange(round_trip_s, 0.5, 1.0)
    overdue_at = OVERDUE_S + 3 * round_trip_s
    assert not machine.is_over([A], overdue_at) and machine.should_exchange(round_trip_s, 0.5, overdue_at)


def test_only_the_first_pieces_of_a_round_are_fine(membership: Membership) -> None:
    machine = answering_pieces(membership, 0.01)
    assert machine.is_piece_fine(under_way=0.0) and not machine.is_piece_fine(under_way=0.1)
