"""Computes the accuracy of a swarm whose members have their own held-out samples, by summing their results.

Each member reports, per class, its number of held-out samples and how many of them its model classifies correctly. So
members learn how good the model is on each other's data without seeing it. A status holds only a few classes, so
members with more classes report them in rotation.

While members train, each tests its own copy of the model, which favours its own classes. Only counts from after the
final averaging are about the common model. The two kinds are never added up in a result.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from gossip.protocol.interface.events import Effect
from gossip.protocol.interface.messages import QUEUE_MESSAGES, SCORES_MAX, Score
from gossip.protocol.members.member import Member, ToldScores
from gossip.protocol.members.membership import Membership

Counts = dict[int, tuple[int, int]]
"""Maps each class to (correct predictions, held-out samples)."""

STATUSES_AT_ONCE = QUEUE_MESSAGES // 2  # statuses sent in one burst, which must fit into a link's queue


class Scores:
    """The per-class results of all past and present members except banned ones. Empty without own held-out data."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._own: Sequence[Score] = ()
        self._next = 0  # index of the next of our rows to publish
        self._untold = 0  # rows of the latest evaluation that `tell_rest` has not sent
        self._is_last = False
        self._restored: dict[bytes, list[Score]] = {}  # other members' results, from our checkpoint

    def on_evaluated(self, scores: Sequence[Score], *, is_last: bool) -> None:
        """Record the results on our own held-out samples. `is_last` marks the evaluation after the final averaging."""
        self._own = scores
        self._is_last = is_last
        self._untold = len(scores)
        self.tell()

    def tell(self) -> None:
        """Put the next SCORES_MAX of our per-class results into our status."""
        if not self._own:
            self._membership.set_status(has_last_scores=self._is_last)
            return
        count = min(SCORES_MAX, len(self._own))
        picked = [self._own[(self._next + number) % len(self._own)] for number in range(count)]
        self._next = (self._next + count) % len(self._own)
        self._membership.set_status(scores=tuple(picked), has_last_scores=self._is_last)

    def tell_rest(self, linked: Iterable[bytes]) -> list[Effect]:
        """Send our counts to linked peers now, in as many statuses as that takes. Call it until `has_told_all`."""
        effects: list[Effect] = []
        for _ in range(min(STATUSES_AT_ONCE, -(-self._untold // SCORES_MAX))):
            self.tell()
            self._untold = max(0, self._untold - SCORES_MAX)
            effects += self._membership.tell_now(linked)
        return effects

    @property
    def has_told_all(self) -> bool:
        return not self._untold

    def by_class(self) -> Counts:
        """Return the summed latest counts of members that are alive or stayed to the end, each for its local model."""
        told = (each.rows for member, each in self.others() if member.is_alive or each.last)
        return _summed([self._own, *(rows.values() for rows in told)])

    def accuracy(self) -> float | None:
        """Return the overall accuracy of `by_class`, from 0 to 1, or None if there are no results."""
        counts = self.by_class().values()
        samples = sum(each for _, each in counts)
        return sum(right for right, _ in counts) / samples if samples else None

    def final(self, unsent: Counts | None = None) -> Counts:
        """Return the counts for the common model, or {} until this node has evaluated it too.

        Args:
            unsent: Counts to use in place of this node's published ones.
        """
        own = [(label, *counts) for label, counts in unsent.items()] if unsent else self._own
        return _summed([own, *(each.last.values() for _, each in self.others())]) if self._is_last else {}

    def missing(self) -> Counts:
        """Return the latest counts that `final` lacks, from members that left, crashed or reported too late."""
        rows = [
            [row for label, row in told.rows.items() if not (self._is_last and label in told.last)]
            for _, told in self.others()
        ]
        return _summed([*rows, *self._unheard().values()])

    def own_counts(self) -> Counts:
        """Return this member's latest counts. They are included in `final` unless that is empty."""
        return _summed([self._own])

    def own_classes(self) -> dict[int, None]:
        return dict.fromkeys(label for label, _, _ in self._own)

    def others_classes(self) -> list[int]:
        """Return the classes of which other members have held out samples, now or earlier."""
        return list(_summed([*(told.rows.values() for _, told in self.others()), *self._unheard().values()]))

    def notes(self) -> dict[str, list[Score]]:
        """Return the others' results for a checkpoint, since after a restart nobody may remember departed members."""
        told = self._unheard() | {member.key: list(each.rows.values()) for member, each in self.others()}
        return {key.hex(): rows for key, rows in told.items()}

    def restore(self, notes: Mapping[str, Sequence[Sequence[int]]]) -> None:
        """Restores `notes`. Raises TypeError or ValueError if they are malformed."""
        self._restored = {
            bytes.fromhex(key): [(int(label), int(right), int(samples)) for label, right, samples in rows]
            for key, rows in notes.items()
        }

    def others(self) -> Iterator[tuple[Member, ToldScores]]:
        """Yield each past or present member that has reported results and is not banned, with those results."""
        members = self._membership.members
        banned = self._membership.banned
        return ((members[key], told) for key, told in members.scorers.items() if key not in banned)

    def _unheard(self) -> dict[bytes, list[Score]]:
        """Return the checkpointed results of the members that have not reported since our restart."""
        scorers = self._membership.members.scorers
        banned = self._membership.banned
        return {key: rows for key, rows in self._restored.items() if key not in scorers and key not in banned}


def _summed(members: Iterable[Iterable[Score]]) -> Counts:
    total: Counts = {}
    for rows in members:
        for label, right, samples in rows:
            if samples:
                before = total.get(label, (0, 0))
                total[label] = before[0] + right, before[1] + samples
    return dict(sorted(total.items()))
