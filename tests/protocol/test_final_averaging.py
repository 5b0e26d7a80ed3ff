"""Tests of the final averaging after training: models must agree, without endless waiting for absent members.

Fully connected members follow a *plan* that assigns one partner per round. A *block* of parameters *fails* if the
receiver cannot decode it. Members in the final averaging are in the phase SETTLING.
"""

from __future__ import annotations

import math
import random

import pytest

from gossip.protocol.ending.dimension_exchange import ROUNDS_MIN, DimensionExchange
from gossip.protocol.ending.final_averaging import (
    AVERAGING_TIMEOUT_S,
    EXCHANGE_EVERY_S,
    EXCHANGES_MAX,
    EXCHANGES_MIN,
    LINGER_S,
    NO_PARTNER_TIMEOUT_S,
    OVERDUE_S,
    FinalAveraging,
    exchanges_per_model,
)
from gossip.protocol.interface.events import AnswerReady, Mixed
from gossip.protocol.interface.messages import Phase, State, Status, Update
from gossip.protocol.members.membership import Membership

A, B, C = b"a" * 32, b"b" * 32, b"c" * 32
MODEL_BLOCKS = 398  # size of the whole model in these tests


@pytest.fixture
def membership() -> Membership:
    return Membership(b"m" * 32, "m:1", random.Random(1))


def receive_status(
    membership: Membership, key: bytes, phase: Phase, sequence: int = 1, state: State = State.ALIVE
) -> None:
    membership.on_updates(key, (Update(key, "x:1", 0, state, Status(sequence, phase)),), now=0.0)


def start_averaging(membership: Membership) -> FinalAveraging:
    averaging = FinalAveraging(membership)
    averaging.begin(0.0)
    return averaging


def test_node_without_peers_finishes_immediately(membership: Membership) -> None:
    """There is nobody to agree with."""
    assert start_averaging(membership).is_over([A, B], now=0.0)
    assert not FinalAveraging(membership).is_over([A, B], now=0.0), "averaging cannot end before it has started"


@pytest.mark.parametrize(("is_slow", "all_support"), [(True, True), (True, False), (False, True)])
def test_all_members_average_in_pieces_if_one_link_is_slow(
    membership: Membership, is_slow: bool, all_support: bool
) -> None:
    """All members must support pieces: version 0.5.0 would mistake the first piece for the whole model."""
    averaging = start_averaging(membership)
    membership.on_updates(A, (Update(A, "x:1", 0, State.ALIVE, Status(1, Phase.SETTLING, has_slow_link=is_slow)),), 0.0)
    averaging.decide_on_pieces(all_support)
    assert averaging.averages_in_pieces is (is_slow and all_support)


def test_pieces_are_counted_before_plan_exists_and_extend_time_limit(membership: Membership) -> None:
    averaging = start_averaging(membership)
    piece = AnswerReady(A, exchange_id=1, body=b"", blocks=10, failed=0, offered=0.1)
    membership.set_status(has_slow_link=True)
    averaging.decide_on_pieces(all_support_pieces=True)
    receive_status(membership, A, Phase.TRAINING)
    averaging.on_exchanged(A, piece, 0.0)  # this offer is not counted as a piece, because A is still training
    receive_status(membership, A, Phase.SETTLING, sequence=2)
    averaging.on_exchanged(A, piece, 0.0)
    for now in range(5, 50, 5):
        assert not averaging.is_over([A], now)
        averaging.on_exchanged(A, piece, now)
    assert averaging.is_over([A], 45 + 2 * LINGER_S) and not averaging.is_cut_short


def test_averaging_in_pieces_starts_after_timeout_if_a_member_keeps_training(membership: Membership) -> None:
    averaging = start_averaging(membership)
    after_timeout = AVERAGING_TIMEOUT_S + 1
    membership.set_status(has_slow_link=True)
    averaging.decide_on_pieces(all_support_pieces=True)
    receive_status(membership, A, Phase.SETTLING)
    receive_status(membership, B, Phase.TRAINING)
    assert not averaging.is_over([A, B], now=1.0) and not averaging.should_exchange(0.1, 0.5, 1.0)
    for number in range(2 * EXCHANGES_MIN):
        assert not averaging.is_over([A, B], after_timeout) and averaging.should_exchange(0.1, 0.5, after_timeout)
        averaging.on_exchanged(A, Mixed(number, blocks=10, failed=0, offered=0.5), after_timeout)
    assert averaging.is_over([A, B], after_timeout)


def complete_exchanges(
    averaging: FinalAveraging, times: int, distance: float = 0.02, blocks: int = MODEL_BLOCKS
) -> None:
    for _ in range(times):
        averaging.on_mixed(distance, blocks, failed=0)


