"""Tests of a whole Node, which takes events and returns *effects* (requests for I/O or computation).

A *joiner* is a newcomer, and the *state* is the model that it downloads. SETTLING is the phase in which members average
their models after training.
"""

import json
import math
import random
from dataclasses import replace

from gossip.swarm.protocol import invariants
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.mean_events import MeanPrepared, PrepareMean
from gossip.swarm.protocol.interface.messages import Header, PayloadKind, Phase, State, Status, Update
from gossip.swarm.protocol.interface.wire_events import LinkDown, LinkRefused, LinkUp
from gossip.swarm.protocol.newcomers.donating import JOINERS_MAX, PENDING_DIFFERENCES_MAX
from gossip.swarm.protocol.newcomers.resuming import Resumed
from gossip.swarm.protocol.node import Node, NodeSettings

ME, A, B = b"m" * 32, b"z" * 32, b"b" * 32
STEP_REPORT = ev.StepsDone(steps=8, samples=256, loss=0.5, step_s=0.01, longest_gap_s=0.02)


def start_node(seeds: tuple[tuple[bytes, str], ...] = (), samples_total: int = 10**6) -> Node:
    settings = NodeSettings(
        key=ME, address="m:1", seeds=seeds, fragments=2, samples_total=samples_total, every_steps=8, blocks=0.1
    )
    node = Node(settings, random.Random(1))
    node.start(0.0)
    return node


def connect_peer(
    node: Node, peer: bytes, phase: Phase = Phase.TRAINING, now: float = 0.0, **status: int
) -> list[ev.Effect]:
    effects = node.handle(LinkUp(peer, dialed=False, address="x:1"), now)
    update = Update(peer, "x:1", incarnation=0, state=State.ALIVE, status=Status(sequence=1, phase=phase, **status))
    return effects + node.handle(ev.MessageReceived(peer, msg.News((update,))), now)


def effects_of_type(effects: list[ev.Effect], kind: type) -> list:  # type: ignore[type-arg]
    return [effect for effect in effects if isinstance(effect, kind)]


def event_names(effects: list[ev.Effect]) -> list[str]:
    return [effect.name for effect in effects_of_type(effects, ev.Emit)]


def test_a_joiner_trains_once_its_state_is_complete() -> None:
    """The joiner starts at the swarm's progress, and warms up its learning rate."""
    node = start_node(seeds=((A, "a:1"),), samples_total=1_000)
    connect_peer(node, A, samples=500, swarm_samples=500)
    requests = effects_of_type(node.handle(ev.Tick(), now=0.1), ev.Send)
    assert [send.message.index for send in requests if isinstance(send.message, msg.FragmentRequest)] == [0]
    for index in (0, 1):
        node.handle(ev.PayloadReceived(A, Header(PayloadKind.FRAGMENT, incarnation=0, number=index, step=9), b"x"), 0.2)
        assert node.phase == Phase.JOINING
        effects = node.handle(ev.FragmentLoaded(A, index), now=0.2)
    assert effects_of_type(effects, ev.CompareDonors) == [ev.CompareDonors((A,))] and node.phase == Phase.JOINING
    effects = node.handle(ev.DonorsCompared((ev.DonorLoss(A, loss=0.4, loss_without=2.3),), untrained=2.3), now=0.3)
    assert node.phase == Phase.TRAINING and event_names(effects)[:2] == ["donors_compared", "state_received"]
    (set_progress,) = effects_of_type(effects, ev.SetProgress)
    assert (
        set_progress.progress == 0.5
        and set_progress.per_step > 0
        and effects_of_type(effects, ev.StartTraining)[0].ramp_steps > 0
    )


