"""Guesses the type and notation of columns from their cells: decimal mark, unit, date order and missing values.

The result for one column is a `Field`. A "code" is a number such as -999 that stands for a missing value. "Marks" are
annotations around a number, as in <5, ~5 and 5*.
"""

import re
from collections import Counter
from collections.abc import Mapping

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossip.data.sources.column import TableColumn
from gossip.data.sources.numerals import (
    ABNORMAL_FLAGS,
    INDIAN_GROUPING,
    PARSED_SHARE_MIN,
    has_thousands_points,
    number_in_other_unit,
    parse_numbers,
    split_quantity,
)
from gossip.data.sources.schema import Field
from gossip.data.sources.units import conversion_factor

# The number of rows needed to infer a unit, mark or code. The inferred values are sent to peers, so
# they should not reveal a single row.
EVIDENCE_ROWS = 5
CATEGORY_VALUES_MAX = 12  # columns with at most this many distinct cells, such as "36 months", can stay categorical
# At most this many distinct texts, such as "not measured", are treated as missing values in a numeric column.
MISSING_WORDS_MAX = 5
SAMPLED_CELLS = 500
CONVENTIONAL_CODE = re.compile(r"-[1789]|-?(9+[6-9]|88+|77+|9+\.9+)|-32768|32767|65535")
LONG_CODE_DIGITS = re.compile(r"99|88|77")  # a quick filter for cells that may hold a code such as -999 or 888
# The maximum number of codes below a column's real values, and likewise above them.
CODES_MAX = 4
# How far an arbitrary number must lie from the real values to count as a code, in multiples of their range. For a
# CONVENTIONAL_CODE, a gap of 1 is enough.
UNCONVENTIONAL_CODE_GAP = 3.0
NUMBER = Field(type="number")
CATEGORY = Field(type="category")


def infer_fields(columns: Mapping[str, TableColumn]) -> dict[str, Field]:
    """Guess each column's field. An ambiguous number such as 4.300 is read with the other columns' decimal mark."""
    fields = {title: infer_field(column) for title, column in columns.items()}
    if not any(field.decimal == "," for field in fields.values()):
        return fields
    numeric = [title for title, field in fields.items() if field.type == "number"]
    if all(columns[title].decimal_mark != "." and not fields[title].grouping for title in numeric):
        fields |= {title: replace(fields[title], decimal=",") for title in numeric}
    return fields