def test_exchanges_count_only_after_all_partners_stop_training(membership: Membership) -> None:
    """A partner that still trains undoes the averaging."""
    averaging = start_averaging(membership)
    receive_status(membership, A, Phase.TRAINING)
    receive_status(membership, B, Phase.SETTLING)
    receive_status(membership, C, Phase.SETTLING)  # not linked, so partners are random instead of planned
    complete_exchanges(averaging, EXCHANGES_MIN)
    assert not averaging.is_over([A, B], now=1.0)
    receive_status(membership, A, Phase.SETTLING, sequence=2)
    assert not averaging.is_over([A, B], now=2.0)
    complete_exchanges(averaging, EXCHANGES_MIN, blocks=84)
    assert not averaging.is_over([A, B], now=3.0), "exchanges of a few leftover blocks do not count"
    complete_exchanges(averaging, EXCHANGES_MIN - 1)
    assert not averaging.is_over([A, B], now=3.0)
    complete_exchanges(averaging, times=1)
    assert averaging.is_over([A, B], now=3.0)


def test_large_model_needs_proportionally_more_exchanges(membership: Membership) -> None:
    """One exchange holds a seventieth of a model with 125 million parameters."""
    averaging = FinalAveraging(membership, exchanges=70)
    averaging.begin(0.0)
    for peer in (A, B):
        receive_status(membership, peer, Phase.SETTLING)
    assert not averaging.is_over([A], now=0.0)  # without a link to everybody there is no plan
    complete_exchanges(averaging, 70 * EXCHANGES_MIN - 1)
    assert not averaging.is_over([A], now=1.0)
    complete_exchanges(averaging, times=1)
    assert averaging.is_over([A], now=1.0)


def test_averaging_continues_while_models_are_far_apart(membership: Membership) -> None:
    """Two exchanges are enough for close models; a swarm that rarely exchanged in training needs more."""
    averaging = start_averaging(membership)
    receive_status(membership, A, Phase.SETTLING)
    receive_status(membership, C, Phase.SETTLING)  # not linked
    assert not averaging.is_over([A], now=0.1)
    complete_exchanges(averaging, EXCHANGES_MIN, distance=0.3)
    assert not averaging.is_over([A], now=0.2)
    for _ in range(EXCHANGES_MAX):
        averaging.on_mixed(distance=0.0, blocks=MODEL_BLOCKS, failed=MODEL_BLOCKS)
    assert not averaging.is_over([A], now=0.3), "the distance is unknown if all blocks failed"
    complete_exchanges(averaging, times=1)
    assert averaging.is_over([A], now=0.4)
    complete_exchanges(averaging, EXCHANGES_MAX, distance=0.3)
    assert averaging.is_over([A], now=0.5), "the number of exchanges is limited"


def test_averaging_continues_while_a_block_fails(membership: Membership) -> None:
    """A single diverged block can cost many points of accuracy."""
    averaging = start_averaging(membership)
    receive_status(membership, A, Phase.SETTLING)
    receive_status(membership, C, Phase.SETTLING)  # not linked
    assert not averaging.is_over([A], now=0.1)
    for _ in range(EXCHANGES_MIN):
        averaging.on_mixed(distance=0.001, blocks=MODEL_BLOCKS, failed=1)
    assert not averaging.is_over([A], now=0.2)
    complete_exchanges(averaging, times=1)
    assert averaging.is_over([A], now=0.3)


def test_waiting_for_training_member_times_out(membership: Membership) -> None:
    """A member that hangs in its last step delays its peers by eight seconds at most."""
    averaging = start_averaging(membership)
    receive_status(membership, A, Phase.TRAINING)
    assert not averaging.is_over([A, B], AVERAGING_TIMEOUT_S)
    assert averaging.is_over([A, B], AVERAGING_TIMEOUT_S + 0.1)


def test_departed_and_finished_members_are_not_awaited(membership: Membership) -> None:
    """A linked newcomer is awaited, but only until the timeout."""
    averaging = start_averaging(membership)
    receive_status(membership, A, Phase.DONE)
    assert averaging.is_over([A, B], now=0.1)
    receive_status(membership, A, Phase.TRAINING, sequence=2)
    averaging = start_averaging(membership)
    assert not averaging.is_over([A, B], now=0.1)
    receive_status(membership, A, Phase.TRAINING, sequence=3, state=State.LEFT)
    assert averaging.is_over([A, B], now=0.2)
    receive_status(membership, B, Phase.JOINING)
    assert not averaging.is_over([A, B], now=0.3)
    assert averaging.is_over([A], now=0.3) and averaging.is_over([A, B], 0.3 + AVERAGING_TIMEOUT_S)


