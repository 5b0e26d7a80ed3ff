"""A model's predictions, with warnings for table rows that differ from the training data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.differences import Difference, Kind

SHOWN = 3  # cells and rows, as examples
CHARS_MAX = 40  # of a cell
# For each kind of problem in a cell: its short description, and a template for the explanation.
WORDS: dict[Kind, tuple[str, str]] = {
    "unknown word": ("unknown word", "the model knows {}"),
    "not a number": ("not a number", "treated as missing"),
    "not a date": ("not a date", "treated as missing"),
    "missing": ("missing", "the model has seen few rows without it, or none"),
    "another unit": ("in another unit?", "the model's usual range is {}"),
    "far out of range": ("far out of range", "the model's usual range is {}"),
    "was constant": ("far from its constant", "it was always {} in the table that set the model's scales"),
}
# Templates for problems that concern a whole column instead of particular rows.
NOTICE_WORDS: dict[Kind, str] = {
    "was constant": "it was always {} in the table that set the model's scales, so the model may make little use of "
    "it; if it matters, train again, beginning with a table in which it varies",
    "other date order": "these dates cannot be {} like the training data's, so all are read in the other order",
}


class Prediction(tuple[list[str], NDArray[np.float32]]):
    """The pair (predicted class of each sample, probabilities as float32[n, classes]).

    `differences` lists how a table's rows differ from the training data. `is_of_members` is true if members trained
    the model on their own tables; only the first member's value ranges are known then.
    """

    differences: Sequence[Difference] = ()
    is_of_members = False

    @property
    def problems(self) -> list[list[str]]:
        """For each sample, what makes its answer unreliable, such as "ward: unknown word"; mostly []."""
        found: list[list[str]] = [[] for _ in self[0]]
        for each in self.differences:
            for row in each.rows:
                found[row].append(f"{each.column}: {WORDS[each.kind][0]}")
        return found

    def report(self) -> list[str]:
        """Lines that count the problems, by column and kind; [] where there are none."""
        notices = [
            f"{each.column}: {NOTICE_WORDS[each.kind].format(each.expected)}"
            for each in self.differences
            if not each.rows
        ]
        marked = [each for each in self.differences if each.rows]
        if not marked:
            return notices
        count = len({row for each in self.differences for row in each.rows})
        lines = [f"{count:,} of {len(self[0]):,} rows are unlike the training data, so their answers may be wrong:"]
        for each in marked:
            what, so = WORDS[each.kind]
            rows = _some([str(row + 1) for row in each.rows[: SHOWN + 1]])
            cells = f": {_some([repr(cell) for cell in _examples(each)])}" if each.kind != "missing" else ""
            s = "s" if len(each.rows) > 1 else ""
            lines.append(
                f"  {each.column}: {what} ({len(each.rows):,} row{s}{cells}; row{s} {rows}); {so.format(each.expected)}"
            )
        if self.is_of_members and any(each.kind in ("another unit", "far out of range") for each in self.differences):
            lines.append("  the ranges are the first member's; the answers hold if other members had such numbers")
        return lines + notices

    def counts(self) -> list[dict[str, Any]]:
        """Return the problems of `report` as JSON-compatible records."""
        return [
            {
                "column": each.column,
                "kind": each.kind,
                "rows": len(each.rows),
                "examples": _examples(each)[:SHOWN],
                "expected": each.expected,
            }
            for each in self.differences
        ]


def _examples(difference: Difference) -> list[str]:
    return [cell[:CHARS_MAX] for cell in dict.fromkeys(difference.cells)]


def _some(texts: Sequence[str]) -> str:
    return ", ".join(texts[:SHOWN]) + (" ..." if len(texts) > SHOWN else "")
