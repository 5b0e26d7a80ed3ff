"""Tests of a whole Node, driven by inputs and checked by its effects."""

from __future__ import annotations

import json
import math
import random
from dataclasses import replace

from gossip.protocol.interface import events as ev
from gossip.protocol.interface import messages as msg
from gossip.protocol.interface.messages import Header, PayloadKind, Phase, State, Status, Update
from gossip.protocol.interface.wire_events import LinkDown, LinkRefused, LinkUp
from gossip.protocol.newcomers.resuming import Resumed
from gossip.protocol.node import Node, NodeSettings

ME, A, B = b"m" * 32, b"z" * 32, b"b" * 32
STEP = ev.StepsDone(8, 256, 0.5, 0.01, 0.02)


def node(seeds: tuple[tuple[bytes, str], ...] = (), samples_total: int = 10**6) -> Node:
    settings = NodeSettings(
        key=ME, address="m:1", seeds=seeds, fragments=2, samples_total=samples_total, every_steps=8, blocks=0.1
    )
    started = Node(settings, random.Random(1))
    started.start(0.0)
    return started


def meet(me: Node, peer: bytes, phase: Phase = Phase.TRAINING, now: float = 0.0, **status: int) -> list[ev.Effect]:
    effects = me.handle(LinkUp(peer, False, "x:1"), now)
    update = Update(peer, "x:1", 0, State.ALIVE, Status(sequence=1, phase=phase, **status))
    return effects + me.handle(ev.MessageReceived(peer, msg.News((update,))), now)


def of(effects: list[ev.Effect], kind: type) -> list:  # type: ignore[type-arg]
    return [effect for effect in effects if isinstance(effect, kind)]


def names(effects: list[ev.Effect]) -> list[str]:
    return [effect.name for effect in of(effects, ev.Emit)]


def test_a_joiner_trains_once_its_state_is_complete() -> None:
    """It starts at the swarm's progress, with a learning rate that ramps up."""
    me = node(seeds=((A, "a:1"),), samples_total=1_000)
    meet(me, A, samples=500, swarm_samples=500)
    requests = of(me.handle(ev.Tick(), 0.1), ev.Send)
    assert [send.message.index for send in requests if isinstance(send.message, msg.FragmentRequest)] == [0]
    for index in (0, 1):
        me.handle(ev.PayloadReceived(A, Header(PayloadKind.FRAGMENT, 0, index, 9), b"x"), 0.2)
        assert me.phase == Phase.JOINING
        effects = me.handle(ev.FragmentLoaded(A, index), 0.2)
    assert of(effects, ev.CompareDonors) == [ev.CompareDonors((A,))] and me.phase == Phase.JOINING
    effects = me.handle(ev.DonorsCompared((ev.DonorLoss(A, 0.4, 2.3),), 2.3), 0.3)
    assert me.phase == Phase.TRAINING and names(effects)[:2] == ["donors_compared", "state_received"]
    (place,) = of(effects, ev.SetProgress)
    assert place.progress == 0.5 and place.per_step > 0 and of(effects, ev.StartTraining)[0].ramp_steps > 0


def test_every_period_of_steps_begins_an_exchange() -> None:
    """The partner must be linked, alive and trained. Without one, training simply continues."""
    me = node()
    assert not of(me.handle(STEP, 1.0), ev.PickBlocks)
    meet(me, A, Phase.JOINING)
    assert not of(me.handle(STEP, 1.0), ev.PickBlocks)
    meet(me, B)
    assert of(me.handle(STEP, 1.0), ev.PickBlocks)[0].fraction == 0.1


def test_a_joiner_answers_no_offers() -> None:
    """It has no model yet, and refuses so that the sender does not wait."""
    me = node(seeds=((A, "a:1"),))
    meet(me, A)
    (send, *_) = of(me.handle(ev.PayloadReceived(A, Header(PayloadKind.OFFER, 0, 1, 1), b"x"), 0.1), ev.Send)
    assert send.message == msg.Refusal(PayloadKind.OFFER, 1, "NOT_READY")


def test_a_refutation_does_not_wait_for_the_next_probe() -> None:
    """A suspect has only seconds to refute, too little to wait for the next probe."""
    me = node()
    meet(me, A)
    meet(me, B)
    suspicion = Update(ME, "m:1", 0, State.SUSPECT, Status())
    told = of(me.handle(ev.MessageReceived(A, msg.Ack(99, (suspicion,))), 1.0), ev.Send)
    assert [send.peer for send in told] == [A, B]
    assert all(send.message.updates[0].incarnation == 1 for send in told)


