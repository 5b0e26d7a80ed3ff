"""Computes the figures that a table shows but no run stores. Each function gets one row and all rows of its table."""

import math
from collections.abc import Sequence

from harness.tables.rows import Row


def accuracy_change(row: Row, all_rows: Sequence[Row]) -> float:
    """Return an ablation's change in accuracy, relative to the run with the same seed and nothing switched off."""
    baseline = next(
        other for other in all_rows if (other.case, other.seed) == (row.case | {"off": "nothing"}, row.seed)
    )
    return row.figures["accuracy"] - baseline.figures["accuracy"]


def quality(row: Row, all_rows: Sequence[Row]) -> float:
    """Return the row's loss if it has one, and otherwise its accuracy."""
    return row.figures["loss" if "loss" in row.figures else "accuracy"]


def share_of_pooled_gain(row: Row, all_rows: Sequence[Row]) -> float:
    """Return how far a run lowered the pretrained model's loss, in percent of how far pooled data lowered it."""
    pooled = next((other for other in all_rows if (other.case["method"], other.seed) == ("pooled", row.seed)), None)
    if pooled is None:  # that cell has not been measured yet
        return math.nan
    _, initial_loss = pooled.curve[0]
    return 100 * (initial_loss - row.figures["loss"]) / (initial_loss - pooled.figures["loss"])


def cost_to_target(metric: str, row: Row, all_rows: Sequence[Row]) -> float:
    """Return a race's metric, or infinity if the race did not reach its target."""
    return row.figures[metric] if row.figures["reached"] else math.inf


def time_to_loss(row: Row, _: Sequence[Row]) -> float:
    """Return the time to the recipe's loss as a share of one machine's, or infinity if the longest run missed it."""
    return math.inf if row.figures["miss"] else row.figures["time"]
