"""The progress of a run, from 0 to 1, which determines the learning rate, when to evaluate, and when to stop.

A run has a sample limit, a time limit, or both. Its progress is the larger of the model's samples / sample limit
(model_progress.py) and run time / time limit (run_time.py). Even a run limited to ninety seconds thus goes through the
whole cosine learning rate schedule, and has forty evaluations if time allows.

If the run stops early, progress speeds up during a final *cooldown* of the learning rate (ending/early_stopping.py).
"""

import math
import random
from collections.abc import Mapping, Sequence
from statistics import median_high
from typing import Any

from gossip.swarm.protocol.ending.early_stopping import CONVERGED_REASON, EarlyStopping
from gossip.swarm.protocol.ending.stopping import ENDED_BY_MAJORITY, Stopping
from gossip.swarm.protocol.interface.bookkeeping import lower_median
from gossip.swarm.protocol.interface.messages import COUNT_MAX
from gossip.swarm.protocol.members.member import is_stepping
from gossip.swarm.protocol.members.membership import Member, Membership, is_alive_with_model
from gossip.swarm.protocol.run_state.model_progress import ModelProgress
from gossip.swarm.protocol.run_state.run_time import RunTime
from gossip.swarm.protocol.run_state.speed import SwarmSpeed
from gossip.swarm.protocol.run_state.speed_up import SpeedUp

EVALUATIONS = 40  # number of evaluations on held-out samples per run; each gives one point of the accuracy plot
# An update reads every member's status. So the time between two grows with the swarm, within these limits.
ADVANCE_EVERY_S_MIN, ADVANCE_EVERY_S_MAX = 0.1, 1.0
ADVANCE_S_PER_MEMBER = 0.003


def saved_samples(state: Mapping[str, Any], own_samples: int) -> float:
    """Returns how far the weights have come that were saved with `RunProgress.state_dict`, at the trainer's total."""
    if "without_own" not in state:
        return float(state["samples"])
    return float(state["without_own"]) + _saved_worth(state) * own_samples


def _saved_worth(state: Mapping[str, Any]) -> float:
    return min(1.0, max(0.0, float(state.get("worth", 1.0))))


