"""Tests a sweep's results table and progress lines, including on narrow terminals."""

import io

import pytest
from rich.console import Console

from gossip.apps.sweep.ranking import TrialProgress, ranking
from gossip.commands.sweep_console import SweepConsole, format_progress, format_result

ROWS = [
    (1, {"train.learning_rate": 0.1, "model.preset": "mlp"}),
    (2, {"train.learning_rate": 0.003, "train.batch": 64}),
]
# The fields are: row number, hyperparameters, seed, state, reason, accuracies, loss, samples and seconds.
TRIALS = [
    TrialProgress(
        1, ROWS[0][1], 1, "stopped", "61.2% after 33%, where the median of 5 was 88.0%", [0.612], 1.2, 20_000, 1.0
    ),
    TrialProgress(2, ROWS[1][1], 1, "finished", "", [0.5, 0.96], 0.1, 60_000, 3.0),
    TrialProgress(2, ROWS[1][1], 2, "finished", "", [0.5, 0.98], 0.1, 60_000, 3.0),
]


def render_table(width: int) -> str:
    out = io.StringIO()
    console = SweepConsole(Console(file=out, width=width, highlight=False))
    console.show(ranking(ROWS, TRIALS), "small, best first")
    return out.getvalue()


@pytest.mark.parametrize("width", [100, 50])
def test_table_lists_best_row_first_and_stop_reasons_last(width: int) -> None:
    """A row may lack a key, because an extended sweep can vary different keys."""
    lines = render_table(width).splitlines()
    best, other = (next(k for k, line in enumerate(lines) if value in line) for value in ("0.003", " mlp"))
    assert best < other and "97.00% ±1.41" in lines[best] and "finished" in lines[best] and " - " in lines[best]
    assert lines[-1] == "trial 1 stopped: 61.2% after 33%, where the median of 5 was 88.0%"
    assert ("120,000" in lines[best]) == (width == 100)


def test_trial_result_and_progress_are_formatted_as_lines() -> None:
    """These lines replace the table when there is no terminal."""
    assert format_result(TRIALS[1], with_seed=True) == "trial 2, learning_rate = 0.003, batch = 64, seed 1: 96.00%"
    assert format_result(TRIALS[0], with_seed=False).startswith(
        "trial 1, learning_rate = 0.1, preset = mlp: stopped (61.2%"
    )
    assert format_progress(TRIALS[1]) == "trial 2 at 17% with 96.0%"
