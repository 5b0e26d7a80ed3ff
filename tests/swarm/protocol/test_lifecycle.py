"""Tests of a node's phases, and of whether it trains from its own model (*state*) or downloads the swarm's model.

The founder has no seeds. SETTLING is the phase in which members average their models after training.
"""

import math
import random
from dataclasses import dataclass, field
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.swarm.protocol.being_alone import WAIT_FOR_PEER_MAX_S
from gossip.swarm.protocol.connections.links import Links
from gossip.swarm.protocol.ending.ending import Ending
from gossip.swarm.protocol.exchanging.exchange import Exchanges
from gossip.swarm.protocol.exchanging.pacing import Pacing
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.mean_events import MeanPrepared
from gossip.swarm.protocol.interface.messages import (
    Command,
    FragmentRequest,
    Header,
    PayloadKind,
    Phase,
    State,
    Status,
    Update,
)
from gossip.swarm.protocol.lifecycle import Lifecycle
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.missing_data import SECOND_MEMBER_WITHIN_S
from gossip.swarm.protocol.newcomers.resuming import Resumed, Source
from gossip.swarm.protocol.run_state.checkpoint_timing import CheckpointTiming
from gossip.swarm.protocol.run_state.commands import Commands
from gossip.swarm.protocol.run_state.progress import RunProgress
from gossip.swarm.protocol.run_state.scores import Scores
from gossip.swarm.protocol.settings import NodeSettings

ME, A, B = b"m" * 32, b"a" * 32, b"b" * 32
SEEDS = ((A, "a:1"), (B, "b:1"))
TOTAL = 1_000_000  # length of the run in samples
CHECKPOINT = Resumed(steps=3_000, samples=100_000)


@dataclass
class LifecycleHarness:
    """A Lifecycle with its real collaborators. Tests supply the peers' messages, and inspect the effects."""

    seeds: tuple[tuple[bytes, str], ...] = ()
    resumed: Resumed | None = None
    waits_for_others: bool = False
    has_own_data: bool = False
    is_user_loop: bool = False
    expects_other_data: bool = False
    now: float = 0.0
    effects: list[ev.Effect] = field(default_factory=list)
    sequence: int = 0

    def __post_init__(self) -> None:
        settings = NodeSettings(
            key=ME,
            address="m:1",
            seeds=self.seeds,
            fragments=2,
            samples_total=TOTAL,
            every_steps=8,
            blocks=0.1,
            resumed=self.resumed,
            waits_for_others=self.waits_for_others,
            has_local_holdout=self.has_own_data,
            has_own_optimizer=self.is_user_loop,
            expects_other_data=self.expects_other_data,
        )
        rng = random.Random(1)
        self.membership = Membership(ME, "m:1", rng)
        self.links = Links(self.membership, rng)
        self.progress = RunProgress(self.membership, random.Random(1), TOTAL)
        self.commands = Commands(self.membership)
        self.checkpoint_timing = CheckpointTiming(60.0)
        checkpoint = self.resumed or Resumed()
        done = ev.StepsDone(checkpoint.steps, checkpoint.samples, loss=0.0, step_s=0.0, longest_gap_s=0.0)
        ending = Ending(
            settings, self.membership, self.links.up, Pacing(Exchanges(), settings), Scores(self.membership)
        )
        self.lifecycle = Lifecycle(
            settings,
            done,
            self.membership,
            self.links,
            self.progress,
            self.commands,
            self.checkpoint_timing,
            ending,
            rng,
        )
        self.record(self.lifecycle.start(self.now))

    def end_alone(self) -> list[ev.Effect]:
        """Go through the end of the run without peers."""
        self.lifecycle.ending.on_result(MeanPrepared(blocks=1, block_size=256), self.now)
        return self.lifecycle.advance_ending(self.now)

    def record(self, effects: list[ev.Effect]) -> list[ev.Effect]:
        self.effects += effects
        return effects

    def receive_status(
        self, peer: bytes, phase: Phase, samples: int = 0, others: tuple[Update, ...] = ()
    ) -> list[ev.Effect]:
        """Link `peer`, and deliver its member list."""
        self.links.up.setdefault(peer, self.now)
        self.sequence += 1
        progress_estimate = self.progress.estimated_progress
        status = Status(self.sequence, phase=phase, samples=samples, swarm_samples=samples)
        self.membership.on_updates(peer, (Update(peer, "x:1", 0, State.ALIVE, status), *others), self.now)
        return self.record(
            [
                *self.lifecycle.on_members(peer, self.now),
                *self.lifecycle.download_if_far_behind(progress_estimate, self.now),
            ]
        )

    def wait(self, seconds: float) -> list[ev.Effect]:
        self.now += seconds
        self.progress.advance(self.now)
        return self.record(self.lifecycle.on_tick(self.now))

    def send_command(self, name: str, value: str = "") -> list[ev.Effect]:
        """Deliver a command from the owner."""
        command = Command(self.commands.sequence + 1, name, value, b"s" * 64)
        self.commands.on_command(A, command, self.now, ())
        return self.record(self.lifecycle.apply_commands(self.now))

    def step(self, samples: int) -> list[ev.Effect]:
        done = self.lifecycle.last_report
        self.now += 0.1
        report = ev.StepsDone(done.steps + 8, done.samples + samples, loss=0.5, step_s=0.01, longest_gap_s=0.02)
        return self.record(self.lifecycle.on_steps_done(report, self.now))

    def serve_download(self, loss: float = 0.4, first_effect_index: int = 0) -> None:
        """Serve the fragment requests in `effects[first_effect_index:]`.

        With the default loss, the donors are trusted.
        """
        joiner = self.lifecycle.joiner
        now = self.now
        pending = [*self.effects[first_effect_index:], *joiner.on_tick(now, self.links.up)]
        while pending:
            match pending.pop(0):
                case ev.Send(peer, FragmentRequest(index)):
                    pending += joiner.on_fragment(peer, Header(PayloadKind.FRAGMENT, 0, index, 9), b"x", now)
                case ev.LoadFragment(peer, header):
                    pending += joiner.on_loaded(peer, header.number, now, self.links.up)
                case ev.CompareDonors(donors):
                    losses = tuple(ev.DonorLoss(peer, loss, loss_without=2.3) for peer in donors)
                    self.record(self.lifecycle.on_donors_compared(ev.DonorsCompared(losses, untrained=2.3), now))

    def event_names(self) -> list[str]:
        return [effect.name for effect in self.effects if isinstance(effect, ev.Emit)]


