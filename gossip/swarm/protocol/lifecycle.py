"""The phases of a node: joining -> training <-> paused -> settling -> done.

*Settling* is the final mean of all members' models, after training (ending/). This module decides when a phase ends and
which phase comes next. It also decides whether the node trains from its own *state* (parameters and momentum) or
downloads the swarm's state from donors.

The phase is published in the node's status. Methods do no I/O. They return *effects*, such as messages to send, which
the caller executes.
"""

import math
import random
from dataclasses import dataclass

from gossip.swarm.protocol.being_alone import SoloTrainingGuard
from gossip.swarm.protocol.connections.links import Links
from gossip.swarm.protocol.ending.ending import Ending
from gossip.swarm.protocol.ending.stopping import has_ended
from gossip.swarm.protocol.exchanging.ignored_members import IgnoredMembers
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import MembersRequest, Phase
from gossip.swarm.protocol.isolation import Isolation
from gossip.swarm.protocol.members.member import PHASES_WITH_MODEL
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.missing_data import DATA_STAYED_AWAY, MissingData
from gossip.swarm.protocol.newcomers.joining import RUN_ENDED_DURING_DOWNLOAD, Joiner
from gossip.swarm.protocol.newcomers.resuming import Resuming, Source
from gossip.swarm.protocol.run_state.checkpoint_timing import CheckpointTiming
from gossip.swarm.protocol.run_state.commands import STOPPED, Commands
from gossip.swarm.protocol.run_state.evaluation_budget import EvaluationBudget
from gossip.swarm.protocol.run_state.progress import RunProgress
from gossip.swarm.protocol.settings import NodeSettings

NON_FINITE_LOSS_ADVICE = "a smaller learning rate may help"
THE_RUN_IS_OVER = "the run is over"  # followed by the reason
OLD_TICKET_REASON = "the owner has banned a member since this node's ticket was made; join again with a new ticket"
ROLLBACK_REASON = "the owner has taken the swarm back to an earlier state"
OTHERS_LEFT = "the others have left"
LAST_COMMON_MODEL_NOTE = "the saved model is the last one that this node had in common with them"
RAMP_STEPS = 16  # warm-up steps after a download. They are needed because the download does not include Adam's moments