def test_invariants_hold_while_every_joiner_has_maximum_of_pending_fragment_requests() -> None:
    """Fragments that are sent as differences from the initial weights are small, so more of them may be pending."""
    node = Node(replace(start_node().settings, fragments=PENDING_DIFFERENCES_MAX), random.Random(1))
    node.start(0.0)
    for number in range(JOINERS_MAX):
        joiner = bytes([number]) * 32
        connect_peer(node, joiner, Phase.JOINING)
        for index in range(PENDING_DIFFERENCES_MAX):
            node.handle(ev.MessageReceived(joiner, msg.FragmentRequest(index, start=b"digest")), now=0.0)
    assert len(node.donor.serving) == JOINERS_MAX * PENDING_DIFFERENCES_MAX
    invariants.check(node)


def test_step_report_starts_exchange_if_partner_is_available() -> None:
    """The partner must be connected and alive, and have a model. Without a partner, training simply continues."""
    node = start_node()
    assert not effects_of_type(node.handle(STEP_REPORT, now=1.0), ev.PickBlocks)
    connect_peer(node, A, Phase.JOINING)
    assert not effects_of_type(node.handle(STEP_REPORT, now=1.0), ev.PickBlocks)
    connect_peer(node, B)
    assert effects_of_type(node.handle(STEP_REPORT, now=1.0), ev.PickBlocks)[0].fraction == 0.1


def test_a_joiner_answers_no_offers() -> None:
    """A joiner has no model yet. It sends a refusal so that the peer does not wait for an answer."""
    node = start_node(seeds=((A, "a:1"),))
    connect_peer(node, A)
    (send, *_) = effects_of_type(
        node.handle(ev.PayloadReceived(A, Header(PayloadKind.OFFER, 0, 1, 1), b"x"), now=0.1), ev.Send
    )
    assert send.message == msg.Refusal(PayloadKind.OFFER, number=1, code="NOT_READY")


def test_refutation_is_sent_to_all_neighbours_immediately() -> None:
    """A node that is suspected of a crash has only seconds to object, so it cannot wait for regular gossip."""
    node = start_node()
    connect_peer(node, A)
    connect_peer(node, B)
    suspicion = Update(ME, "m:1", incarnation=0, state=State.SUSPECT, status=Status())
    sends = effects_of_type(node.handle(ev.MessageReceived(A, msg.Ack(99, (suspicion,))), now=1.0), ev.Send)
    sends = [send for send in sends if not isinstance(send.message, msg.ProgressOffer)]
    assert [send.peer for send in sends] == [A, B]
    assert all(send.message.updates[0].incarnation == 1 for send in sends)


def test_announced_disconnect_causes_no_suspicion() -> None:
    """A closed connection makes the peer a crash suspect only if the peer has not sent Parting first."""
    node = start_node()
    connect_peer(node, A)
    node.handle(ev.MessageReceived(A, msg.Parting()), now=1.0)
    assert event_names(node.handle(LinkDown(A, "lost"), now=1.1)) == ["link_down"]
    connect_peer(node, A, now=2.0)
    assert "member_suspect" in event_names(node.handle(LinkDown(A, "lost"), now=3.0))


def test_departure_message_closes_link() -> None:
    """A departed member needs no heartbeats."""
    node = start_node()
    connect_peer(node, A)
    effects = node.handle(ev.MessageReceived(A, msg.News((Update(A, "x:1", 0, State.LEFT, Status(2)),))), now=1.0)
    assert effects_of_type(effects, ev.HangUp) == [ev.HangUp(A)] and A not in node.links.up


def test_run_ends_when_total_samples_of_all_members_reach_limit() -> None:
    """The node stops training, averages and finishes once all members together have reached the total."""
    node = start_node(samples_total=1_000)
    connect_peer(node, A, Phase.SETTLING, samples=900)
    node.progress.model.load(900)
    effects = node.handle(STEP_REPORT, now=1.0)
    assert (
        node.phase == Phase.SETTLING
        and effects_of_type(effects, ev.StopTraining)
        and "settling" in event_names(effects)
    )
    assert effects_of_type(effects, PrepareMean)
    node.handle(MeanPrepared(blocks=1, block_size=256), now=1.0)
    node.handle(LinkDown(A, "it left"), now=1.1)
    effects = [effect for now in range(2, 9) for effect in node.handle(ev.Tick(), now)]
    (finish,) = effects_of_type(effects, ev.Finish)
    assert finish.reason == "the run is over: all 1,000 samples have been trained on"
    assert node.phase == Phase.DONE and node.next_deadline() == math.inf