def test_initial_source_of_state_depends_on_seeds_and_checkpoint() -> None:
    """A founder uses its own state, and a newcomer downloads a state. A restarted node first asks its seeds."""
    founder = LifecycleHarness()
    newcomer = LifecycleHarness(SEEDS)
    restarted = LifecycleHarness(SEEDS, CHECKPOINT)
    assert [harness.lifecycle.source for harness in (founder, newcomer, restarted)] == [
        Source.OWN,
        Source.SWARM,
        Source.UNDECIDED,
    ]
    assert [harness.lifecycle.phase for harness in (founder, newcomer, restarted)] == [
        Phase.TRAINING,
        Phase.JOINING,
        Phase.JOINING,
    ]
    assert [harness.lifecycle.has_state for harness in (founder, newcomer, restarted)] == [True, False, True]
    alone = LifecycleHarness((), CHECKPOINT)
    assert alone.lifecycle.source == Source.OWN and alone.lifecycle.phase == Phase.TRAINING, "there is nobody to ask"


def test_pause_and_resume_stop_and_restart_training() -> None:
    harness = LifecycleHarness()
    assert ev.StopTraining() in harness.send_command("pause") and harness.lifecycle.phase == Phase.PAUSED
    assert harness.send_command("pause") == [], "already paused"
    assert ev.StartTraining(0) in harness.send_command("resume") and harness.lifecycle.phase == Phase.TRAINING
    assert harness.event_names() == ["training", "paused", "resumed"]


def test_node_launched_with_others_trains_once_all_are_ready() -> None:
    harness = LifecycleHarness(waits_for_others=True)
    assert harness.event_names() == ["ready"] and harness.lifecycle.phase == Phase.PAUSED
    harness.wait(1.0)
    assert ev.StartTraining(0) not in harness.effects
    assert (
        ev.StartTraining(0) in harness.record(harness.lifecycle.on_all_ready(harness.now))
        and harness.lifecycle.phase == Phase.TRAINING
    )
    assert harness.lifecycle.on_all_ready(harness.now) == [], "a repeated signal has no effect"


def test_paused_node_stays_paused_when_all_nodes_become_ready() -> None:
    harness = LifecycleHarness(waits_for_others=True)
    harness.send_command("pause")
    harness.record(harness.lifecycle.on_all_ready(harness.now))
    assert harness.lifecycle.phase == Phase.PAUSED
    assert ev.StartTraining(0) in harness.send_command("resume")


def test_owner_can_stop_paused_run() -> None:
    harness = LifecycleHarness()
    harness.send_command("pause")
    harness.send_command("stop")
    assert harness.lifecycle.phase == Phase.SETTLING
    assert harness.end_alone()[-1] == ev.Finish("stopped by the owner")
    assert harness.lifecycle.phase == Phase.DONE


def test_completed_run_enters_final_averaging_and_finishes_with_reason() -> None:
    harness = LifecycleHarness()
    assert ev.StopTraining() in harness.step(TOTAL) and harness.lifecycle.phase == Phase.SETTLING
    assert harness.step(32) == [], "a report of steps that were in progress has no effects"
    assert harness.end_alone()[-1] == ev.Finish(f"the run is over: all {TOTAL:,} samples have been trained on")