@dataclass
class Lifecycle:
    """Tracks the phase of one node, which is JOINING until it has a state. Call `start` before any other method."""

    settings: NodeSettings
    last_report: ev.StepsDone  # the trainer's last report; initially the counts from the checkpoint, if any
    membership: Membership
    links: Links
    progress: RunProgress
    commands: Commands
    checkpoint_timing: CheckpointTiming
    ending: Ending
    rng: random.Random

    def __post_init__(self) -> None:
        settings = self.settings
        membership = self.membership
        self.phase = Phase.JOINING
        self.source = Source.OWN
        if settings.seeds:
            has_checkpoint = settings.resumed is not None and settings.resumed.has_state
            self.source = Source.UNDECIDED if has_checkpoint else Source.SWARM
        self.joiner = self._new_joiner()
        # Users restart their PyTorch loops independently, from checkpoints of any age. Such a node must therefore
        # compare its progress with the first peer that reports, however late that is.
        self.resuming = Resuming(self.progress, waits_for_report=settings.has_own_optimizer)
        self.resuming.follows_furthest = settings.has_own_optimizer and (
            settings.resumed is not None or settings.may_have_lost_run
        )
        # Tracks the members that are ignored because their models are outliers. This node may be one of them.
        self.ignored = IgnoredMembers(membership, is_restarted=settings.resumed is not None)
        self.alone = SoloTrainingGuard(settings, membership)  # keeps a node without peers from overfitting to its data
        saved_state = settings.resumed.protocol_state if settings.resumed else None
        self.missing_data = MissingData(settings, membership, self.links.up, saved_state or {})
        self.isolation = Isolation(membership, saved_state or {}, is_founder=not settings.seeds)
        self._waiting_for_peers_since: float | None = None  # when we paused because our last peer had gone
        self.evaluation_budget = EvaluationBudget()
        self._has_reported_cooldown = False
        self._has_trained = False
        # Whether we wait until all nodes that were launched together with this node have a state.
        self._waits_for_launched_nodes = settings.waits_for_others
        self._is_out_of_steps = False
        self._ramp_steps = 0
        self._has_old_ticket = False  # a member has refused our ticket as revoked

    @property
    def has_state(self) -> bool:
        """Whether there is a complete state to train from, either local or downloaded."""
        return self.source != Source.SWARM or self.joiner.is_done

    @property
    def has_swarm_model(self) -> bool:
        """Whether the swarm's model was fully downloaded, now or before a restart.

        If so, the model is worth saving even if this node has not trained a single step.
        """
        if self.source == Source.SWARM:
            return self.joiner.is_done
        return self.settings.resumed is not None and bool(self.settings.resumed.protocol_state)

    @property
    def can_share_model(self) -> bool:
        """Whether this node can serve its state to newcomers."""
        return self.phase in PHASES_WITH_MODEL

    @property
    def can_exchange(self) -> bool:
        """Whether this node answers offers. Once it has stopped, its model stays as it is for the final mean."""
        return self.phase in (Phase.TRAINING, Phase.PAUSED)

    def next_deadline(self) -> float:
        return min(
            self.joiner.next_deadline(),
            self.resuming.next_deadline(),
            self.isolation.next_deadline(),
            self.ending.next_deadline(),
        )

    # -- Choice of the state to train from -----------------------------------------------------------

    def start(self, now: float) -> list[ev.Effect]:
        """Start training immediately if there are no seeds. Otherwise wait for the seeds to answer."""
        if self.settings.resumed:
            self.resuming.begin(self.settings.seeds if self.source == Source.UNDECIDED else (), now)
            self.resuming.has_lost_model = not self.settings.resumed.has_state
        return self._start_training(now, ramp_steps=0) if self.source == Source.OWN else []

    def on_link_up(self, peer: bytes, now: float) -> list[ev.Effect]:
        effects = self.joiner.on_link_up(peer, now, self.links.up)
        if self.resuming.may_still_download and self.source != Source.SWARM:
            return [*effects, ev.Send(peer, MembersRequest())]
        return effects

    def on_link_refused(self, peer: bytes, address: str, code: str, now: float) -> list[ev.Effect]:
        self._has_old_ticket = self._has_old_ticket or code == "TICKET_REVOKED"
        self.resuming.on_refused(peer, address)
        return self._choose_source(now)

    def on_members(self, peer: bytes, now: float) -> list[ev.Effect]:
        """Handle the arrival of a member list from `peer`."""
        self.resuming.on_members(peer)
        return self.joiner.on_members(now, self.links.up) + self._choose_source(now)

    def download_if_far_behind(self, estimated_progress: tuple[float, float], now: float) -> list[ev.Effect]:
        """Download the swarm's state if the last message reports that the swarm is far ahead of this node.

        `estimated_progress` is our progress estimate from before that message: (the model's samples, run time).
        """
        follows = self.resuming.follows_furthest and self.can_exchange
        if follows and (least_samples := self.progress.samples_far_ahead(estimated_progress[0])):
            self.resuming.has_lost_model = False
            return self._download_state(now, least_samples=least_samples)
        may_download = self.can_exchange and (self.source == Source.OWN or self.resuming.has_lost_model)
        return self._download_state(now) if may_download and self.resuming.is_far_behind(estimated_progress) else []

    def on_donors_compared(self, event: ev.DonorsCompared, now: float) -> list[ev.Effect]:
        # Only a member that has never trained still has its initial weights, with which the download was compared.
        if not self.last_report.steps and (donor := self.joiner.diverged_donor(event)):
            finding = self.ignored.on_download_declined(donor, event.growth)
            self.resuming.on_download_declined()
            return [finding, *self._keep_own_state(now, "the donor's model has diverged")]
        effects = self.joiner.on_compared(event, now, self.links.up)
        # No effects means that the comparison belongs to an abandoned download.
        if not effects or not self.joiner.is_done:
            return effects
        if self.settings.has_own_optimizer:  # the model of a restarted donor may not be the furthest either
            members = self.membership.members
            self.resuming.follows_furthest |= self.settings.has_shared_secret or any(
                key in members and members[key].incarnation for key in self.joiner.donors
            )
        return [*effects, ev.AcceptFragments(), *self._start_training(now, RAMP_STEPS)]

    def resume_at(self, samples: float, now: float) -> list[ev.Effect]:
        """Record that our own weights have come as far as `samples`, which a user's loop says only after the start."""
        self.progress.model.load(samples)
        self.progress.publish(now)
        self.resuming.has_lost_model = False
        return [ev.SetProgress(self.progress.fraction), *self.membership.broadcast_updates(self.links.up)]

    def _choose_source(self, now: float) -> list[ev.Effect]:
        """Decide whether to keep our checkpoint or download the swarm's state, unless this is decided already."""
        if self.source != Source.UNDECIDED:
            return []
        self.source = self.resuming.choose(now)
        if self.source == Source.OWN:
            return self._start_training(now, ramp_steps=0)
        return self._download_state(now) if self.source == Source.SWARM else []

    def _download_state(self, now: float, event: str = "far_behind", least_samples: float = 0.0) -> list[ev.Effect]:
        """Download the swarm's state, as a joining node does, and log an event with the name `event`.

        The local state is kept until the download completes.
        """
        self.source = Source.SWARM
        self.joiner = self._new_joiner(least_samples)
        progress_estimate = self.progress.median_peer_estimate() or self.progress.estimated_progress
        log_event = ev.Emit(
            event, {"step": self.last_report.steps, "progress": round(self.progress.fraction_at(progress_estimate), 4)}
        )
        return [
            log_event,
            *self._stop_training_for_download(now),
            ev.BeginModelDownload(),
            *self.joiner.on_tick(now, self.links.up),
        ]

    def _stop_training_for_download(self, now: float) -> list[ev.Effect]:
        """Stop training, averaging, serving and checkpointing until the downloaded state has arrived."""
        if not self.can_share_model:
            return []
        self._has_trained = False
        self.checkpoint_timing.suspend()
        self.progress.model.suspend()
        self.progress.pause(now)
        self._set_phase(Phase.JOINING)
        return [ev.StopTraining(), *self.membership.broadcast_updates(self.links.up)]

    def _keep_own_state(self, now: float, reason: str) -> list[ev.Effect]:
        """Abandon the download, and train from the local state."""
        self.resuming.on_download_failed()
        self.source = Source.OWN
        self.joiner = self._new_joiner()
        effects: list[ev.Effect] = [ev.Emit("state_given_up", {"why": reason}), ev.DropFragments()]
        return effects + self._start_training(now, ramp_steps=0)

    def _new_joiner(self, least_samples: float = 0.0) -> Joiner:
        """Return a Joiner that downloads the swarm's state, or a finished Joiner if no download is needed."""
        fragments = self.settings.fragments if self.source == Source.SWARM else 0
        digests = self.settings.start_digests
        return Joiner(fragments, self.membership, self.rng, self.links.is_out_of_reach, digests, least_samples)

    # -- Training and pauses -------------------------------------------------------------------------

    def apply_commands(self, now: float) -> list[ev.Effect]:
        """Apply the owner's commands: length of the run, learning rate, pause, resume, stop."""
        commands = self.commands
        phase = self.phase
        effects: list[ev.Effect] = []
        if commands.samples is not None:
            self.progress.samples_total = commands.samples
        if commands.learning_rate is not None:
            effects.append(ev.SetLearningRate(commands.learning_rate))
        if phase not in (Phase.TRAINING, Phase.PAUSED):
            return effects
        if commands.is_stopped:
            return effects + self._begin_ending(now)
        return effects + self._train_or_pause(now)

    def on_stall(self, seconds: float) -> None:
        """Handle a suspension of this process that lasted `seconds` and has just ended."""
        self.progress.on_stall(seconds)
        self.alone.on_stall(seconds)
        self.ending.mean.on_stall(seconds)

    def check_links(self, now: float) -> list[ev.Effect]:
        """Update whether this node has lost its connections to all other members."""
        is_training_or_paused = self.phase in (Phase.TRAINING, Phase.PAUSED) and not self._waits_for_launched_nodes
        return self.isolation.check(self.links.up, is_training_or_paused, now)

    def on_all_ready(self, now: float) -> list[ev.Effect]:
        """Start training, now that all nodes that were launched together with this one have a state."""
        self._waits_for_launched_nodes = False
        return self.apply_commands(now)

    def on_steps_done(self, event: ev.StepsDone, now: float) -> list[ev.Effect]:
        previous_report = self.last_report
        self.last_report = event
        self.alone.on_steps(event)
        steps = max(1, event.steps - previous_report.steps)
        self.progress.on_steps(event.samples, now, (event.samples - previous_report.samples) / steps, event.work)
        if self.phase != Phase.TRAINING:
            return []
        effects: list[ev.Effect] = [
            ev.SetProgress(self.progress.fraction, self.progress.fraction_for_seconds(event.step_s))
        ]
        effects += self.ignored.on_steps(event, self.links.up)
        if event.has_jumped and (finding := self.ignored.on_jump(self.progress.fraction, self.links.up)):
            return effects + finding + self._download_state(now, "replacing_model")
        if not self.progress.is_over and self.ignored.try_start_download(self.progress.fraction):
            return effects + self._download_state(now, "replacing_model")
        if self.evaluation_budget.try_start_evaluation(self.progress.evaluation_is_due(), now):
            effects.append(ev.Evaluate(full=False))
        effects += self.progress.speed_up.check(self.progress.fraction)
        return effects + (self._begin_ending(now) if self.progress.is_over else self._train_or_pause(now))

    def on_model_progress(self, now: float) -> list[ev.Effect]:
        """End the run if a peer's work has completed it."""
        self.progress.on_model_progress(now)
        return self._begin_ending(now) if self.progress.is_over and self.can_exchange else []

    def _start_training(self, now: float, ramp_steps: int) -> list[ev.Effect]:
        """Start training once a state is available, unless we must wait for peers or the run is paused or stopped."""
        self._ramp_steps = ramp_steps
        self.checkpoint_timing.begin(now)
        self.progress.begin(self.last_report.samples, now, self._donors_samples())
        self.progress.pause(now)
        self._set_phase(Phase.PAUSED)
        effects = self.apply_commands(now)
        if self.phase != Phase.PAUSED:
            return effects
        if self._waits_for_launched_nodes:
            return [*effects, ev.Emit("ready", {}), *self.membership.broadcast_updates(self.links.up)]
        return effects + self._report_pause()

    def _donors_samples(self) -> list[float]:
        """Return the donors' progress. A mixture of far-apart models counts as the earliest, and so is replaced."""
        samples = self.joiner.donors_samples
        is_mixture = bool(samples) and max(samples) - min(samples) > self.progress.model.tolerance
        return [min(samples)] * len(samples) if is_mixture and self.resuming.follows_furthest else samples

    def _train_or_pause(self, now: float) -> list[ev.Effect]:
        """Switch between training and pausing as needed, or start the final averaging if the peers are done."""
        if self.alone.have_others_ended or self._are_all_out_of_steps():
            self.progress.end_with_peers(now)
            return self._begin_ending(now)
        if self.alone.must_wait:
            return self._pause_until_peer_returns(now) if self.phase == Phase.TRAINING else []
        effects = self.missing_data.update(self.last_report, self.progress.fraction, now)
        if self.missing_data.has_given_up:
            return self.finish(DATA_STAYED_AWAY, now)
        has_to_wait = self.commands.is_paused or self._waits_for_launched_nodes or self._is_out_of_steps
        if has_to_wait or self.missing_data.must_wait:
            return effects + (self._pause(now) if self.phase == Phase.TRAINING else [])
        return effects + (self._train(now) if self.phase == Phase.PAUSED else [])

    def set_out_of_steps(self, is_spent: bool) -> None:
        """Set whether the step budget is used up. If so, the node pauses at its next tick, but still serves peers."""
        self._is_out_of_steps = is_spent
        self.membership.set_status(is_spent=is_spent)

    def _are_all_out_of_steps(self) -> bool:
        """Return whether there are other members and no member has steps left, so that the run cannot finish."""
        if not self._is_out_of_steps or self.membership.cut_off_from:  # `cut_off_from` counts unreachable members
            return False
        is_finished = [member.status.is_spent or has_ended(member) for member in self.membership.alive()]
        return bool(is_finished) and all(is_finished)

    def _pause_until_peer_returns(self, now: float) -> list[ev.Effect]:
        self._waiting_for_peers_since = now
        return self._pause(now) + self.alone.revert_to_common_model()

    def _train(self, now: float) -> list[ev.Effect]:
        if self._waiting_for_peers_since is not None:
            self.progress.time.on_frozen(now - self._waiting_for_peers_since)
            self._waiting_for_peers_since = None
        self.progress.resume(now)
        self._set_phase(Phase.TRAINING)
        progress = self.progress.fraction
        log_event = ev.Emit("resumed" if self._has_trained else "training", {"progress": round(progress, 4)})
        self._has_trained = True
        if self.progress.is_over:  # the other members are already in the final averaging
            return [log_event, *self._begin_ending(now)]
        # Estimate the progress per step until the trainer's first report gives this node's speed.
        per_step = self.progress.fraction_for_samples(self.settings.batch)
        effects: list[ev.Effect] = [ev.SetProgress(progress, per_step), ev.StartTraining(self._ramp_steps), log_event]
        self._ramp_steps = 0  # no ramp after a pause: the optimizer's state is still there
        return effects + self.membership.broadcast_updates(self.links.up)

    def _pause(self, now: float) -> list[ev.Effect]:
        self.progress.pause(now)
        self._set_phase(Phase.PAUSED)
        return [ev.StopTraining(), *self._report_pause()]

    def _report_pause(self) -> list[ev.Effect]:
        log_event = ev.Emit("paused", {"step": self.last_report.steps, "samples": self.last_report.samples})
        return [log_event, *self.membership.broadcast_updates(self.links.up)]

    # -- The end -------------------------------------------------------------------------------------

    def on_tick(self, now: float) -> list[ev.Effect]:
        effects = self.check_links(now)
        has_run_ended = self.isolation.has_run_ended(now)
        if has_run_ended:
            self.progress.end_with_peers(now)
        if self.phase in (Phase.TRAINING, Phase.PAUSED):
            effects += self._begin_ending(now) if self.progress.is_over else self._train_or_pause(now)
        if self.phase == Phase.PAUSED:
            effects += self.alone.on_tick(now, self._has_trained)
            if self._has_trained and self.alone.has_wait_timed_out(now):
                reason = f"{OTHERS_LEFT}; {LAST_COMMON_MODEL_NOTE}" if self.alone.guards_model else OTHERS_LEFT
                return effects + self.finish(reason, now)
        if self.phase == Phase.TRAINING and self.progress.is_cooling_down and not self._has_reported_cooldown:
            self._has_reported_cooldown = True
            left_s = (1.0 - self.progress.fraction) / self.progress.fraction_for_seconds(1.0)
            effects.append(ev.Emit("cooldown", {"left_s": round(left_s, 1)}))
        effects += self._choose_source(now)
        give_up_reason = self.joiner.give_up_reason(self.progress, now, self.commands.is_stopped)
        if has_run_ended and not self.has_state:
            give_up_reason = RUN_ENDED_DURING_DOWNLOAD
        is_replacing_model = self.ignored.has_started_download and not self.has_state
        had_model = self.settings.resumed or self.resuming.follows_furthest
        can_fall_back = is_replacing_model or (had_model and not self.has_state)
        # If all members have replaced their weights at once, they would wait for each other's models.
        has_no_donor = give_up_reason or (is_replacing_model and self.joiner.has_no_donor)
        if can_fall_back and (has_no_donor or self.resuming.is_unlinked_too_long(bool(self.links.up), now)):
            return effects + self._keep_own_state(now, "no donor is left")
        if not give_up_reason:
            return effects
        return effects + self.finish(OLD_TICKET_REASON if self._has_old_ticket else give_up_reason, now)

    def advance_ending(self, now: float) -> list[ev.Effect]:
        """Let the end of the run, and any mean during it, go on. Leave the swarm once the end is complete."""
        effects = self.ending.advance(self.can_share_model, now)
        if not self.ending.is_over(now):
            return effects
        if self.alone.guards_model and not self.ending.mean.has_mean:
            reason = f"{self._end_reason()}; {OTHERS_LEFT} before the final averaging, so {LAST_COMMON_MODEL_NOTE}"
            return effects + self.alone.revert_to_common_model() + self.finish(reason, now)
        return effects + self.finish(self._end_reason(), now)

    def on_training_failed(self, event: ev.TrainingFailed, now: float) -> list[ev.Effect]:
        where = f", first in {event.where}" if event.where else ""
        self.membership.set_status(loss=0.0, is_loss_finite=False)
        # A loop's model is checked more often than its loss is read, so that loss may be an earlier step's.
        what = "the model became NaN or infinite" if math.isfinite(event.loss) else f"the loss became {event.loss}"
        return self.finish(f"{what} at step {event.step}{where}; {NON_FINITE_LOSS_ADVICE}", now)

    def finish(self, reason: str, now: float) -> list[ev.Effect]:
        """Leave the swarm, in whatever phase."""
        effects = [ev.StopTraining(), *self.alone.on_leaving(now)] if self.phase == Phase.TRAINING else []
        self.progress.stop(now)
        self._set_phase(Phase.DONE)
        effects += self.membership.leave(self.links.up)
        return [*effects, ev.Emit("leaving", {"why": reason, "step": self.last_report.steps}), ev.Finish(reason)]

    @property
    def must_roll_back(self) -> bool:
        """Whether the owner's rollback command must restart this node.

        A node in a user's PyTorch loop is never restarted, because the user manages its checkpoints.
        """
        has_any_state = self.has_state or bool(self.joiner.donors)
        return has_any_state and self.phase != Phase.DONE and not self.settings.has_own_optimizer

    def restart_for_rollback(self, now: float) -> list[ev.Effect]:
        """Shut down in order to restart from an earlier checkpoint. Meanwhile, peers see this node as JOINING."""
        effects: list[ev.Effect] = [ev.StopTraining()] if self.phase == Phase.TRAINING else []
        self.progress.stop(now)
        self.membership.set_status(
            phase=Phase.JOINING, step=0, samples=0, samples_per_s=0.0, swarm_samples=0, run_s=0.0, wants_end=False
        )
        effects += self.membership.broadcast_updates(self.links.up)
        self.phase = Phase.DONE
        return [*effects, ev.Emit("rolled_back", {"step": self.last_report.steps}), ev.Finish(ROLLBACK_REASON)]

    def _begin_ending(self, now: float) -> list[ev.Effect]:
        self.progress.stop(now)
        self._set_phase(Phase.SETTLING)
        self.ending.begin(now, self.last_report.step_s, self.progress.run_s)
        log_event = ev.Emit(
            "settling", {"step": self.last_report.steps, "samples": self.last_report.samples, "why": self._end_reason()}
        )
        return [ev.StopTraining(), log_event, *self.membership.broadcast_updates(self.links.up)]

    def _end_reason(self) -> str:
        return STOPPED if self.commands.is_stopped else f"{THE_RUN_IS_OVER}: {self.progress.end}"

    def _set_phase(self, phase: Phase) -> None:
        """Change the phase, and publish it with our exact step count."""
        self.phase = phase
        self.membership.set_status(phase=phase, step=self.last_report.steps)
