"""The accuracy of a swarm whose members hold out samples of their own: the sum of what all of them count.

A member tells, class by class, how many held-out samples it has and how many of them its model gets right. Nobody sees
a sample of anybody else, and yet each learns how good the model is on what it never had. A status has room for a few
classes, so members with more tell them in turn.
"""

from __future__ import annotations

from collections.abc import Sequence

from gossip.protocol.interface.messages import SCORES_MAX, Phase, Score
from gossip.protocol.members.membership import Membership


class Scores:
    """Counts of all members that take part, or took part until the end of the run. Empty where nobody holds out any."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._own: Sequence[Score] = ()
        self._next = 0  # of our rows, to be told
        self._is_last = False
        self._told: dict[bytes, tuple[int, dict[int, Score]]] = {}  # by member: number of its last status, its rows

    def on_evaluated(self, scores: Sequence[Score], *, is_last: bool) -> None:
        """Our model has been tested on our own held-out samples. is_last: after the final averaging."""
        self._own, self._is_last = scores, is_last
        self.tell()

    def tell(self) -> None:
        """Put the next of our counts into our status."""
        if not self._own:
            self._membership.set_status(has_last_scores=self._is_last)
            return
        count = min(SCORES_MAX, len(self._own))
        picked = [self._own[(self._next + number) % len(self._own)] for number in range(count)]
        self._next = (self._next + count) % len(self._own)
        self._membership.set_status(scores=tuple(picked), has_last_scores=self._is_last)

    def by_class(self) -> dict[int, tuple[int, int]]:
        """(right, samples) of each class that somebody holds out, over everybody's samples."""
        total: dict[int, tuple[int, int]] = {}
        for label, right, samples in (*self._own, *self._of_others()):
            before = total.get(label, (0, 0))
            total[label] = before[0] + right, before[1] + samples
        return dict(sorted(total.items()))

    def accuracy(self) -> float | None:
        """Over everybody's held-out samples, 0 to 1; None where nobody has told of any."""
        counts = self.by_class().values()
        samples = sum(each for _, each in counts)
        return sum(right for right, _ in counts) / samples if samples else None

    def _of_others(self) -> list[Score]:
        """The rows of members that are here, or that left after the final averaging with the same model as ours."""
        rows: list[Score] = []
        members = self._membership.members
        for member in map(members.__getitem__, members.scorers):
            status = member.status
            if not status.scores:
                continue
            sequence, known = self._told.setdefault(member.key, (-1, {}))
            if status.sequence != sequence:
                known.update({row[0]: row for row in status.scores})
                self._told[member.key] = status.sequence, known
            if member.is_alive or (status.phase == Phase.DONE and status.has_last_scores):
                rows += known.values()
        return rows