def test_newcomer_trains_after_downloading_state() -> None:
    """The newcomer warms up its learning rate, because the download lacks part of the optimizer state."""
    harness = LifecycleHarness(SEEDS)
    harness.receive_status(A, Phase.TRAINING, samples=500_000)
    harness.serve_download()
    assert harness.lifecycle.has_state and harness.event_names() == ["donors_compared", "state_received", "training"]
    assert harness.effects.count(ev.StartTraining(ramp_steps=16)) == 1


def test_fragments_are_accepted_only_after_their_donors_were_trusted() -> None:
    """Fragments are accepted once, before the first step. A rejected download never replaces the model."""
    harness = LifecycleHarness(SEEDS)
    harness.receive_status(A, Phase.TRAINING, samples=500_000)
    harness.serve_download(loss=1_000.0)
    assert "donor_distrusted" in harness.event_names() and ev.AcceptFragments() not in harness.effects
    distrusted_at = len(harness.effects)
    harness.receive_status(B, Phase.TRAINING, samples=500_000)
    harness.serve_download(first_effect_index=distrusted_at)
    assert harness.effects.index(ev.AcceptFragments()) < harness.effects.index(ev.StartTraining(ramp_steps=16))
    harness.record(
        harness.lifecycle.on_donors_compared(ev.DonorsCompared((ev.DonorLoss(B, 0.4, 2.3),), 2.3), harness.now)
    )
    assert harness.effects.count(ev.AcceptFragments()) == 1, "an unrequested comparison has no effect"


def test_newcomer_in_the_last_steps_ends_the_run_at_its_length() -> None:
    harness = LifecycleHarness(SEEDS, is_user_loop=True)
    harness.receive_status(A, Phase.TRAINING, samples=TOTAL - 1_000)
    harness.serve_download()
    assert harness.lifecycle.phase == Phase.TRAINING
    assert ev.StopTraining() in harness.step(2_000) and harness.lifecycle.phase == Phase.SETTLING


def test_false_status_does_not_end_a_newcomers_run() -> None:
    harness = LifecycleHarness(SEEDS, is_user_loop=True)
    harness.receive_status(A, Phase.TRAINING, samples=TOTAL)
    harness.receive_status(B, Phase.TRAINING, samples=9)
    harness.serve_download()
    assert harness.lifecycle.phase == Phase.TRAINING and harness.progress.samples <= 9


def test_restarted_node_without_a_checkpoint_has_no_deadline_in_the_past() -> None:
    """It would spin a core."""
    harness = LifecycleHarness(SEEDS, Resumed(steps=3_000, samples=3_000, has_state=False))
    harness.receive_status(A, Phase.TRAINING)
    harness.serve_download()
    harness.wait(5.0)
    assert harness.lifecycle.next_deadline() > harness.now


def test_newcomer_without_donor_leaves() -> None:
    """Unlike a restarted node, a newcomer has no state of its own to fall back on."""
    newcomer = LifecycleHarness(SEEDS)
    for _ in range(62):
        newcomer.wait(1.0)
        newcomer.lifecycle.joiner.on_tick(newcomer.now, ())
    assert newcomer.lifecycle.phase == Phase.DONE and "leaving" in newcomer.event_names()


