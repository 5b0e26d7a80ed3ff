"""Decides which trials are stopped early, by the median rule.

From a third of its samples on, a trial must be at least as good as the median of the others was at the same point
(Golovin et al., "Google Vizier: A Service for Black-Box Optimization", KDD 2017). The rule can stop a trial that would
have won in the end: a low learning rate looks worst in the middle. This module does no I/O.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence

EVALUATIONS = 12  # evaluations per trial, evenly spaced; the last one is at its end
FIRST_JUDGED = EVALUATIONS // 3  # the first evaluation after which a trial may be stopped
OTHERS_MIN = 4  # other trials needed for a meaningful median


def why_give_up(own: Sequence[float], others: Iterable[Sequence[float]]) -> str:
    """Return the reason to stop a trial now, or "" if it should continue.

    Args:
        curve: The trial's accuracies so far, one per evaluation.
        other_curves: The accuracies of trials with other hyperparameters, of any length.
    """
    evaluated = len(own)
    if not FIRST_JUDGED <= evaluated < EVALUATIONS:
        return ""
    reached = [max(accuracies[:evaluated]) for accuracies in others if len(accuracies) >= evaluated]
    if len(reached) < OTHERS_MIN:
        return ""
    median = statistics.median(reached)
    if max(own) >= median:
        return ""
    return f"{max(own):.1%} after {evaluated / EVALUATIONS:.0%}, where the median of {len(reached)} was {median:.1%}"
