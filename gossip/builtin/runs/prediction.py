"""A model's predictions, with warnings for table rows that differ from the training data."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.differences import Difference, Kind

EXAMPLES_MAX = 3  # a warning shows at most this many example cells and row numbers
CHARS_MAX = 40  # example cells are truncated to this length
# For each kind of problem in a cell: its short description, and a template for the explanation.
CELL_MESSAGES: dict[Kind, tuple[str, str]] = {
    "unknown word": ("unknown word", "the model knows {}"),
    "not a number": ("not a number", "treated as missing"),
    "not a date": ("not a date", "treated as missing"),
    "missing": ("missing", "this column was rarely or never missing in training"),
    "another unit": ("in another unit?", "the model's usual range is {}"),
    "far out of range": ("far out of range", "the model's usual range is {}"),
    "was constant": ("far from its constant", "it was always {} in the table used to fit the feature scaling"),
}
# Templates for problems that concern a whole column instead of particular rows.
COLUMN_MESSAGES: dict[Kind, str] = {
    "was constant": "it was always {} in the table used to fit the feature scaling, so the model may make little use "
    "of it; if this column matters, train again, beginning with a table in which it varies",
    "other date order": "these dates cannot be {} as in the training data, so all are read with day and month swapped",
}


class Prediction(tuple[list[str], NDArray[np.float32]]):
    """The pair (predicted class of each sample, probabilities as float32[n, classes]).

    `differences` lists how a table's rows differ from the training data. `is_trained_on_member_tables` is true if
    several nodes (members) trained the model, each on its own table. In that case, the model records only the value
    ranges of the first member's table.
    """

    differences: Sequence[Difference] = ()
    is_trained_on_member_tables = False

    @property
    def problems(self) -> list[list[str]]:
        """For each sample, the reasons why its prediction may be unreliable, such as "city: unknown word"."""
        problems_by_row: list[list[str]] = [[] for _ in self[0]]
        for difference in self.differences:
            for row in difference.rows:
                problems_by_row[row].append(f"{difference.column}: {CELL_MESSAGES[difference.kind][0]}")
        return problems_by_row

    def report(self) -> list[str]:
        """Return lines that count the problems, by column and kind, or [] if there are no problems."""
        notices = [
            f"{difference.column}: {COLUMN_MESSAGES[difference.kind].format(difference.expected)}"
            for difference in self.differences
            if not difference.rows
        ]
        row_differences = [difference for difference in self.differences if difference.rows]
        if not row_differences:
            return notices
        count = len({row for difference in self.differences for row in difference.rows})
        lines = [f"{count:,} of {len(self[0]):,} rows are unlike the training data, so their answers may be wrong:"]
        for difference in row_differences:
            problem, explanation = CELL_MESSAGES[difference.kind]
            rows = _abbreviate([str(row + 1) for row in difference.rows[: EXAMPLES_MAX + 1]])
            cells = (
                f": {_abbreviate([repr(cell) for cell in _examples(difference)])}"
                if difference.kind != "missing"
                else ""
            )
            plural = "s" if len(difference.rows) > 1 else ""
            lines.append(
                f"  {difference.column}: {problem} ({len(difference.rows):,} row{plural}{cells}; row{plural} {rows}); "
                f"{explanation.format(difference.expected)}"
            )
        if self.is_trained_on_member_tables and any(
            difference.kind in ("another unit", "far out of range") for difference in self.differences
        ):
            lines.append(
                "  the ranges come from the first member's table; ignore this if other members had such values"
            )
        return lines + notices

    def counts(self) -> list[dict[str, Any]]:
        """Return the problems of `report` as JSON-compatible records."""
        return [
            {
                "column": difference.column,
                "kind": difference.kind,
                "rows": len(difference.rows),
                "examples": _examples(difference)[:EXAMPLES_MAX],
                "expected": difference.expected,
            }
            for difference in self.differences
        ]


def _examples(difference: Difference) -> list[str]:
    return [cell[:CHARS_MAX] for cell in dict.fromkeys(difference.cells)]


def _abbreviate(texts: Sequence[str]) -> str:
    return ", ".join(texts[:EXAMPLES_MAX]) + (" ..." if len(texts) > EXAMPLES_MAX else "")
