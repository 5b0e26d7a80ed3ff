"""Tests early stopping in sweeps: a trial is stopped if its best accuracy is below the other trials' median."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.apps.sweep.early_stopping import EVALUATIONS, EVALUATIONS_MIN, OTHER_TRIALS_MIN, early_stop_reason

# At the fourth evaluation, these curves are at 0.13, 0.23, 0.33, 0.43 and 0.53.
OTHER_CURVES = [[0.1 * k + 0.01 * n for n in range(EVALUATIONS)] for k in range(1, 6)]


def test_stop_reason_names_accuracy_and_median() -> None:
    assert early_stop_reason([0.2] * 4, OTHER_CURVES) == "20.0% after 33%, where the median of 5 was 33.0%"
    assert early_stop_reason([0.34] * 4, OTHER_CURVES) == ""


def test_trial_is_compared_by_its_best_accuracy() -> None:
    """A single bad evaluation may be noise, so it must not stop a trial that did well earlier."""
    assert early_stop_reason([0.1, 0.5, 0.4, 0.1], OTHER_CURVES) == ""


def test_trials_are_compared_at_the_same_evaluation() -> None:
    """Later results of other trials are ignored, and so are trials that have not got this far."""
    late_improvers = [[0.1] * 4 + [0.9] * 8] * 5
    assert early_stop_reason([0.2] * 4, late_improvers) == ""
    assert early_stop_reason([0.2] * 4, [accuracies[:3] for accuracies in OTHER_CURVES]) == ""


@pytest.mark.parametrize("evaluations", [*range(EVALUATIONS_MIN), EVALUATIONS])
def test_trial_is_not_stopped_in_its_first_third_or_at_its_last_evaluation(evaluations: int) -> None:
    assert early_stop_reason([0.0] * evaluations, OTHER_CURVES) == ""


def test_stopping_needs_enough_other_trials() -> None:
    assert early_stop_reason([0.0] * 6, OTHER_CURVES[-OTHER_TRIALS_MIN + 1 :]) == ""
    assert early_stop_reason([0.0] * 6, OTHER_CURVES[-OTHER_TRIALS_MIN:]) != ""


@given(
    st.lists(st.lists(st.floats(0, 1), min_size=EVALUATIONS, max_size=EVALUATIONS), min_size=5, max_size=12),
    st.integers(4, 11),
)
def test_rule_spares_the_best_and_stops_at_most_half(trials: list[list[float]], evaluations: int) -> None:
    """All trials are compared at the same evaluation."""
    is_stopped = [
        bool(early_stop_reason(curve[:evaluations], [other for k, other in enumerate(trials) if k != number]))
        for number, curve in enumerate(trials)
    ]
    best = max(range(len(trials)), key=lambda number: max(trials[number][:evaluations]))
    assert not is_stopped[best] and 2 * sum(is_stopped) <= len(trials) + 1
