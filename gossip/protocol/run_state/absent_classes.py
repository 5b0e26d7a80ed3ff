"""Notices when the last member with samples of a class has gone, so that the trainer keeps what it has taught.

The trainer needs a model from before that (training/retention.py). A crash is noticed seconds late, when a small model
has long forgotten the class. So snapshots are taken all the time, and one is confirmed once a holder of each class has
been heard of after it.
"""

from __future__ import annotations

import math

from gossip.protocol.interface.events import Effect, Emit, RetainClasses, TakeSnapshot
from gossip.protocol.interface.messages import State
from gossip.protocol.members.member import is_trained
from gossip.protocol.members.membership import Membership
from gossip.protocol.run_state.scores import Scores

CHECK_EVERY_S = 0.5  # and at once when the number of members or of suspects has changed


class AbsentClasses:
    """The classes that members once had and nobody here has now."""

    def __init__(self, membership: Membership, scores: Scores) -> None:
        self._members = membership.members
        self._scores = scores
        self._absent: tuple[int, ...] = ()
        self._reported: tuple[int, ...] = ()
        self._snapshot_at = self._checked_at = -math.inf
        self._counts = 0, 0  # living members and suspects at the last check

    def on_steps(self, now: float) -> list[Effect]:
        """This node trains."""
        counts = self._members.living, len(self._members.suspects)
        if counts == self._counts and now < self._checked_at + CHECK_EVERY_S:
            return []
        self._counts, self._checked_at = counts, now
        own = self._scores.own_classes()
        heard_at: dict[int, float] = {}  # by class: the last news of a member that has it, suspects aside
        suspected: dict[int, None] = {}
        for member, told in self._scores.others():
            if member.state == State.SUSPECT:
                suspected |= dict.fromkeys(told.rows)
            elif is_trained(member) or told.last:  # the latter has stayed to the end
                heard_at |= {label: max(member.heard_at, heard_at.get(label, -math.inf)) for label in told.rows}
        absent = tuple(label for label in self._scores.others_classes() if label not in own and label not in heard_at)

        effects: list[Effect] = []
        if absent != self._absent:
            self._absent = absent
            effects.append(RetainClasses(absent))
        gone = tuple(label for label in absent if label not in suspected)
        if gone != self._reported:
            self._reported = gone
            effects.append(Emit("classes_absent", {"labels": list(gone)}))
        others = [at for label, at in heard_at.items() if label not in own]
        if (others or absent) and min(others, default=now) > self._snapshot_at:
            self._snapshot_at = now
            effects.append(TakeSnapshot())
        return effects