def test_diverged_node_leaves_without_sending_its_model() -> None:
    """The node leaves immediately, with a reason that the user can act on."""
    node = start_node()
    connect_peer(node, A)
    effects = node.handle(ev.TrainingFailed(step=40, loss=math.nan, where='layer 1 "relu": it broke'), now=1.0)
    (finish,) = effects_of_type(effects, ev.Finish)
    assert finish.reason == (
        'the loss became nan at step 40, first in layer 1 "relu": it broke; a smaller learning rate may help'
    )
    assert node.handle(STEP_REPORT, now=2.0) == []


def test_status_is_reported_once_per_second() -> None:
    """The console, the launcher and the plots read these fields."""
    node = start_node()
    assert effects_of_type(node.handle(ev.Tick(), now=0.5), ev.MeasureTraffic)
    assert not effects_of_type(node.handle(ev.Tick(), now=1.0), ev.MeasureTraffic)
    node.handle(ev.Traffic(bytes_sent=1, bytes_received=2), now=0.5)
    node.handle(STEP_REPORT, now=1.0)
    (status,) = effects_of_type(node.handle(ev.Traffic(bytes_sent=100, bytes_received=200), now=1.5), ev.Emit)
    expected = {"phase": "training", "step": 8, "samples": 256, "samples_per_s": 256.0, "bytes_sent": 100, "members": 1}
    assert expected.items() <= status.fields.items()
    assert node.membership.status.samples == 256


def test_node_with_unreachable_seed_does_not_busy_loop() -> None:
    """The node keeps dialing, but needs only a few ticks per second."""
    node = start_node(seeds=((A, "a:1"),))
    now = 0.0
    ticks = 0
    while now < 60:
        now = max(now, node.next_deadline())
        node.handle(ev.Tick(), now)
        assert node.next_deadline() > now
        ticks += 1
    assert ticks < 60 * 6


# -- Restarts -----------------------------------------------------------------------------------------


def resumed_from(previous: Node, seeds: tuple[tuple[bytes, str], ...] = (), **settings: float) -> Node:
    """Return an unstarted node that resumes from the checkpoint of `previous`, at 60 steps of 32 samples."""
    state = json.loads(json.dumps(previous.state_dict(10.0)))
    resumed = Resumed(steps=60, samples=1_920, protocol_state=state)
    new_settings = replace(previous.settings, seeds=seeds, incarnation=1, resumed=resumed, **settings)  # type: ignore[arg-type]
    return Node(new_settings, random.Random(2))


def owner_command(sequence: int, name: str, value: str = "") -> ev.MessageReceived:
    return ev.MessageReceived(b"c" * 32, msg.Command(sequence, name, value, b"s" * 64))


def test_extended_run_length_survives_restart() -> None:
    """The node has passed the original sample limit, so it must restore the extended limit before any end check."""
    node = start_node(samples_total=1_000)
    node.handle(owner_command(sequence=5, name="set samples", value="5000"), now=0.5)
    node.handle(ev.StepsDone(steps=60, samples=1_920, loss=0.5, step_s=0.01, longest_gap_s=0.02), now=10.0)
    restarted = resumed_from(node)
    assert effects_of_type(restarted.start(0.0), ev.StartTraining) and restarted.phase == Phase.TRAINING
    assert not restarted.progress.is_over and restarted.progress.fraction < 0.5


def test_node_restarted_while_paused_saves_commands_immediately() -> None:
    """A command must survive a crash of all nodes, even during a pause."""
    node = start_node()
    node.handle(owner_command(sequence=5, name="pause"), now=0.5)
    restarted = resumed_from(node)
    restarted.start(0.0)
    assert restarted.phase == Phase.PAUSED
    restarted.handle(owner_command(sequence=6, name="set lr", value="0.01"), now=1.0)
    assert effects_of_type(restarted.handle(ev.Tick(), now=1.0), ev.SaveCheckpoint)


