"""Computes the accuracy of a swarm whose members have their own held-out samples, by summing their results.

Each member reports, per class, its number of held-out samples and how many of them its model classifies correctly.
Members thus learn how good the model is on each other's data without seeing the data. The results are sent in the
member's status. A status has room for only a few classes, so a member with more classes reports them in rotation.

During training, each member evaluates its local model, which is biased towards its own classes. After training, a
*final averaging* gives all members the same *common model*, which they evaluate once more. The final result never mixes
counts for local models with counts for the common model.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from gossip.swarm.protocol.interface.events import Effect
from gossip.swarm.protocol.interface.messages import SCORES_MAX, SEND_QUEUE_MESSAGES_MAX, Score
from gossip.swarm.protocol.members.member import Member, ReportedScores
from gossip.swarm.protocol.members.membership import Membership

Counts = dict[int, tuple[int, int]]
"""Maps each class to (correct predictions, held-out samples)."""

STATUSES_PER_BURST = SEND_QUEUE_MESSAGES_MAX // 4  # at most, so that they fit in the send queue


class Scores:
    """The per-class results of all current and former members that are not banned.

    There are no results if all members share one held-out set.
    """

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._own_scores: Sequence[Score] = ()
        self._next_row = 0  # index of our next row to publish; a row is (class, correct predictions, samples)
        self._unsent_rows = 0  # rows of the latest evaluation that `send_remaining` has not sent
        self._is_final = False  # whether `_own_scores` are results of the common model
        self._restored: dict[bytes, list[Score]] = {}  # other members' results, from our checkpoint

    def on_evaluated(self, scores: Sequence[Score], *, is_last: bool, summary: bytes = b"") -> None:
        """Record the results on our own held-out samples. `is_last` marks the evaluation after the final averaging."""
        self._own_scores = scores
        self._is_final = is_last
        self._unsent_rows = len(scores)
        if summary:
            self._membership.set_status(summary=summary)
        self.publish()

    def publish(self) -> None:
        """Put the next SCORES_MAX of our per-class results into our status."""
        if not self._own_scores:
            self._membership.set_status(has_last_scores=self._is_final)
            return
        count = min(SCORES_MAX, len(self._own_scores))
        rows = [self._own_scores[(self._next_row + number) % len(self._own_scores)] for number in range(count)]
        self._next_row = (self._next_row + count) % len(self._own_scores)
        self._membership.set_status(scores=tuple(rows), has_last_scores=self._is_final)

    def send_remaining(self, linked: Iterable[bytes]) -> list[Effect]:
        """Send our counts to linked peers now, in as many statuses as that takes. Call it until `has_sent_all`."""
        effects: list[Effect] = []
        for _ in range(min(STATUSES_PER_BURST, -(-self._unsent_rows // SCORES_MAX))):
            self.publish()
            self._unsent_rows = max(0, self._unsent_rows - SCORES_MAX)
            effects += self._membership.broadcast_updates(linked)
        return effects

    @property
    def has_sent_all(self) -> bool:
        return not self._unsent_rows

    def by_class(self) -> Counts:
        """Return the latest counts, summed over the members that are alive or have finished the run.

        Each member's counts refer to its own local model.
        """
        return _sum_by_class(self._rows_by_member())

    def by_member(self) -> list[dict[int, int]]:
        """Return the held-out samples of each class, for each of the members that `by_class` sums over."""
        return [{label: samples for label, _, samples in rows if samples} for rows in self._rows_by_member()]

    def _rows_by_member(self) -> list[Iterable[Score]]:
        others = (scores.rows.values() for member, scores in self.others() if member.is_alive or scores.final_rows)
        return [self._own_scores, *others]

    def accuracy(self) -> float | None:
        """Return the overall accuracy of `by_class`, from 0 to 1, or None if there are no results."""
        counts = self.by_class().values()
        samples = sum(count for _, count in counts)
        return sum(correct for correct, _ in counts) / samples if samples else None

    def final_counts(self, withheld_counts: Counts | None = None) -> Counts:
        """Return the counts for the common model, or {} until this node has evaluated it too.

        Args:
            withheld_counts: This node's counts, if it withheld them for privacy. They replace its published counts.
        """
        own_rows = (
            [(label, *counts) for label, counts in withheld_counts.items()] if withheld_counts else self._own_scores
        )
        if not self._is_final:
            return {}
        return _sum_by_class([own_rows, *(scores.final_rows.values() for _, scores in self.others())])

    def final_summaries(self) -> list[bytes]:
        """Return what the members that hold our common model have published for its calibration, in a fixed order."""
        own = self._membership.status
        statuses = [own, *(member.status for member, _ in self.others())]
        return sorted(status.summary for status in statuses if status.summary and status.final_mean == own.final_mean)

    def missing(self) -> Counts:
        """Return the latest counts that `final_counts` lacks, from members that left, crashed or reported too late."""
        rows = [
            [row for label, row in scores.rows.items() if not (self._is_final and label in scores.final_rows)]
            for _, scores in self.others()
        ]
        return _sum_by_class([*rows, *self._results_only_in_checkpoint().values()])

    def own_counts(self) -> Counts:
        """Return this member's latest counts. After the final evaluation, `final_counts` includes them too."""
        return _sum_by_class([self._own_scores])

    def own_classes(self) -> dict[int, None]:
        return dict.fromkeys(label for label, _, _ in self._own_scores)

    def others_classes(self) -> list[int]:
        """Return the classes for which any current or former peer has reported held-out samples."""
        return list(
            _sum_by_class(
                [*(scores.rows.values() for _, scores in self.others()), *self._results_only_in_checkpoint().values()]
            )
        )

    def state_dict(self) -> dict[str, list[Score]]:
        """Return the peers' results for a checkpoint.

        They are saved because the results of departed members would be lost if all remaining nodes restarted.
        """
        rows_by_key = self._results_only_in_checkpoint() | {
            member.key: list(scores.rows.values()) for member, scores in self.others()
        }
        return {key.hex(): rows for key, rows in rows_by_key.items()}

    def restore(self, state: Mapping[str, Sequence[Sequence[int]]]) -> None:
        """Restores `state`. Raises TypeError or ValueError if it is malformed."""
        self._restored = {
            bytes.fromhex(key): [(int(label), int(correct), int(samples)) for label, correct, samples in rows]
            for key, rows in state.items()
        }

    def others(self) -> Iterator[tuple[Member, ReportedScores]]:
        """Yield each past or present member that has reported results and is not banned, with those results."""
        members = self._membership.members
        banned = self._membership.banned
        return ((members[key], scores) for key, scores in members.scores_by_member.items() if key not in banned)

    def _results_only_in_checkpoint(self) -> dict[bytes, list[Score]]:
        """Return the checkpointed results of the members that have not reported since our restart."""
        scores_by_member = self._membership.members.scores_by_member
        banned = self._membership.banned
        return {key: rows for key, rows in self._restored.items() if key not in scores_by_member and key not in banned}


def _sum_by_class(rows_per_member: Iterable[Iterable[Score]]) -> Counts:
    total: Counts = {}
    for rows in rows_per_member:
        for label, correct, samples in rows:
            if samples:
                before = total.get(label, (0, 0))
                total[label] = before[0] + correct, before[1] + samples
    return dict(sorted(total.items()))