def test_a_link_parted_from_is_no_crash() -> None:
    """The same LinkDown, with and without a Parting before."""
    me = node()
    meet(me, A)
    me.handle(ev.MessageReceived(A, msg.Parting()), 1.0)
    assert names(me.handle(LinkDown(A, "lost"), 1.1)) == ["link_down"]
    meet(me, A, now=2.0)
    assert "member_suspect" in names(me.handle(LinkDown(A, "lost"), 3.0))


def test_a_goodbye_ends_the_link() -> None:
    """A departed member needs no heartbeats."""
    me = node()
    meet(me, A)
    effects = me.handle(ev.MessageReceived(A, msg.News((Update(A, "x:1", 0, State.LEFT, Status(2)),))), 1.0)
    assert of(effects, ev.HangUp) == [ev.HangUp(A)] and A not in me.links.up


def test_the_run_ends_by_the_swarms_clock() -> None:
    """The node stops training, averages and finishes once all members together have reached the total."""
    me = node(samples_total=1_000)
    meet(me, A, Phase.SETTLING, samples=900)
    effects = me.handle(STEP, 1.0)
    assert me.phase == Phase.SETTLING and of(effects, ev.StopTraining) and "settling" in names(effects)
    assert of(me.handle(ev.Tick(), 1.0), ev.PickBlocks)[0].fraction == 1.0
    (finish,) = of(me.handle(ev.Tick(), 20.0), ev.Finish)
    assert finish.reason == "the run is over: all 1,000 samples have been trained on"
    assert me.phase == Phase.DONE and me.next_deadline() == math.inf


def test_of_two_last_exchanges_that_cross_one_goes() -> None:
    """Each moves both nodes by half their distance: together they would swap two models that should become one."""
    for peer, is_answered in ((B, True), (A, False)):  # the offer of the lower key is answered
        me = node(samples_total=1_000)
        meet(me, peer, Phase.SETTLING, samples=900)
        me.handle(STEP, 1.0)
        picks, now = [], 1.0
        while not picks:  # B should begin, so we offer only once it is overdue
            now = me.life.settling.next_deadline()
            picks = of(me.handle(ev.Tick(), now), ev.PickBlocks)
        me.handle(ev.OfferReady(picks[0].exchange_id, b"ours"), now)
        effects = me.handle(ev.PayloadReceived(peer, Header(PayloadKind.OFFER, 0, 1, 1), b"theirs"), now)
        refused = [send.message.code for send in of(effects, ev.Send)]
        assert refused == ([] if is_answered else ["BUSY"]) and bool(of(effects, ev.Respond)) is is_answered


def test_a_ruined_model_is_not_shared() -> None:
    """It leaves at once, with a reason that the user can act on."""
    me = node()
    meet(me, A)
    effects = me.handle(ev.TrainingFailed(40, math.nan, 'layer 1 "relu": it broke'), 1.0)
    (finish,) = of(effects, ev.Finish)
    assert finish.reason == (
        'the loss became nan at step 40, first in layer 1 "relu": it broke; a smaller learning rate may help'
    )
    assert me.handle(STEP, 2.0) == []


def test_a_report_a_second() -> None:
    """The console, the launcher and the plots read these fields."""
    me = node()
    assert of(me.handle(ev.Tick(), 0.5), ev.MeasureTraffic) and not of(me.handle(ev.Tick(), 1.0), ev.MeasureTraffic)
    me.handle(ev.Traffic(1, 2), 0.5)
    me.handle(STEP, 1.0)
    (status,) = of(me.handle(ev.Traffic(100, 200), 1.5), ev.Emit)
    expected = {"phase": "training", "step": 8, "samples": 256, "samples_per_s": 256.0, "bytes_sent": 100, "members": 1}
    assert expected.items() <= status.fields.items()
    assert me.membership.status.samples == 256


def test_a_node_of_an_isolated_start_keeps_looking() -> None:
    """It keeps dialing, with only a few ticks per second."""
    me = node(seeds=((A, "a:1"),))
    now, ticks = 0.0, 0
    while now < 60:
        now = max(now, me.next_deadline())
        me.handle(ev.Tick(), now)
        assert me.next_deadline() > now
        ticks += 1
    assert ticks < 60 * 6


# -- Restarts -----------------------------------------------------------------------------------------