def infer_field(column: TableColumn) -> Field:
    """Guess one column's type and notation. `with_missing_codes` adds numbers that stand for missing values."""
    if isinstance(column.cells, np.ndarray):
        return NUMBER
    if column.plain_floats is not None and not has_thousands_points(column.cells):
        return NUMBER if np.isfinite(column.plain_floats).any() else CATEGORY
    if not any(re.search(r"\d", cell) for cell in column.counts):
        return CATEGORY
    filled_count = column.counts.total()
    if len(column.counts) > 4 * SAMPLED_CELLS and len(column.counts) > filled_count / 2:
        # Test a sample first, because parsing every identifier or free text in each notation would be slow.
        cells = list(column.counts)
        sampled_type = infer_field(TableColumn(cells[:: len(cells) // SAMPLED_CELLS])).type
        if sampled_type == "category":
            return CATEGORY
    field = replace(NUMBER, decimal=column.decimal_mark or ".")
    if field.decimal == "." and _has_indian_grouping(column):
        field = replace(field, grouping="indian")
    is_numeric = _count_readable(column, field) >= PARSED_SHARE_MIN * filled_count
    if not is_numeric and column.date_column.has_dates(PARSED_SHARE_MIN):
        return Field(type="date", order=column.date_column.guess_order())
    if not is_numeric and len(column.counts) <= CATEGORY_VALUES_MAX:
        return CATEGORY
    field = _with_unit_and_marks(column, field)
    if is_numeric:
        return field
    unreadable = _unreadable_counts(column, field)
    words = [
        cell
        for cell, count in unreadable.most_common(MISSING_WORDS_MAX)
        if count >= EVIDENCE_ROWS and len(cell) <= 64 and not re.search(r"\d", cell)
    ]
    distinct_numbers = len(column.counts) - len(unreadable)
    non_missing_count = filled_count - sum(unreadable[word] for word in words)
    if distinct_numbers <= CATEGORY_VALUES_MAX or _count_readable(column, field) < 2 / 3 * non_missing_count:
        return CATEGORY
    return replace(field, missing=tuple(sorted(words)))


def _has_indian_grouping(column: TableColumn) -> bool:
    """Return whether enough rows hold a number such as 1,20,000."""
    counts = (count for cell, count in column.counts.items() if cell.count(",") > 1 and INDIAN_GROUPING.search(cell))
    return sum(counts) >= EVIDENCE_ROWS


def _count_readable(column: TableColumn, field: Field) -> int:
    return int(np.isfinite(column.numbers(field)).sum())


def _unreadable_counts(column: TableColumn, field: Field) -> Counter[str]:
    cells = map(column.text.__getitem__, np.flatnonzero(np.isnan(column.numbers(field))).tolist())
    return Counter(filter(column.counts.__contains__, cells))


def _with_unit_and_marks(column: TableColumn, field: Field) -> Field:
    """Set the most frequent unit and enable `marks`, each only if it makes enough additional cells readable."""
    units = Counter[str]()
    for cell, count in _unreadable_counts(column, field).items():
        units[split_quantity(cell, marks=True)[-1][1]] += count
    if units.total() < EVIDENCE_ROWS:
        return field
    del units[""]
    unit = min(units, key=lambda unit: (-units[unit], unit), default="")
    # In a column such as 950, 1.2k, 3M, the "k" must not become the unit, or 950 would be read as 950k. Setting `marks`
    # handles these suffixes instead.
    is_multiplier = unit != "m" and conversion_factor(unit, "") and (len(units) > 1 or _count_readable(column, field))
    # H alone may mean hours, and L litres. Together they flag high and low results, which `marks` handles too.
    is_flag = unit in ABNORMAL_FLAGS and len(ABNORMAL_FLAGS & units.keys()) > 1
    if units[unit] >= EVIDENCE_ROWS and not (is_multiplier or is_flag):
        field = replace(field, unit=unit)
    with_marks = replace(field, marks=True)
    readable_count_min = _count_readable(column, field) + EVIDENCE_ROWS
    return (
        with_marks
        if readable_count_min <= column.counts.total() and _count_readable(column, with_marks) >= readable_count_min
        else field
    )


def with_missing_codes(column: TableColumn, field: Field) -> Field:
    """Add codes such as -999 to a numeric field. A code is a repeated value far outside the remaining values."""
    if field.type != "number":
        return field
    if field.unit:
        field = replace(field, missing=(*field.missing, *_missing_codes_in_other_units(column, field)))
    codes = _missing_codes(column.numbers(field))
    return replace(field, missing=(*field.missing, *(f"{code:.15g}" for code in codes)))


def _missing_codes_in_other_units(column: TableColumn, field: Field) -> list[str]:
    """Find codes such as "-999 g" in a column of kilograms. Converted to -0.999, they no longer look like codes.

    The unit stays part of the code, because 999 g may be a real weight in a column whose code is 999.
    """
    row_counts = Counter[str]()
    for cell in filter(LONG_CODE_DIGITS.search, column.counts):
        number, unit = number_in_other_unit(cell, field.decimal, field.unit)
        if unit and CONVENTIONAL_CODE.fullmatch(f"{number:.15g}"):
            row_counts[f"{number:.15g} {unit}"] += column.counts[cell]
    repeats_min = _code_repeats_min(len(column.cells))
    candidates = [code for code, count in row_counts.most_common(CODES_MAX) if count >= repeats_min]
    if not candidates:
        return []
    values = column.numbers(replace(field, missing=tuple(candidates)))
    real_values = values[np.isfinite(values) & ~np.isin(values, _missing_codes(values))]
    if not len(real_values):
        return []
    # A candidate counts as a real value unless it lies clearly outside the range of the remaining values.
    low = real_values.min() - abs(real_values.min()) / 2
    high = real_values.max() + abs(real_values.max()) / 2
    return sorted(code for code in candidates if not low <= parse_numbers([code], unit=field.unit)[0] <= high)


def _code_repeats_min(row_count: int) -> int:
    """Return how often a value must occur to be a code.

    Columns are scaled by their 1st and 99th percentiles, so an outlier in fewer than 1 % of the rows does no harm.
    """
    return min(EVIDENCE_ROWS, max(2, row_count // 100))


def _missing_codes(values: NDArray[np.float64]) -> list[float]:
    """Return the largest set of lowest and highest values that look like missing-value codes."""
    repeats_min = _code_repeats_min(len(values))
    sample = values[:: 1 + len(values) // 20_000]  # a code that this subsample misses is too rare to matter
    numbers, counts = np.unique(sample[np.isfinite(sample)], return_counts=True)
    if len(numbers) < 3:
        return []
    count_of = dict(zip(numbers[counts > 1].tolist(), counts[counts > 1].tolist(), strict=True))

    def are_codes(candidates: list[float], nearest: float, real_values: NDArray[np.float64]) -> bool:
        """Return whether all candidates look like codes. `nearest` is the real value that is closest to them."""
        if not candidates:
            return True
        if max(count_of.get(number, 1) for number in candidates) < repeats_min:
            return False
        gap = min(abs(number - nearest) for number in candidates) / (float(real_values[-1]) - float(real_values[0]))
        if all(CONVENTIONAL_CODE.fullmatch(f"{number:.15g}") for number in candidates):
            # The factor 1.5 keeps 99 from becoming a code in a column of years such as 92, 95, 99.
            is_far_from_real_values = gap > 1 and min(map(abs, candidates)) > 1.5 * abs(nearest)
            # In a column without negative values, a negative candidate needs less distance to count as a code.
            is_far_enough_if_negative = (
                gap > 1 or max(candidates) <= -99 or (gap > 0.1 and len(real_values) > CATEGORY_VALUES_MAX)
            )
            return is_far_from_real_values or (max(candidates) < 0 <= nearest and is_far_enough_if_negative)
        # Any other code, such as 0 or -200, must be a whole number that occurs in more than 1 % of the rows.
        is_frequent_integer = candidates[0].is_integer() and count_of.get(candidates[0], 1) > len(sample) / 100
        return (
            is_frequent_integer
            and len(candidates) == 1
            and len(real_values) > CATEGORY_VALUES_MAX
            and gap > UNCONVENTIONAL_CODE_GAP
        )

    codes: list[float] = []
    for low_count in range(CODES_MAX + 1):
        for high_count in range(min(CODES_MAX + 1, len(numbers) - low_count - 1)):
            below, real_values, above = np.split(numbers, [low_count, len(numbers) - high_count])
            extends_codes = low_count + high_count > len(codes) and are_codes(
                below.tolist(), float(real_values[0]), real_values
            )
            if extends_codes and are_codes(above.tolist(), float(real_values[-1]), real_values):
                codes = below.tolist() + above.tolist()
    return codes