def test_restarted_node_falls_back_to_checkpoint_if_download_fails() -> None:
    restarted = LifecycleHarness(SEEDS, CHECKPOINT)
    restarted.receive_status(A, Phase.TRAINING, samples=TOTAL // 2)
    assert (
        restarted.lifecycle.source == Source.SWARM
        and not restarted.lifecycle.has_state
        and restarted.event_names() == ["far_behind"]
    )
    restarted.links.up.clear()
    for _ in range(12):
        restarted.wait(1.0)
    assert restarted.lifecycle.source == Source.OWN and restarted.lifecycle.phase == Phase.TRAINING
    assert (
        restarted.event_names() == ["far_behind", "state_given_up", "training"]
        and ev.DropFragments() in restarted.effects
    )
    assert ev.AcceptFragments() not in restarted.effects


def test_restarted_node_stops_training_to_download_when_far_behind() -> None:
    """During the download, the node does not serve, average or save its state."""
    restarted = LifecycleHarness(SEEDS, CHECKPOINT)
    restarted.wait(2.0)
    assert restarted.lifecycle.phase == Phase.TRAINING and restarted.checkpoint_timing.next_deadline() < math.inf
    effects = restarted.receive_status(A, Phase.TRAINING, samples=TOTAL // 2)
    assert (
        restarted.lifecycle.phase == restarted.membership.status.phase == Phase.JOINING
        and not restarted.lifecycle.has_state
    )
    assert restarted.checkpoint_timing.next_deadline() == math.inf
    stop_index = effects.index(ev.StopTraining())
    download_index = effects.index(ev.BeginModelDownload())
    request_index = next(n for n, e in enumerate(effects) if isinstance(e, ev.Send) and e.message == FragmentRequest(0))
    assert stop_index < download_index < request_index
    progress_estimate = restarted.progress.estimated_progress
    restarted.serve_download()
    assert restarted.lifecycle.phase == Phase.TRAINING and restarted.progress.estimated_progress >= progress_estimate
    assert restarted.event_names() == ["training", "far_behind", "donors_compared", "state_received", "training"]
    assert restarted.checkpoint_timing.next_deadline() < math.inf
    assert restarted.receive_status(A, Phase.TRAINING, samples=TOTAL * 3 // 4) == [], "it downloads only once"


# Names of the events that `apply_input` can deliver. "untrained", "trained" and "ahead" are statuses from a peer that
# has no model, is level with our checkpoint, or is far ahead. "silence" drops all links. "state" serves the download.
INPUTS = st.sampled_from(
    ["tick", "untrained", "trained", "ahead", "silence", "pause", "resume", "stop", "steps", "state"]
)


@given(is_restarted=st.booleans(), inputs=st.lists(INPUTS, max_size=30))
def test_the_trainer_is_never_started_twice(is_restarted: bool, inputs: list[str]) -> None:
    """For any order of inputs, starts and stops alternate, and the trainer runs only in phase TRAINING."""
    harness = LifecycleHarness(SEEDS, CHECKPOINT if is_restarted else None)
    for name in inputs:
        if harness.lifecycle.phase == Phase.DONE:
            break
        apply_input(harness, name)
        started = [
            isinstance(e, ev.StartTraining)
            for e in harness.effects
            if isinstance(e, ev.StartTraining | ev.StopTraining)
        ]
        assert not any(a and b for a, b in pairwise(started)), "two starts, and no stop between"
        assert (started[-1:] == [True]) == (harness.lifecycle.phase == Phase.TRAINING)
        assert harness.lifecycle.has_state or not harness.lifecycle.can_share_model
        assert harness.membership.status.phase == harness.lifecycle.phase


def apply_input(harness: LifecycleHarness, name: str) -> None:
    match name:
        case "tick":
            harness.wait(1.0)
        case "untrained":
            harness.receive_status(B, Phase.JOINING)
        case "trained":
            harness.receive_status(A, Phase.TRAINING, samples=101_000)
        case "ahead":
            harness.receive_status(A, Phase.TRAINING, samples=700_000)
        case "silence":
            harness.links.up.clear()
            for _ in range(12):
                harness.wait(1.0)
        case "steps":
            harness.step(1_000)
        case "state":
            harness.serve_download()
        case command:
            harness.send_command(command)


@pytest.mark.parametrize("does_second_come", [True, False])
def test_first_loop_with_own_data_waits_a_while_for_a_second(does_second_come: bool) -> None:
    harness = LifecycleHarness(is_user_loop=True, expects_other_data=True)
    assert harness.lifecycle.phase == Phase.TRAINING
    harness.step(8)
    harness.receive_status(A, Phase.JOINING)
    harness.wait(1.0)
    assert harness.lifecycle.phase == Phase.PAUSED and harness.event_names().count("waiting_for_second") == 1
    if does_second_come:
        harness.receive_status(A, Phase.TRAINING)
    harness.wait(1.0 if does_second_come else SECOND_MEMBER_WITHIN_S)
    assert harness.lifecycle.phase == Phase.TRAINING


def test_member_with_own_data_never_trains_alone() -> None:
    """A member that trained alone would forget its peers' classes, so it waits up to WAIT_FOR_PEER_MAX_S."""
    harness = LifecycleHarness(has_own_data=True)
    assert harness.lifecycle.phase == Phase.PAUSED
    harness.receive_status(A, Phase.JOINING)
    harness.record(harness.lifecycle.on_tick(harness.now))
    assert harness.lifecycle.phase == Phase.TRAINING
    departure = Update(A, "a:1", incarnation=0, state=State.LEFT, status=Status(sequence=99, phase=Phase.DONE))
    harness.membership.on_updates(A, (departure,), harness.now)
    harness.record(harness.lifecycle.on_tick(harness.now))
    assert harness.lifecycle.phase == Phase.PAUSED
    harness.record(harness.lifecycle.on_tick(harness.now + WAIT_FOR_PEER_MAX_S / 2))
    assert harness.lifecycle.phase == Phase.PAUSED
    harness.record(harness.lifecycle.on_tick(harness.now + 2 * WAIT_FOR_PEER_MAX_S))
    assert harness.lifecycle.phase == Phase.DONE
