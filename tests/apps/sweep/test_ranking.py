"""Tests the ranking of a sweep's trials."""

import pytest

from gossip.apps.sweep.ranking import TrialProgress, progress_from_record, ranking

ROWS = [(number, {"train.batch": number}) for number in range(1, 8)]


def trial(number: int, state: str, *accuracies: float, seed: int = 1, why: str = "") -> TrialProgress:
    point = {"train.batch": number}
    return TrialProgress(number, point, seed, state, why, list(accuracies), loss=0.5, samples=100, seconds=1.0)


def test_ranking_sorts_by_state_then_accuracy() -> None:
    """A stopped trial ranks lower despite a high accuracy, which was measured on only part of the validation set."""
    trials = [
        trial(1, "diverged", 0.1),
        trial(2, "finished", 0.5, 0.8),
        trial(3, "stopped", 0.95),
        trial(4, "running", 0.99),
        trial(5, "finished", 0.9),
        trial(6, "failed"),
    ]
    rows = ranking(ROWS, trials)
    assert [row.number for row in rows] == [5, 2, 3, 4, 7, 1, 6]
    assert rows[1].accuracy == 0.8 and rows[5].accuracy is None


def test_row_averages_seeds_and_takes_the_worst_state() -> None:
    """A setting that diverges with any seed must rank low, even if another seed reached a high accuracy."""
    good, bad = ranking(
        ROWS[:2],
        [
            trial(1, "finished", 0.8),
            trial(1, "finished", 0.9, seed=2),
            trial(2, "finished", 0.99),
            trial(2, "diverged", seed=2, why="nan"),
        ],
    )
    assert (good.number, good.seeds, good.samples) == (1, 2, 200)
    assert good.accuracy == pytest.approx(0.85) and good.spread == pytest.approx(0.0707, abs=1e-4)
    assert (bad.state, bad.accuracy, bad.why) == ("diverged", None, "nan")


def test_trial_record_round_trips() -> None:
    progress = trial(3, "stopped", 0.1, 0.2, why="worse")
    assert progress_from_record(progress.record()) == progress
