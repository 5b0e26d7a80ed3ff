"""The progress of a run, from 0 to 1, which determines the learning rate, when to evaluate, and when to stop.

`ProgressEstimator` (clock.py) estimates two totals: the samples trained on by all members, and the elapsed run time. A
run has a sample limit, a time limit, or both. Its progress is the larger of samples / sample limit and run time / time
limit. Even a run limited to ninety seconds thus goes through the whole cosine learning rate schedule, and has forty
evaluations if time allows.

If the run stops early, progress speeds up during a final *cooldown* of the learning rate (ending/early_stopping.py).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from gossip.protocol.ending.early_stopping import CONVERGED_REASON, EarlyStopping
from gossip.protocol.ending.stopping import ENDED_BY_MAJORITY, Stopping
from gossip.protocol.interface.messages import Phase
from gossip.protocol.members.member import is_stepping
from gossip.protocol.members.membership import Membership
from gossip.protocol.run_state.clock import ProgressEstimator

EVALUATIONS = 40  # number of evaluations on held-out samples per run; each gives one point of the accuracy plot


class RunProgress:
    """Converts the swarm's sample total and run time to progress, and publishes both in this node's gossiped status."""

    def __init__(
        self,
        membership: Membership,
        samples_total: int,
        time_s: float = math.inf,
        target_accuracy: float = 0.0,
        plateau: int = 0,
        early_stop_after_s: float = math.inf,
        counts_steps: bool = False,
    ) -> None:
        self._membership = membership
        self._limit_description = "steps have been made" if counts_steps else "samples have been trained on"
        self.samples_total = samples_total  # the swarm's owner may change it
        self._time_s = time_s
        self.clock = ProgressEstimator(membership)  # estimates the swarm's sample total and the run time
        self._stopping = Stopping(membership, target_accuracy, plateau)
        self.early_stopper = EarlyStopping(membership, early_stop_after_s)
        self._evaluations = 0  # number of evaluations that have become due so far
        self._end_reason = ""
        self._has_stopped = False
        self._ends_with_peers = False

    @property
    def samples(self) -> int:
        """How many samples all nodes together have trained on."""
        return int(self.clock.samples)

    @property
    def run_s(self) -> float:
        """The elapsed run time in seconds, excluding pauses."""
        return self.clock.run_s

    @property
    def fraction(self) -> float:
        """The estimated progress, from 0 at the start to 1 at the end.

        The estimate extrapolates our own samples, so it can reach 1 before the last steps if our trainer stalls.
        """
        return self.fraction_at(self.estimated_progress)

    def fraction_given_own_samples(self, own_samples: int) -> float:
        """Returns the progress, given this node's exact sample count. The result is exact if there are no peers."""
        return self.fraction_at((self.clock.total_given_own_samples(own_samples), self.clock.run_s))

    @property
    def training_members(self) -> int:
        """How many members train now, counting this node as one of them."""
        return 1 if self._membership.cut_off_from else 1 + sum(map(is_stepping, self._membership.alive()))

    def fraction_for_samples(self, samples: int) -> float:
        """Returns by how much `fraction` grows if each training member, including us, processes `samples` samples."""
        return self.early_stopper.speed_up * self.training_members * samples / self.samples_total

    def fraction_for_seconds(self, seconds: float, now: float) -> float:
        """Returns by how much `fraction` grows in `seconds`, assuming that the current speed stays constant."""
        per_s = max(self.clock.samples_per_s(now) / self.samples_total, 1 / self._time_s)
        return seconds * per_s * self.early_stopper.speed_up

    @property
    def estimated_progress(self) -> tuple[float, float]:
        """The current estimate of (samples of all members, run time in seconds)."""
        return self.clock.samples, self.clock.run_s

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
    def may_be_over(self) -> bool:
        """Whether the run seems to be over, but this node has just joined and its progress is unconfirmed."""
        return self.clock.is_provisional and not self._end_reason and self.fraction >= 1.0

    @property
    def wants_end(self) -> bool:
        """Whether this node votes to end the run."""
        return bool(self._end_reason or (self._stopping.stop_reason and not self._has_stopped))

    # -- Inputs ----------------------------------------------------------------------------------------

    def begin(self, own_samples: int, now: float) -> None:
        """Initialises the progress from the peers' reports. Call this when the node has a model and starts training."""
        self.clock.begin(own_samples, now)
        self._end_reason = ""  # any earlier reason was based only on peers' reports, so check again
        self._evaluations = max(self._evaluations, self._evaluations_due())
        self._check_end(now)

    def on_steps(self, own_samples: int, now: float, step_samples: float = 0.0) -> None:
        """Records our trainer's total sample count, and the number of samples per step."""
        self.clock.on_steps(own_samples, now, step_samples)
        estimated_fraction = self.fraction_at((self.clock.extrapolated_samples(now), self.clock.run_s))
        # Update the progress immediately after a long step, or if an evaluation or the end of the run is due. Waiting
        # for the regular update would make a very short run, such as one second, end noticeably late.
        is_due = int(estimated_fraction * EVALUATIONS) > self._evaluations or (
            estimated_fraction >= 1.0 and not self._end_reason
        )
        self.advance(now, force=self.clock.speed.has_long_steps or is_due)

    def on_evaluation(self, accuracy: float, now: float, balanced: float | None = None) -> None:
        """Records the accuracy and the class-balanced accuracy of an evaluation, which may end the run."""
        self._stopping.on_evaluation(accuracy, balanced)
        self._check_end(now)

    def vote_to_end(self, reason: str, now: float) -> None:
        """Records the vote of a user's loop on ending the run; "" withdraws it."""
        self._stopping.vote(reason)
        self._check_end(now)

    def advance(self, now: float, force: bool = False) -> None:
        """Updates the progress estimate and our status, at most a few times a second unless `force`."""
        if self.clock.advance(now, force):
            self._check_end(now)

    def end_with_peers(self, now: float) -> None:
        """Ends the run without a majority vote, because our peers have ended it and we cannot continue alone."""
        self._ends_with_peers = True
        self._check_end(now)

    def stop(self, now: float) -> None:
        """Records that this node has stopped training, because the run is over or the node leaves."""
        self.clock.stop()
        self._has_stopped = True
        self.publish(now)

    def pause(self, now: float) -> None:
        """Stops the run time and the count of our own samples until `resume`."""
        self.clock.pause(now)
        self.publish(now)

    def resume(self, now: float) -> None:
        self.clock.resume(now)
        self.publish(now)

    def publish(self, now: float) -> None:
        """Writes the progress estimate, and whether we want the run to end, into our status."""
        self._membership.set_status(wants_end=self.wants_end, **self.clock.status_fields(now))

    def evaluation_is_due(self) -> bool:
        """Returns whether an evaluation is due. This is True EVALUATIONS times per run, at even intervals."""
        due = self._evaluations_due()
        if due <= self._evaluations:
            return False
        self._evaluations = due
        return True

    # -- Checkpoints -----------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns the state to checkpoint, as plain JSON. The stored key "looks" counts evaluations."""
        state = {"stopping": self._stopping.state_dict(), "looks": self._evaluations}
        return self.clock.state_dict() | self.early_stopper.state_dict() | state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restores `state`, before `begin`. Raises KeyError, TypeError or ValueError if it is malformed."""
        self.clock.restore(state)
        self.early_stopper.restore(state)
        self._stopping.restore(state["stopping"])
        self._evaluations = int(state["looks"])

    # -- Internals --------------------------------------------------------------------------------------

    def _fraction_of_limit(self, estimated_progress: tuple[float, float]) -> float:
        samples, run_s = estimated_progress
        return max(samples / self.samples_total, run_s / self._time_s)

    def _evaluations_due(self) -> int:
        return int(self.fraction * EVALUATIONS)

    def _have_others_ended(self) -> bool:
        """Returns whether no peer is training, and at least two current or former peers have ended the run."""
        members = self._membership.members.values()
        ended = sum(member.status.phase in (Phase.SETTLING, Phase.DONE) for member in members)
        return ended > 1 and not any(map(is_stepping, members))

    def _check_end(self, now: float) -> None:
        if self.clock.has_begun and not self._has_stopped:
            self.early_stopper.count(self._fraction_of_limit(self.estimated_progress), self.run_s, now)
        # Once training has started, an end reason is final. Before that, it is recomputed at every call, because a
        # joining node's information may still change.
        if self._ends_with_peers:
            self._end_reason = self._end_reason or ENDED_BY_MAJORITY
        elif self.clock.is_provisional and not self._have_others_ended():
            self._end_reason = ""
        elif not self._end_reason or not self.clock.has_begun:
            if self.clock.has_reached(self.samples_total):
                self._end_reason = f"all {self.samples_total:,} {self._limit_description}"
            elif self.clock.run_s >= self._time_s:
                self._end_reason = f"its time limit of {self._time_s:g} s has passed"
            elif self.is_cooling_down and self.fraction >= 1.0:
                self._end_reason = CONVERGED_REASON
            else:
                self._end_reason = self._stopping.end_reason(include_own_vote=self.clock.has_begun, now=now)
        self.publish(now)