def test_node_without_linked_partner_finishes_after_timeout(membership: Membership) -> None:
    """In a large swarm, departures are reported late, so unlinked members may only seem to be present."""
    averaging = start_averaging(membership)
    receive_status(membership, A, Phase.SETTLING)
    assert not averaging.is_over([A], now=0.5) and not averaging.is_over([B], now=1.0)
    assert not averaging.is_over([A], now=1.5), "a brief gap without a partner does not end the averaging"
    assert not averaging.is_over([], now=2.0)
    assert averaging.is_over([], 2.0 + NO_PARTNER_TIMEOUT_S)


def test_exchanges_are_due_at_a_steady_pace(membership: Membership) -> None:
    """Checks can be frequent because training has stopped, but are spaced so that peers have time to answer."""
    averaging = FinalAveraging(membership)
    assert not averaging.is_exchange_check_due(1e9)
    averaging.begin(5.0)
    assert averaging.is_exchange_check_due(5.0) and not averaging.is_exchange_check_due(5.0)
    assert averaging.next_deadline() == 5.0 + EXCHANGE_EVERY_S


def test_final_exchanges_are_spaced_by_several_round_trips(membership: Membership) -> None:
    """Overlapping exchanges use stale values. The spacing is negligible on fast links, and capped on slow links."""
    rng = random.Random(1)

    def count_started(round_trip_s: float) -> int:
        """Return how many exchanges begin within AVERAGING_TIMEOUT_S."""
        averaging = start_averaging(membership)
        times = int(AVERAGING_TIMEOUT_S / EXCHANGE_EVERY_S)
        return sum(averaging.should_exchange(round_trip_s, rng.random(), n * EXCHANGE_EVERY_S) for n in range(times))

    assert count_started(0.001) >= (AVERAGING_TIMEOUT_S - 0.75) / EXCHANGE_EVERY_S - 1, (
        "after the initial wait of up to 0.75 s, every check starts an exchange"
    )
    assert 20 < count_started(0.1) < 32
    assert EXCHANGES_MAX < count_started(5.0) < 20


# -- Dimension exchange ----------------------------------------------------------------------------


@pytest.mark.parametrize("count", range(1, 18))
def test_dimension_exchange_reaches_the_mean(count: int) -> None:
    """The mean is exact for 2^k nodes, and approximate otherwise. Partners agree on their pairing and roles."""
    keys = [bytes([number]) * 32 for number in range(count)]
    plans = {key: DimensionExchange(key, [other for other in keys if other != key], exchanges=2) for key in keys}
    values = {key: float(2**number) for number, key in enumerate(keys)}
    mean = sum(values.values()) / count
    spread = max(values.values())
    exchanges = 0
    while pairs := [(key, plan.partner) for key, plan in plans.items() if plan.partner and plan.starts_exchange]:
        first = min(plans[key].round for key, _ in pairs)
        for key, partner in pairs:
            if plans[key].round == first:
                assert plans[partner].partner == key and not plans[partner].starts_exchange
                values[key] = values[partner] = (values[key] + values[partner]) / 2
                for a, b in ((key, partner), (partner, key)) * 2:
                    plans[a].on_averaged(b)
                exchanges += 1
    assert all(plan.is_over for plan in plans.values())
    assert exchanges <= count / 2 * max(ROUNDS_MIN, math.log2(count))
    is_exact = all(value == pytest.approx(mean) for value in values.values())
    assert is_exact == all(plan.is_exact for plan in plans.values()) == (count in (1, 2, 4, 8, 16))
    assert count == 1 or max(values.values()) - min(values.values()) <= spread / 2


def test_a_round_lasts_until_the_whole_model_is_averaged() -> None:
    """This model takes 71 exchanges per round. Exchanges with peers other than the partner do not count."""
    plan = DimensionExchange(A, [B], exchanges=exchanges_per_model(125_000_000, bits=4))
    for number in range(ROUNDS_MIN * 71):
        assert plan.partner == B and plan.round == number // 71
        plan.on_averaged(A)
        plan.on_averaged(B)
    assert (
        plan.is_over
        and exchanges_per_model(parameters=0, bits=4) == exchanges_per_model(parameters=100_000, bits=8) == 1
    )


