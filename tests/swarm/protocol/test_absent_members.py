"""Tests what a user's loop does about members that leave, fall silent, or return with a model that is further."""

import random
from dataclasses import replace

import pytest

from gossip.swarm.protocol.being_alone import WAIT_FOR_PEER_MAX_S
from gossip.swarm.protocol.ending.silent_members import SPLIT_WITHIN_S, SilentMembers
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import FragmentRequest, Phase, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.missing_data import DATA_STAYED_AWAY
from gossip.swarm.protocol.newcomers.resuming import Resumed
from tests.swarm.protocol.test_lifecycle import CHECKPOINT, ME, TOTAL, A, B, LifecycleHarness

PEERS = [bytes([number]) * 32 for number in range(1, 8)]


def step(harness: LifecycleHarness, *, is_non_iid: bool = True, is_shared: bool = False) -> None:
    last = harness.lifecycle.last_report
    data = ev.DataSize(100, is_shared)
    report = replace(last, steps=last.steps + 1, samples=last.samples + 1, heterogeneity=float(is_non_iid), data=data)
    harness.record(harness.lifecycle.on_steps_done(report, harness.now))


def after_a_departure(peers: int, **data: bool) -> LifecycleHarness:
    harness = LifecycleHarness(is_user_loop=True)
    for peer in PEERS[:peers]:
        harness.receive_status(peer, Phase.TRAINING)
    step(harness, **data)
    harness.membership.on_updates(PEERS[0], (Update(PEERS[0], "", 0, State.LEFT, Status(99)),), harness.now)
    harness.wait(0.1)
    return harness


@pytest.mark.parametrize(
    ("peers", "data", "waits", "departures"),
    [
        (1, {}, True, 1),
        (3, {}, True, 1),
        (7, {}, False, 1),
        (1, {"is_non_iid": False}, False, 0),
        (1, {"is_shared": True}, False, 0),
    ],
)
def test_members_wait_only_for_a_large_part_of_non_iid_data(
    peers: int, data: dict[str, bool], waits: bool, departures: int
) -> None:
    lifecycle = after_a_departure(peers, **data).lifecycle
    assert (lifecycle.phase == Phase.PAUSED, lifecycle.missing_data.departures) == (waits, departures)


def test_training_goes_on_when_the_missing_data_return() -> None:
    harness = after_a_departure(1)
    harness.receive_status(A, Phase.TRAINING)
    harness.wait(0.1)
    assert harness.lifecycle.phase == Phase.TRAINING


@pytest.mark.parametrize("has_given_up", [False, True])
def test_restarted_member_waits_for_the_missing_data_unless_it_has_given_up(has_given_up: bool) -> None:
    before = after_a_departure(1)
    assert (ev.Finish(DATA_STAYED_AWAY) in before.wait(1 + WAIT_FOR_PEER_MAX_S * has_given_up)) == has_given_up
    state = before.lifecycle.missing_data.state_dict()
    after = LifecycleHarness(is_user_loop=True, resumed=Resumed(steps=1, samples=1, protocol_state=state))
    step(after)
    assert after.lifecycle.phase == (Phase.TRAINING if has_given_up else Phase.PAUSED)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_only_a_restarted_loop_takes_the_model_of_one_member_that_is_far_ahead(is_restarted: bool) -> None:
    """It has trained beyond its checkpoint, and most members are where it is."""
    harness = LifecycleHarness(is_user_loop=True, resumed=CHECKPOINT if is_restarted else None)
    harness.progress.model.load(0.3 * TOTAL)
    for peer in A, PEERS[0]:
        harness.receive_status(peer, Phase.TRAINING, samples=int(0.3 * TOTAL))
    harness.receive_status(B, Phase.TRAINING, samples=int(0.8 * TOTAL))
    sends = [effect for effect in harness.effects if isinstance(effect, ev.Send)]
    donors = {send.peer for send in sends if isinstance(send.message, FragmentRequest)}
    assert donors == ({B} if is_restarted else set())


@pytest.mark.parametrize(
    ("cause", "expected"), [("split", 2), ("crash", 0), ("sleep", 2), ("one by one", 1), ("healed", 0)]
)
def test_only_members_that_fall_silent_together_may_be_another_side(cause: str, expected: int) -> None:
    membership = Membership(ME, "m:1", random.Random(1))
    silent, now = SilentMembers(membership), 100.0

    def set_state(peer: bytes, state: State, incarnation: int = 0) -> None:
        update = Update(peer, "x:1", incarnation, state, Status(1 + incarnation, phase=Phase.TRAINING))
        membership.on_updates(peer, (update,), now)

    if cause == "sleep":
        silent.on_stall(now)
    for peer in A, B:
        set_state(peer, State.ALIVE)
        if cause in ("crash", "sleep"):
            silent.on_link_broken(peer, now)
        membership.members.set_state(membership.members[peer], State.DEAD, now)
        silent.update(now)
        now += 2 * SPLIT_WITHIN_S if cause == "one by one" else 1
    for peer in (A, B) if cause == "healed" else ():
        set_state(peer, State.ALIVE, incarnation=1)
    silent.update(now)
    assert silent.count == expected
