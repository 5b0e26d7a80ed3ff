"""Compares the figures of new runs with the recorded ones of the same seeds, and formats the result."""

import math
import statistics
from collections.abc import Iterator, Sequence

from harness.cli import text_table
from harness.tables.rows import Row

COLUMNS = ("task", "figure", "now", "range", "recorded", "range", "change", "verdict")
DECIMALS = {"loss": 3, "modes": 1, "seconds": 1}  # other figures have two
LOWER_IS_BETTER = ("loss", "MB", "seconds")
STUDENT_T = (12.71, 4.30, 3.18, 2.78)  # for a two-sided 95 % interval, with 1 to 4 degrees of freedom


def mean_change(now: Sequence[float], recorded: Sequence[float]) -> tuple[float, float]:
    """Return a figure's mean change, and the half-width of its 95 % confidence interval.

    Both arguments have one value for each of at least two seeds, in the same order. Runs are paired by seed, because a
    seed also draws the members' data, and with non-IID data that matters more than most changes do.
    """
    changes = [new - old for new, old in zip(now, recorded, strict=True)]
    quantile = STUDENT_T[min(len(changes) - 1, len(STUDENT_T)) - 1]
    return statistics.fmean(changes), quantile * statistics.stdev(changes) / math.sqrt(len(changes))


def verdict(figure: str, now: Sequence[float], recorded: Sequence[float]) -> str:
    """Return "same" if every seed repeats exactly, "BETTER" or "WORSE" if `mean_change` excludes 0, or "unclear"."""
    if list(now) == list(recorded):
        return "same"
    change, margin = mean_change(now, recorded)
    if abs(change) <= margin:
        return "unclear"
    return "BETTER" if (change < 0) == (figure in LOWER_IS_BETTER) else "WORSE"


def report(new_rows: Sequence[Row], recorded_rows: Sequence[Row]) -> str:
    """Return a table with a line for each figure of each task in `new_rows`, and a note on how to read it."""
    recorded_by_run = {(row.case["task"], row.seed): row for row in recorded_rows}
    lines = []
    compared_rows = []
    for task in dict.fromkeys(row.case["task"] for row in new_rows):
        runs = [row for row in new_rows if row.case["task"] == task]
        recorded_runs = [recorded_by_run[task, run.seed] for run in runs if (task, run.seed) in recorded_by_run]
        compared_rows += recorded_runs
        lines += _task_lines(task, runs, recorded_runs)
    notes = ["Medians and ranges over the seeds. MB are sent by each member, and seconds are simulated."]
    if compared_rows:
        versions = ", ".join(sorted({row.version for row in compared_rows}))
        machines = {row.machine for row in compared_rows}
        notes.append("A change is the mean over the seeds, with its 95 % confidence interval.")
        notes.append(f"Recorded with {versions} on {'; '.join(sorted(machines))}.")
        if machines != {row.machine for row in new_rows}:
            notes.append("Another processor may round differently: for exact repeats, --record before your change.")
    return "\n".join([text_table(COLUMNS, lines), "", *notes])


def _task_lines(task: str, runs: Sequence[Row], recorded_runs: Sequence[Row]) -> Iterator[list[str]]:
    for index, figure in enumerate(runs[0].figures):
        decimals = DECIMALS.get(figure, 2)
        now = [run.figures[figure] for run in runs]
        recorded = [run.figures[figure] for run in recorded_runs if figure in run.figures]
        label = ["" if index else task, figure]
        recorded_cells = _median_and_range(recorded, decimals) if recorded else ("", "")
        if not all(map(math.isfinite, now)):
            yield [*label, "diverged", "", *recorded_cells, "", "WORSE"]
        elif len(recorded) < len(now):
            yield [*label, *_median_and_range(now, decimals), "", "", "", "not recorded"]
        else:
            change, margin = mean_change(now, recorded)
            change_cell = "" if now == recorded else f"{change:+z.{decimals}f} ± {margin:.{decimals}f}"
            yield [
                *label,
                *_median_and_range(now, decimals),
                *recorded_cells,
                change_cell,
                verdict(figure, now, recorded),
            ]


def _median_and_range(values: Sequence[float], decimals: int) -> tuple[str, str]:
    return f"{statistics.median(values):.{decimals}f}", f"{min(values):.{decimals}f} to {max(values):.{decimals}f}"