class RunProgress:
    """Converts the model's samples and the run time to progress, and publishes both in this node's gossiped status."""

    def __init__(
        self,
        membership: Membership,
        rng: random.Random,
        samples_total: int,
        time_s: float = math.inf,
        target_accuracy: float = 0.0,
        plateau: int = 0,
        early_stop_after_s: float = math.inf,
        counts_steps: bool = False,
        batch: int = 1,
    ) -> None:
        self._membership = membership
        self._limit_description = "steps have been made" if counts_steps else "samples have been trained on"
        self.time_s = time_s
        self.speed = SwarmSpeed(batch)
        self.model = ModelProgress(membership, self.speed, samples_total, rng)
        self.time = RunTime()
        self.speed_up = SpeedUp(self.speed)
        self._has_begun = False
        self._is_stepping = False
        self._updated_at = 0.0
        self._seen_before_begin = (0.0, 0.0)  # the peers' progress, which is shown until this node has a model
        self._stopping = Stopping(membership, target_accuracy, plateau)
        self.early_stopper = EarlyStopping(membership, early_stop_after_s)
        self.work_factor = 1.0  # corrects the work in the next report; see `RateScale.work_factor`
        self._evaluations = 0  # number of evaluations that have become due so far
        self._end_reason = ""
        self._has_stopped = False
        self._ends_with_peers = False

    @property
    def samples_total(self) -> int:
        """The run's length, which the swarm's owner may change."""
        return self.model.total

    @samples_total.setter
    def samples_total(self, samples: int) -> None:
        self.model.total = samples

    @property
    def samples(self) -> int:
        """How far the model has come, in the recipe's samples."""
        return round(self.estimated_progress[0])

    @property
    def run_s(self) -> float:
        """The elapsed run time in seconds, excluding pauses."""
        return self.estimated_progress[1]

    @property
    def fraction(self) -> float:
        """The estimated progress, from 0 at the start to 1 at the end."""
        return self.fraction_at(self.estimated_progress)

    def fraction_given_own_samples(self, own_samples: int) -> float:
        """Returns the progress, with this node's samples since its trainer's last report."""
        samples, run_s = self.estimated_progress
        own = self.speed.own
        unreported = own_samples - own.samples if self._has_begun else 0
        return self.fraction_at((samples + unreported * own.worth, run_s))

    @property
    def training_members(self) -> int:
        """How many members train now, counting this node as one of them."""
        return 1 + sum(map(is_stepping, self._peers()))

    def fraction_for_samples(self, samples: int) -> float:
        """Returns by how much `fraction` grows if each training member, including us, processes `samples` samples."""
        work = self.training_members * samples * self.speed.mean_worth
        return self.early_stopper.speed_up * work / self.samples_total

    def fraction_for_seconds(self, seconds: float) -> float:
        """Returns by how much `fraction` grows in `seconds`, assuming that the current speed stays constant."""
        per_s = max(self.speed.work_per_s / self.samples_total, 1 / self.time_s)
        return seconds * per_s * self.early_stopper.speed_up

    @property
    def estimated_progress(self) -> tuple[float, float]:
        """The current estimate of (the model's samples, run time in seconds)."""
        if self._has_begun:
            return self.model.estimate, self.time.seconds
        samples, run_s = self._seen_before_begin
        return max(samples, self.model.estimate), max(run_s, self.time.seconds)

    def median_peer_estimate(self) -> tuple[float, float] | None:
        """Returns the lower medians of the samples and run times of the live peers with a model; None without any."""
        statuses = [member.status for member in self._membership.members.alive() if is_alive_with_model(member)]
        if not statuses:
            return None
        return lower_median(s.swarm_samples for s in statuses), lower_median(s.run_s for s in statuses)

    def samples_far_ahead(self, samples: float) -> float:
        """If a peer is too far ahead of `samples` to average with, returns the point halfway to it; otherwise 0."""
        peers = [member.status for member in self._peers() if not member.status.is_ignored]
        furthest = max((status.swarm_samples for status in peers), default=0)
        return (furthest + samples) / 2 if furthest > samples + self.model.tolerance else 0.0

    def fraction_at(self, estimated_progress: tuple[float, float]) -> float:
        """Returns the progress that corresponds to (samples, run time in seconds), under the run's current limits."""
        return self.early_stopper.progress_at(self._fraction_of_limit(estimated_progress))

    @property
    def is_cooling_down(self) -> bool:
        """Whether the swarm's model has stopped improving, so that the run will end early."""
        return self.early_stopper.is_cooling_down

    @property
    def end(self) -> str:
        """Why the run is over, in a few words; "" while it goes on."""
        return CONVERGED_REASON if self._end_reason == ENDED_BY_MAJORITY and self.is_cooling_down else self._end_reason

    @property
    def is_over(self) -> bool:
        return bool(self._end_reason)

    @property
    def wants_end(self) -> bool:
        """Whether this node votes to end the run."""
        return bool(self._end_reason or (self._stopping.stop_reason and not self._has_stopped))

    # -- Inputs ----------------------------------------------------------------------------------------

    def begin(self, own_samples: int, now: float, donors_samples: Sequence[float] = ()) -> None:
        """Starts counting, now that this node has a model.

        Args:
            own_samples: The trainer's total so far, which adds nothing to the progress.
            now: The current time in seconds.
            donors_samples: If the model was downloaded, the progress that each donor has sent with it.
        """
        peers = self._peers()
        if donors_samples:
            # The statuses outvote one false donor. They are older than the fragments, so the higher wins a tie.
            statuses = self.median_peer_estimate()
            self.model.load(median_high([*donors_samples, *(statuses[:1] if statuses else ())]))
            self.speed.own.initial_per_s = lower_median(m.status.samples_per_s for m in peers if is_stepping(m))
        self.speed.own.restart(own_samples, now)
        self.model.begin(now)
        self.time.begin(peers, now)
        self._has_begun = self._is_stepping = True
        self._updated_at = now
        self._end_reason = ""  # any earlier reason was based only on peers' reports, so check again
        self._evaluations = max(self._evaluations, self._evaluations_due())
        self.advance(now, force=True)

    def on_steps(self, own_samples: int, now: float, step_samples: float = 0.0, work: float | None = None) -> None:
        """Records our trainer's totals, as in `StepsDone`, and the number of samples per step."""
        own = self.speed.own
        self.model.on_work(own.on_report(own_samples, work, step_samples, now, self.work_factor))
        self.advance(now, force=own.has_long_steps or not self.speed.work_per_s)
        self.on_model_progress(now)

    def on_model_progress(self, now: float) -> None:
        """Ends the run at once if the model has reached its end, since a run may last only a second."""
        if not self._end_reason and self.model.confirmed >= self.samples_total:
            self._check_end(now)

    def on_evaluation(self, accuracy: float, now: float, balanced: float | None = None) -> None:
        """Records the accuracy and the class-balanced accuracy of an evaluation, which may end the run."""
        self._stopping.on_evaluation(accuracy, balanced)
        self._check_end(now)

    def vote_to_end(self, reason: str, now: float) -> None:
        """Records the vote of a user's loop on ending the run; "" withdraws it."""
        self._stopping.vote(reason)
        self._check_end(now)

    def advance(self, now: float, force: bool = False) -> None:
        """Updates the run time, the speeds and our status, at most a few times a second unless `force`."""
        elapsed_s = now - self._updated_at
        every_s = min(ADVANCE_EVERY_S_MAX, ADVANCE_S_PER_MEMBER * self._membership.members.alive_count)
        if elapsed_s < max(ADVANCE_EVERY_S_MIN, every_s) and not force:
            return
        self._updated_at = now
        if self._has_begun:
            peers = self._peers()
            self.time.advance(peers, elapsed_s, now)
            self.speed.count([member.status for member in peers], self._is_stepping, now)
            self.speed_up.on_trained(elapsed_s if self._is_stepping else 0.0)
        else:
            self._seen_before_begin = self.median_peer_estimate() or (0.0, 0.0)
        self._check_end(now)

    def on_stall(self, seconds: float) -> None:
        """Leaves out `seconds` of process suspension. Call this first when the process wakes up."""
        self._updated_at += seconds
        self.speed.own.on_stall(seconds)
        self._membership.members.on_stall(seconds)
        if not self.time.is_paused:
            self.time.on_frozen(seconds)

    def end_with_peers(self, now: float) -> None:
        """Ends the run without a majority vote, because our peers have ended it and we cannot continue alone."""
        self._ends_with_peers = True
        self._check_end(now)

    def stop(self, now: float) -> None:
        """Records that this node has stopped training, because the run is over or the node leaves."""
        self._is_stepping = False
        self._has_stopped = True
        self.publish(now)

    def pause(self, now: float) -> None:
        """Stops the run time and the measurement of our speed until `resume`."""
        self.advance(now, force=True)
        self.speed.own.initial_per_s = self.speed.own.per_s(now)
        self._is_stepping = False
        self.time.is_paused = True
        self.publish(now)

    def resume(self, now: float) -> None:
        if not self.time.is_paused:
            return
        self._updated_at = now
        self.speed.own.restart(self.speed.own.samples, now)
        self._is_stepping = True
        self.time.resume(now)
        self.advance(now, force=True)

    def publish(self, now: float) -> None:
        """Writes the progress, our speed, and whether we want the run to end, into our status."""
        samples = min(round(self.model.confirmed), COUNT_MAX)
        self._membership.set_status(wants_end=self.wants_end, swarm_samples=samples, run_s=self.time.seconds)
        if self._has_begun:
            own = self.speed.own
            per_s = min(own.per_s(now), 1e11) if self._is_stepping else 0.0
            self._membership.set_status(samples=own.samples, samples_per_s=per_s, worth=round(own.worth, 3))

    def evaluation_is_due(self) -> bool:
        """Returns whether an evaluation is due. This is True EVALUATIONS times per run, at even intervals."""
        due = self._evaluations_due()
        if due <= self._evaluations:
            return False
        self._evaluations = due
        return True

    # -- Checkpoints -----------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns the state to checkpoint, as plain JSON. The stored key "looks" counts evaluations.

        The trainer saves its weights some steps after its last report. "without_own" lets `restore` add those.
        """
        own, samples = self.speed.own, self.model.confirmed
        state = {"samples": samples, "run_s": self.time.seconds, "worth": own.worth}
        exact = {"without_own": samples - own.worth * own.samples} if self._has_begun else {}
        ending = {"stopping": self._stopping.state_dict(), "looks": self._evaluations}
        return state | exact | ending | self.speed_up.state_dict() | self.early_stopper.state_dict()

    def restore(self, state: Mapping[str, Any], own_samples: int) -> None:
        """Restores `state`, before `begin`. Raises KeyError, TypeError or ValueError if it is malformed.

        `own_samples` is the trainer's total in the same checkpoint.
        """
        self.speed.own.worth = _saved_worth(state)
        self.model.load(saved_samples(state, own_samples))
        self.time.seconds = float(state["run_s"])
        self.speed_up.restore(state)
        self.early_stopper.restore(state)
        self._stopping.restore(state["stopping"])
        self._evaluations = int(state["looks"])

    # -- Internals --------------------------------------------------------------------------------------

    def _fraction_of_limit(self, estimated_progress: tuple[float, float]) -> float:
        samples, run_s = estimated_progress
        return max(samples / self.samples_total, run_s / self.time_s)

    def _evaluations_due(self) -> int:
        return int(self.fraction * EVALUATIONS)

    def _peers(self) -> list[Member]:
        """Returns the live members with a model; none while this node is cut off from them."""
        members = () if self._membership.cut_off_from else self._membership.members.alive()
        return list(filter(is_alive_with_model, members))

    def _check_end(self, now: float) -> None:
        if self._has_begun and not self._has_stopped:
            self.early_stopper.count(self._fraction_of_limit(self.estimated_progress), self.run_s, now)
        # Once training has started, an end reason is final. Before that, it is recomputed at every call, because a
        # joining node's information may still change.
        if self._ends_with_peers:
            self._end_reason = self._end_reason or ENDED_BY_MAJORITY
        elif not self._end_reason or not self._has_begun:
            if (self.model.confirmed if self._has_begun else self.samples) >= self.samples_total:
                self._end_reason = f"all {self.samples_total:,} {self._limit_description}"
            elif self.run_s >= self.time_s:
                self._end_reason = f"its time limit of {self.time_s:g} s has passed"
            elif self.is_cooling_down and self.fraction >= 1.0:
                self._end_reason = CONVERGED_REASON
            else:
                self._end_reason = self._stopping.end_reason(include_own_vote=self._has_begun, now=now)
        self.publish(now)
