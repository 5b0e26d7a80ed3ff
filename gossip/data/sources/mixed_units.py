"""Examines columns whose cells name different units, or only sometimes name one.

`numerals.py` converts each cell by itself. This module finds the cases in which that is not enough.
"""

from collections import Counter
from itertools import compress

import numpy as np
from msgspec.structs import replace

from gossip.data.sources.column import TableColumn
from gossip.data.sources.numerals import PARSED_SHARE_MIN, is_number, split_quantity
from gossip.data.sources.schema import Field

SAMPLED_CELLS = 500
UNITS_MAX = 4  # more different endings suggest codes, such as 12A and 7F
# Numbers without a unit are in another one if their quartiles lie this many times beyond those of the other cells.
OTHER_UNIT_FACTOR_MIN = 2.0


def units_of(column: TableColumn) -> list[str]:
    """Return the units of a column, most frequent first, or [] unless nearly all its cells are numbers."""
    cells = list(column.counts)
    terms = [split_quantity(cell, marks=False)[-1] for cell in cells[:: 1 + len(cells) // SAMPLED_CELLS]]
    counts = Counter(unit for number, unit in terms if is_number(number))
    if counts.total() < PARSED_SHARE_MIN * len(terms) or len(counts) > UNITS_MAX:
        return []
    return [unit for unit, _ in counts.most_common() if unit]


def bare_cells_in_other_unit(column: TableColumn, field: Field) -> list[str]:
    """Return the cells without a unit if they are far from those with one, as 81.9 is from 81900 g."""
    bare_cells = set(filter(is_number, column.counts))
    is_bare = np.fromiter(map(bare_cells.__contains__, column.text), bool, len(column.text))
    magnitudes = np.abs(column.numbers(field))
    sides = [magnitudes[side & (magnitudes > 0)] for side in (is_bare, ~is_bare)]
    if not all(map(len, sides)):
        return []
    smaller, larger = sorted(sides, key=lambda side: float(np.median(side)))
    if np.percentile(larger, 25) < OTHER_UNIT_FACTOR_MIN * np.percentile(smaller, 75):
        return []
    return list(compress(column.text, is_bare & (magnitudes > 0)))


def with_fitting_unit(column: TableColumn, field: Field, low: float, high: float) -> Field:
    """Choose the column's unit in which most values lie from `low` to `high`, a range whose unit is unknown."""

    def count_in_range(candidate: Field) -> int:
        values = column.numbers(candidate)
        return int(np.count_nonzero((low <= values) & (values <= high)))

    return max([field, *(replace(field, unit=unit) for unit in units_of(column))], key=count_in_range)
