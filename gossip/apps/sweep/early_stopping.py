"""Decides which trials are stopped early, by the median rule.

Once a trial is a third complete, it is stopped if its best accuracy is below the median of the other trials' best
accuracies at the same stage (Golovin et al., "Google Vizier: A Service for Black-Box Optimization", KDD 2017). The rule
can stop a trial that would have won: a low learning rate, for example, lags behind in mid-training. This module does no
I/O.
"""

import statistics
from collections.abc import Iterable, Sequence

EVALUATIONS = 12  # evaluations per trial, evenly spaced; the last one is at its end
EVALUATIONS_MIN = EVALUATIONS // 3  # the first evaluation after which a trial may be stopped
OTHER_TRIALS_MIN = 4  # the minimum number of other trials for a meaningful median


def early_stop_reason(curve: Sequence[float], other_curves: Iterable[Sequence[float]]) -> str:
    """Return the reason to stop a trial now, or "" if it should continue.

    Args:
        curve: The trial's accuracies so far, one per evaluation.
        other_curves: The accuracies of trials with other hyperparameters, of any length.
    """
    evaluations = len(curve)
    if not EVALUATIONS_MIN <= evaluations < EVALUATIONS:
        return ""
    other_bests = [max(accuracies[:evaluations]) for accuracies in other_curves if len(accuracies) >= evaluations]
    if len(other_bests) < OTHER_TRIALS_MIN:
        return ""
    median = statistics.median(other_bests)
    if max(curve) >= median:
        return ""
    progress = evaluations / EVALUATIONS
    return f"{max(curve):.1%} after {progress:.0%}, where the median of {len(other_bests)} was {median:.1%}"
