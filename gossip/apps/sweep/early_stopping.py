"""Decides which trials are stopped early, by the median rule.

From a third of its samples on, a trial must be at least as good as the median of the others was at the same point
(Golovin et al., "Google Vizier: A Service for Black-Box Optimization", KDD 2017). The rule can stop a trial that would
have won in the end: a low learning rate looks worst in the middle. Pure: numbers in, a sentence out.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence

EVALUATIONS = 12  # evaluations per trial, evenly spaced; the last one is at its end
FIRST_JUDGED = EVALUATIONS // 3  # the first evaluation after which a trial may be stopped
OTHERS_MIN = 4  # other trials needed for a meaningful median


def why_give_up(own: Sequence[float], others: Iterable[Sequence[float]]) -> str:
    """Why a trial should be stopped now; "" where it should go on.

    own: its accuracies so far, one per evaluation. others: those of trials with other values, of any length.
    """
    evaluated = len(own)
    if not FIRST_JUDGED <= evaluated < EVALUATIONS:
        return ""
    reached = [max(accuracies[:evaluated]) for accuracies in others if len(accuracies) >= evaluated]
    if len(reached) < OTHERS_MIN or max(own) >= (median := statistics.median(reached)):
        return ""
    return f"{max(own):.1%} after {evaluated / EVALUATIONS:.0%}, where the median of {len(reached)} was {median:.1%}"