def test_restarted_node_waits_for_seed_until_all_its_addresses_have_failed() -> None:
    """Behind a router, one of two addresses always fails quickly, while the other may still work."""
    restarted = resumed_from(start_node(), seeds=((A, "192.0.2.5:7700,198.51.100.4:7700"),))
    restarted.start(0.0)
    restarted.handle(LinkRefused(A, "192.0.2.5:7700", "UNREACHABLE", "no route"), now=0.01)
    assert restarted.phase == Phase.JOINING
    (dial,) = effects_of_type(restarted.handle(ev.Tick(), now=0.5), ev.Dial)
    assert dial.address == "198.51.100.4:7700"
    restarted.handle(LinkRefused(A, "198.51.100.4:7700", "UNREACHABLE", "no route"), now=0.6)
    assert restarted.phase == Phase.TRAINING


def test_upload_cap_ignores_bytes_sent_before_restart() -> None:
    """The traffic total continues across a restart, so only its increase counts against the cap."""
    restarted = resumed_from(start_node(), upload_bytes_per_s=100_000.0)
    restarted.start(0.0)
    restarted.handle(ev.Traffic(10**9, 10**9), now=1.0)
    assert not restarted.pacing.bucket.is_in_debt(1.0)
    restarted.handle(ev.Traffic(10**9 + 60_000, 10**9), now=2.0)
    assert restarted.pacing.bucket.is_in_debt(2.0)


def test_late_donor_comparison_does_not_restart_training() -> None:
    """The swarm vanishes while donors are compared, so the node has already fallen back to its own state."""
    restarted = resumed_from(start_node(), seeds=((A, "a:1"),))
    restarted.start(0.0)
    connect_peer(restarted, A, samples=900_000, swarm_samples=900_000)
    update = Update(A, "a:1", 0, State.ALIVE, Status(2, Phase.TRAINING, samples=900_000, swarm_samples=900_000))
    assert "far_behind" in event_names(restarted.handle(ev.MessageReceived(A, msg.Members((update,))), now=0.1))
    restarted.handle(ev.Tick(), now=0.2)
    for index in (0, 1):
        restarted.handle(ev.PayloadReceived(A, Header(PayloadKind.FRAGMENT, 0, index, 9), b"x"), now=0.2)
        effects = restarted.handle(ev.FragmentLoaded(A, index), now=0.2)
    assert effects_of_type(effects, ev.CompareDonors) and restarted.phase == Phase.JOINING
    restarted.handle(LinkDown(A, "lost"), now=0.3)
    effects = [effect for second in range(1, 14) for effect in restarted.handle(ev.Tick(), float(second))]
    assert len(effects_of_type(effects, ev.StartTraining)) == 1 and "state_given_up" in event_names(effects)
    assert restarted.handle(ev.DonorsCompared((ev.DonorLoss(A, 0.4, 2.3),), untrained=2.3), now=14.0) == []


def test_automatic_batch_size_survives_restart() -> None:
    """The trainer resumes with this batch size, so the adaptation has to start from it too."""
    node = Node(replace(start_node().settings, is_batch_auto=True), random.Random(1))
    assert node.batching is not None
    node.batching.batch = 96
    restarted = resumed_from(node).batching
    assert restarted is not None and restarted.batch == 96


def test_node_that_has_stopped_refuses_offers() -> None:
    """Its model must stay as it is for the final mean."""
    node = start_node(samples_total=1_000)
    connect_peer(node, A, Phase.SETTLING, samples=900)
    node.progress.model.load(900)
    node.handle(STEP_REPORT, now=1.0)
    effects = node.handle(ev.PayloadReceived(A, Header(PayloadKind.OFFER, 0, 1, 1), b"theirs"), 1.0)
    assert [send.message.code for send in effects_of_type(effects, ev.Send)] == ["NOT_READY"]
