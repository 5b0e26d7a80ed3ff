"""Keeps the scores of saved checkpoints comparable when the members behind a pooled metric change."""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from gossip.swarm.protocol.run_state.metrics import Reading, pooled

EVALUATIONS_KEPT = 10_000
RELATIVE_ROUNDING = 1e-6  # a trainer may keep a score as float32


@dataclass(slots=True)
class _Evaluation:
    score: float  # as the trainer remembers it
    readings: dict[bytes, Reading]
    own_value: float
    measured_by: frozenset[bytes]  # the other members' readings are guesses


class ScoreHistory:
    """Remembers each member's part in the values that one reader of a metric was given."""

    def __init__(self) -> None:
        self._evaluations: deque[_Evaluation] = deque(maxlen=EVALUATIONS_KEPT)
        self._former_scores: list[tuple[float, float]] = []  # each score before and after the last change of members

    def add(self, readings: Sequence[Reading], has_same_data: bool) -> None:
        """Record an evaluation, whose first reading is our own, and restate the earlier ones for its members.

        A member that has left is dropped from them. A newcomer has not evaluated the earlier models. If members have
        the same data, it would probably have ranked them as we did. Otherwise those models had not learnt its data, so
        they get its first value.
        """
        own, keys = readings[0], {reading.key for reading in readings}
        if self._evaluations and self._evaluations[-1].readings.keys() != keys:
            self._former_scores = []
            for evaluation in self._evaluations:
                offset = evaluation.readings[own.key].value - own.value if has_same_data else 0.0
                guessed = {reading.key: reading._replace(value=reading.value + offset) for reading in readings}
                evaluation.readings = guessed | evaluation.readings
                score = pooled([evaluation.readings[key] for key in keys])
                self._former_scores.append((evaluation.score, score))
                evaluation.score = score
        by_key = {reading.key: reading for reading in readings}
        self._evaluations.append(_Evaluation(pooled(readings), by_key, own.value, frozenset(keys)))

    def comparable(self, score: float, has_same_data: bool) -> float | None:
        """Return what other members can compare with their own best scores. An unknown score stays as it is.

        With the same data, that is our own value, since the peers' are of other models. Otherwise it is None if the
        model is from before a member's first evaluation, and so may not know that member's data.
        """
        found = min(self._evaluations, key=lambda evaluation: abs(evaluation.score - score), default=None)
        if found is None or not math.isclose(found.score, score, rel_tol=RELATIVE_ROUNDING):
            return score
        if has_same_data:
            return found.own_value
        return score if found.measured_by >= self._evaluations[-1].measured_by else None

    def restated(self, score: float) -> float:
        """Return what a score from before the last change of members is now. An unknown score stays as it is."""
        former, now = min(self._former_scores, key=lambda pair: abs(pair[0] - score), default=(score, score))
        return now if math.isclose(former, score, rel_tol=RELATIVE_ROUNDING) else score
