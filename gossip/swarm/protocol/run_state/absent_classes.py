"""Detects when the last member with samples of a class has gone, so that the trainer can avoid forgetting that class.

The trainer needs a snapshot of the model from before the departure (training/retention.py). A crash takes seconds to
detect, and by then a small model has already forgotten the class. Snapshots are therefore taken continually.

The next snapshot is taken only when the previous snapshot is known to predate any departure. That is known when every
class has a member that has sent a status report since that snapshot. A *suspect* is a member that may have crashed.
"""

import math

from gossip.swarm.protocol.interface.events import Effect, Emit, RetainClasses, TakeSnapshot
from gossip.swarm.protocol.interface.messages import State
from gossip.swarm.protocol.members.member import is_alive_with_model
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.run_state.scores import Scores

CHECK_EVERY_S = 0.5  # interval between checks; a change in the number of members or suspects triggers an extra check


class AbsentClasses:
    """Tracks the classes that former members had and no current member has."""

    def __init__(self, membership: Membership, scores: Scores) -> None:
        self._members = membership.members
        self._scores = scores
        self._absent_labels: tuple[int, ...] = ()
        self._logged_absent_labels: tuple[int, ...] = ()
        self._snapshot_at = self._checked_at = -math.inf
        self._alive_and_suspect_counts = 0, 0  # at the last check

    def on_steps(self, now: float) -> list[Effect]:
        """Update the absent classes and take a snapshot if due. Called after each report of the trainer."""
        counts = self._members.alive_count, len(self._members.suspects)
        if counts == self._alive_and_suspect_counts and now < self._checked_at + CHECK_EVERY_S:
            return []
        self._alive_and_suspect_counts = counts
        self._checked_at = now
        own_labels = self._scores.own_classes()
        heard_at: dict[int, float] = {}  # class -> time of the latest status of an unsuspected member that has it
        suspect_labels: dict[int, None] = {}
        for member, scores in self._scores.others():
            if member.state == State.SUSPECT:
                suspect_labels |= dict.fromkeys(scores.rows)
            # A member that has reported final scores finished the run, so its classes are not absent.
            elif is_alive_with_model(member) or scores.final_rows:
                heard_at |= {label: max(member.heard_at, heard_at.get(label, -math.inf)) for label in scores.rows}
        absent = tuple(
            label for label in self._scores.others_classes() if label not in own_labels and label not in heard_at
        )

        effects: list[Effect] = []
        if absent != self._absent_labels:
            self._absent_labels = absent
            effects.append(RetainClasses(absent))
        confirmed_absent = tuple(label for label in absent if label not in suspect_labels)
        if confirmed_absent != self._logged_absent_labels:
            self._logged_absent_labels = confirmed_absent
            effects.append(Emit("classes_absent", {"labels": list(confirmed_absent)}))
        heard_times = [at for label, at in heard_at.items() if label not in own_labels]
        if (heard_times or absent) and min(heard_times, default=now) > self._snapshot_at:
            self._snapshot_at = now
            effects.append(TakeSnapshot())
        return effects
