"""Tests of the averaging of the models' progress between two members, message by message."""

import random
from typing import Any

import pytest

from gossip.swarm.protocol.interface.events import Emit, Send
from gossip.swarm.protocol.interface.messages import Phase, ProgressAnswer, ProgressOffer, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.run_state.model_progress import TIMEOUT_MIN_S, ModelProgress
from gossip.swarm.protocol.run_state.speed import SwarmSpeed

A, B = b"a" * 32, b"b" * 32
TOTAL = 10_000
START = 5_000
PER_S = 100.0


def member(key: bytes, peer: bytes) -> ModelProgress:
    """Return one of two members that are halfway through the run, and equally fast."""
    membership = Membership(key, "x:1", random.Random(1))
    status = Status(1, Phase.TRAINING, samples_per_s=PER_S, swarm_samples=START)
    membership.on_updates(peer, (Update(peer, "x:1", 0, State.ALIVE, status),), now=0.0)
    speed = SwarmSpeed()
    speed.own.initial_per_s = PER_S
    speed.count([status], is_training=True, now=0.0)
    progress = ModelProgress(membership, speed, TOTAL, random.Random(1))
    progress.load(START)
    progress.begin(0.0)
    return progress


def sent(effects: list[Any]) -> Any:
    (message,) = [effect.message for effect in effects if isinstance(effect, Send)]
    return message


def test_work_of_one_member_reaches_both_once() -> None:
    """The network may deliver an answer twice, and late."""
    a, b = member(A, B), member(B, A)
    a.on_work(40)
    answer = sent(b.on_offer(A, sent(a.offer_if_due([B], 0.0)), 0.0))
    assert a.offer_if_due([B], 0.9 * TIMEOUT_MIN_S) == [], "one offer at a time"
    assert a.offer_if_due([], 5 * TIMEOUT_MIN_S) == []
    a.on_answer(B, answer, 6.0)
    a.on_answer(B, answer, 6.0)
    assert a.confirmed == b.confirmed == sent(a.offer_if_due([B], 6.0)).value == START + 40


def test_crossing_offers_keep_the_sum_and_do_not_swap() -> None:
    a, b = member(A, B), member(B, A)
    a.on_work(45)
    from_a, from_b = sent(a.offer_if_due([B], 0.0)), sent(b.offer_if_due([A], 0.0))
    answer_a, answer_b = sent(a.on_offer(B, from_b, 0.0)), sent(b.on_offer(A, from_a, 0.0))
    a.on_answer(B, answer_b, 0.1)
    b.on_answer(A, answer_a, 0.1)
    assert (sent(a.offer_if_due([B], 2.0)).value, sent(b.offer_if_due([A], 2.0)).value) == (START + 30, START + 60)


def test_member_without_a_model_declines_and_takes_no_share() -> None:
    a, b = member(A, B), member(B, A)
    b.suspend()
    for now in (0.0, 1.0, 2.0):
        a.on_work(40)
        a.on_answer(B, sent(b.on_offer(A, sent(a.offer_if_due([B], now)), now)), now)
    assert a.confirmed == sent(a.offer_if_due([B], 3.0)).value == START + 120 and b.confirmed == START


@pytest.mark.parametrize("claim", [0.0, 1e15])
def test_far_claim_is_ignored_and_logged_once(claim: float) -> None:
    a = member(A, B)
    effects = [effect for number in range(3) for effect in a.on_offer(B, ProgressOffer(number, claim), 1.0)]
    assert [effect.name for effect in effects if isinstance(effect, Emit)] == ["progress_ignored"]
    assert a.confirmed == sent(a.offer_if_due([B], 1.0)).value == START


def test_answer_moves_us_at_most_halfway_to_its_claim() -> None:
    a = member(A, B)
    offer = sent(a.offer_if_due([B], 0.0))
    a.on_answer(B, ProgressAnswer(offer.number, START + 100, moved=-1e15, is_accepted=True), 0.1)
    assert a.confirmed == START + 50


def test_work_done_alone_is_not_expected_of_a_peer_that_arrives_later() -> None:
    """The estimate never falls, so such a guess would push the schedule ahead for long."""
    a = member(A, B)
    a._speed.count([], is_training=True, now=0.0)
    a.on_work(2000)
    a._speed.count([Status(1, Phase.TRAINING, samples_per_s=PER_S)], is_training=True, now=0.0)
    a.on_work(10)
    assert START + 2010 < a.estimate <= START + 2020


def test_answer_to_an_offer_from_before_catching_up_adds_nothing() -> None:
    """That offer claimed the old number, so its answer would add half of the distance again."""
    a = member(A, B)
    offer = sent(a.offer_if_due([B], 0.0))
    ahead = START + 30 * PER_S
    a.on_offer(B, ProgressOffer(1, ahead), 30.0)
    a.on_answer(B, ProgressAnswer(offer.number, ahead, moved=(START - ahead) / 2, is_accepted=True), 30.0)
    assert a.confirmed == sent(a.offer_if_due([B], 31.0)).value == ahead


def test_member_that_has_slept_adopts_what_its_peer_can_have_done_meanwhile() -> None:
    a = member(A, B)
    claim = ProgressOffer(1, START + 30 * PER_S)
    a.on_offer(B, claim, 1.0)
    assert a.confirmed == START
    assert not sent(a.on_offer(B, claim, 30.0)).moved and a.confirmed == claim.value