def test_fully_linked_node_follows_dimension_exchange(membership: Membership) -> None:
    """The node with the lower key sends the offers, and the other node takes over only if they are overdue.

    After the last answer, the answering node stays long enough for that answer to arrive.
    """
    averaging = start_averaging(membership)
    receive_status(membership, A, Phase.SETTLING)
    assert not averaging.is_over([A], now=0.1)
    assert averaging.partner == A and not averaging.should_exchange(0.01, 0.5, 0.1), "A has the lower key, so A starts"
    assert averaging.should_exchange(round_trip_s=0.01, jitter=0.5, now=0.2 + OVERDUE_S)
    for _ in range(ROUNDS_MIN):
        assert not averaging.is_over([A], now=0.3)
        averaging.on_averaged(C, now=0.3, has_answered=True)
        averaging.on_averaged(A, now=0.3, has_answered=True)
    assert not averaging.is_over([A], now=0.4) and not averaging.should_exchange(round_trip_s=0.01, jitter=0.5, now=9.0)
    averaging.on_averaged(A, now=0.6, has_answered=True)
    assert averaging.is_over([A], 0.4 + LINGER_S), "exchanges after the plan do not extend the wait"


def test_first_planned_exchange_waits_until_the_partner_has_a_plan_too(membership: Membership) -> None:
    """A partner without a plan would not count the exchange, and would make its later rounds out of order."""
    averaging = start_averaging(membership)
    receive_status(membership, b"z" * 32, Phase.SETTLING)
    assert not averaging.is_over([b"z" * 32], now=1.0)
    assert not averaging.should_exchange(round_trip_s=0.0, jitter=0.5, now=1.0)
    assert averaging.should_exchange(round_trip_s=0.0, jitter=0.5, now=1.0 + EXCHANGE_EVERY_S)


@pytest.mark.parametrize(("last_distance", "is_over"), [(0.01, True), (0.2, False)])
def test_averaging_continues_if_the_plans_last_round_shows_different_models(
    membership: Membership, last_distance: float, is_over: bool
) -> None:
    """Four nodes agree after two rounds, unless one of them stalled. The third round reveals that."""
    averaging = start_averaging(membership)
    for key in (A, B, C):
        receive_status(membership, key, Phase.SETTLING)
    for number, distance in enumerate((0.3, 0.3, last_distance)):
        assert not averaging.is_over([A, B, C], now=0.1)
        answer = AnswerReady(averaging.partner, number, b"", MODEL_BLOCKS, failed=0, distance=distance)
        averaging.on_exchanged(answer.peer, answer, now=0.1)
    assert averaging.is_over([A, B, C], now=1.0) is is_over
    complete_exchanges(averaging, EXCHANGES_MIN)
    assert averaging.is_over([A, B, C], now=1.1)


def test_partners_become_random_when_planned_partner_is_lost(membership: Membership) -> None:
    """The plan depends on the members' ranks, on which they no longer agree once a member is lost."""
    averaging = start_averaging(membership)
    for key in (A, B, C):
        receive_status(membership, key, Phase.SETTLING)
    assert not averaging.is_over([A, B, C], now=0.1)
    assert averaging.partner == C
    assert not averaging.is_over([A, B], now=0.2)
    assert averaging.partner is None
    complete_exchanges(averaging, EXCHANGES_MIN)
    assert averaging.is_over([A, B], now=0.3)


def averaging_after_answered_pieces(membership: Membership, share: float) -> FinalAveraging:
    """Return the state of a node with a slow link that has answered pieces for `share` of the model."""
    averaging = start_averaging(membership)
    membership.set_status(has_slow_link=True)
    averaging.decide_on_pieces(all_support_pieces=True)
    receive_status(membership, A, Phase.SETTLING)
    assert not averaging.is_over([A], now=0.0)
    averaging.on_exchanged(A, AnswerReady(A, exchange_id=1, body=b"", blocks=10, failed=0, offered=share), 0.0)
    return averaging


def test_round_ends_if_the_partner_stops_one_piece_short_of_the_whole_model(membership: Membership) -> None:
    averaging = averaging_after_answered_pieces(membership, share=0.97)
    assert not averaging.is_over([A], now=0.1), "the node waits briefly, because a last piece may still arrive"
    assert averaging.is_over([A], now=1.0) and not averaging.is_cut_short


def test_node_sends_offers_itself_before_time_limit_if_partner_is_silent(membership: Membership) -> None:
    averaging = averaging_after_answered_pieces(membership, share=0.5)
    round_trip_s = AVERAGING_TIMEOUT_S / 2
    assert not averaging.should_exchange(round_trip_s, jitter=0.5, now=1.0)
    overdue_at = OVERDUE_S + 3 * round_trip_s
    assert not averaging.is_over([A], overdue_at) and averaging.should_exchange(round_trip_s, 0.5, overdue_at)


def test_only_first_pieces_of_a_round_get_more_bits(membership: Membership) -> None:
    averaging = averaging_after_answered_pieces(membership, share=0.01)
    assert averaging.piece_needs_more_bits(in_flight=0.0) and not averaging.piece_needs_more_bits(in_flight=0.1)