def resumed_from(before: Node, seeds: tuple[tuple[bytes, str], ...] = (), **settings: float) -> Node:
    """Return an unstarted node that resumes from the checkpoint of `before`, at 60 steps of 32 samples."""
    notes = json.loads(json.dumps(before.notes(10.0)))
    resumed = Resumed(steps=60, samples=1_920, notes=notes)
    again = replace(before.settings, seeds=seeds, incarnation=1, resumed=resumed, **settings)  # type: ignore[arg-type]
    return Node(again, random.Random(2))


def commanded(sequence: int, name: str, value: str = "") -> ev.MessageReceived:
    return ev.MessageReceived(b"c" * 32, msg.Command(sequence, name, value, b"s" * 64))


def test_a_run_made_longer_is_still_longer_after_a_restart() -> None:
    """If the experiment's original total were checked first, the run would end for good."""
    me = node(samples_total=1_000)
    me.handle(commanded(5, "set samples", "5000"), 0.5)
    me.handle(ev.StepsDone(60, 1_920, 0.5, 0.01, 0.02), 10.0)
    back = resumed_from(me)
    assert of(back.start(0.0), ev.StartTraining) and back.phase == Phase.TRAINING
    assert not back.progress.is_over and back.progress.fraction < 0.5


def test_who_starts_into_a_pause_saves_the_owners_commands_at_once() -> None:
    """A command must survive a crash of all nodes, even during a pause."""
    me = node()
    me.handle(commanded(5, "pause"), 0.5)
    back = resumed_from(me)
    back.start(0.0)
    assert back.phase == Phase.PAUSED
    back.handle(commanded(6, "set lr", "0.01"), 1.0)
    assert of(back.handle(ev.Tick(), 1.0), ev.SaveCheckpoint)


def test_a_peer_is_given_up_only_once_all_its_addresses_are_refused() -> None:
    """Behind a router, one of two addresses always fails quickly, while the other may still work."""
    back = resumed_from(node(), seeds=((A, "192.0.2.5:7700,198.51.100.4:7700"),))
    back.start(0.0)
    back.handle(LinkRefused(A, "192.0.2.5:7700", "UNREACHABLE", "no route"), 0.01)
    assert back.phase == Phase.JOINING
    (dial,) = of(back.handle(ev.Tick(), 0.5), ev.Dial)
    assert dial.address == "198.51.100.4:7700"
    back.handle(LinkRefused(A, "198.51.100.4:7700", "UNREACHABLE", "no route"), 0.6)
    assert back.phase == Phase.TRAINING


def test_a_cap_owes_nothing_for_a_former_life() -> None:
    """The traffic total continues across a restart, so only its increase counts against the cap."""
    back = resumed_from(node(), upload_bytes_per_s=100_000.0)
    back.start(0.0)
    back.handle(ev.Traffic(10**9, 10**9), 1.0)
    assert not back.pacing.bucket.is_in_debt(1.0)
    back.handle(ev.Traffic(10**9 + 60_000, 10**9), 1.0)
    assert back.pacing.bucket.is_in_debt(1.0)


def test_a_comparison_that_comes_too_late_starts_nothing_twice() -> None:
    """The swarm vanishes while donors are compared, so the node has already fallen back to its own state."""
    back = resumed_from(node(), seeds=((A, "a:1"),))
    back.start(0.0)
    meet(back, A, samples=900_000, swarm_samples=900_000)
    told = Update(A, "a:1", 0, State.ALIVE, Status(2, Phase.TRAINING, samples=900_000, swarm_samples=900_000))
    assert "far_behind" in names(back.handle(ev.MessageReceived(A, msg.Members((told,))), 0.1))
    back.handle(ev.Tick(), 0.2)
    for index in (0, 1):
        back.handle(ev.PayloadReceived(A, Header(PayloadKind.FRAGMENT, 0, index, 9), b"x"), 0.2)
        effects = back.handle(ev.FragmentLoaded(A, index), 0.2)
    assert of(effects, ev.CompareDonors) and back.phase == Phase.JOINING
    back.handle(LinkDown(A, "lost"), 0.3)
    effects = [effect for second in range(1, 14) for effect in back.handle(ev.Tick(), float(second))]
    assert len(of(effects, ev.StartTraining)) == 1 and "state_given_up" in names(effects)
    assert back.handle(ev.DonorsCompared((ev.DonorLoss(A, 0.4, 2.3),), 2.3), 14.0) == []


def test_a_batch_that_was_found_is_kept() -> None:
    """The trainer resumes with this batch size, so the adaptation has to start from it too."""
    me = Node(replace(node().settings, is_batch_free=True), random.Random(1))
    assert me.batching is not None
    me.batching.batch = 96
    back = resumed_from(me).batching
    assert back is not None and back.batch == 96
