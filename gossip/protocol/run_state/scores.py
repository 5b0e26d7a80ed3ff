"""The accuracy of a swarm whose members hold out samples of their own: the sum of what all of them count.

A member tells, class by class, how many held-out samples it has and how many of them its model gets right. Nobody sees
a sample of anybody else, and yet each learns how good the model is on what it never had. A status has room for a few
classes, so members with more tell them in turn.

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
"""By class: how many held-out samples are right, and how many there are."""

STATUSES_AT_ONCE = QUEUE_MESSAGES // 2  # that tell our final counts: they must fit into a link's queue


class Scores:
    """Counts of all members that ever took part, but for banned ones. Empty where nobody holds out any."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._own: Sequence[Score] = ()
        self._next = 0  # of our rows, to be told
        self._untold = 0  # rows of the latest evaluation that `tell_rest` has not sent
        self._is_last = False
        self._restored: dict[bytes, list[Score]] = {}  # what others had told before our restart

    def on_evaluated(self, scores: Sequence[Score], *, is_last: bool) -> None:
        """Our model has been tested on our own held-out samples. is_last: after the final averaging."""
        self._own, self._is_last, self._untold = scores, is_last, len(scores)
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
        """The latest counts of the members that are here, or that stayed to the end: each is of its own copy."""
        told = (each.rows for member, each in self.others() if member.is_alive or each.last)
        return _summed([self._own, *(rows.values() for rows in told)])

    def accuracy(self) -> float | None:
        """Over the samples of `by_class`, 0 to 1; None where nobody has told of any."""
        counts = self.by_class().values()
        samples = sum(each for _, each in counts)
        return sum(right for right, _ in counts) / samples if samples else None

    def final(self, unsent: Counts | None = None) -> Counts:
        """The counts of the common model. Empty unless this node has tested it too. unsent: in place of our own."""
        own = [(label, *counts) for label, counts in unsent.items()] if unsent else self._own
        return _summed([own, *(each.last.values() for _, each in self.others())]) if self._is_last else {}

    def missing(self) -> Counts:
        """The latest counts of other members' samples that are not in `final`: they left, crashed or were too late."""
        rows = [
            [row for label, row in told.rows.items() if not (self._is_last and label in told.last)]
            for _, told in self.others()
        ]
        return _summed([*rows, *self._unheard().values()])

    def own_counts(self) -> Counts:
        """This member's latest counts; where `final` has any, they are a part of them."""
        return _summed([self._own])

    def own_classes(self) -> dict[int, None]:
        return dict.fromkeys(label for label, _, _ in self._own)

    def others_classes(self) -> list[int]:
        """The classes of which other members have held out samples, now or earlier."""
        return list(_summed([*(told.rows.values() for _, told in self.others()), *self._unheard().values()]))

    def notes(self) -> dict[str, list[Score]]:
        """What others have told, as plain JSON: after a restart there may be nobody who remembers those that left."""
        told = self._unheard() | {member.key: list(each.rows.values()) for member, each in self.others()}
        return {key.hex(): rows for key, rows in told.items()}

    def restore(self, notes: Mapping[str, Sequence[Sequence[int]]]) -> None:
        """Restores `notes`. Raises TypeError or ValueError if they are malformed."""
        self._restored = {
            bytes.fromhex(key): [(int(label), int(right), int(samples)) for label, right, samples in rows]
            for key, rows in notes.items()
        }

    def others(self) -> Iterator[tuple[Member, ToldScores]]:
        """Members that have told counts, here or gone."""
        members, banned = self._membership.members, self._membership.banned
        return ((members[key], told) for key, told in members.scorers.items() if key not in banned)

    def _unheard(self) -> dict[bytes, list[Score]]:
        """The rows of members that have told none since our restart."""
        scorers, banned = self._membership.members.scorers, self._membership.banned
        return {key: rows for key, rows in self._restored.items() if key not in scorers and key not in banned}


def _summed(members: Iterable[Iterable[Score]]) -> Counts:
    total: Counts = {}
    for rows in members:
        for label, right, samples in rows:
            if samples:
                before = total.get(label, (0, 0))
                total[label] = before[0] + right, before[1] + samples
    return dict(sorted(total.items()))
