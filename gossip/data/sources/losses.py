"""Reports the information that is lost when table columns are encoded as features, and how many rows it affects.

"Loss" here never means a training loss. Each function adds warnings about the column named `title` to `diagnostics`.
Messages call a category value a "word", and an annotation such as the < in <5 a "mark".
"""

from collections import Counter
from collections.abc import Collection, Sequence
from datetime import date
from itertools import compress

import numpy as np
from msgspec.structs import replace

from gossip.data.sources.column import TableColumn, are_missing_codes, as_text, normalise_category, select_rows
from gossip.data.sources.dates import Dates, cells_with_doubtful_century, parse_dates
from gossip.data.sources.features import Feature
from gossip.data.sources.mixed_units import bare_cells_in_other_unit
from gossip.data.sources.numerals import MISSING, SYMBOLS, number_in_other_unit, parse_numbers, unreadable_cells
from gossip.data.sources.scaling import percentiles
from gossip.data.sources.schema import Field
from gossip.data.sources.source import DataDiagnostics

IQR_SHARE_MIN = 0.01  # warn if the interquartile range is below this share of the 1-99 % range
SAMPLED_ROWS = 2_000


def report_numbers(title: str, column: TableColumn, field: Field, diagnostics: DataDiagnostics) -> None:
    """Report empty cells, missing-value codes, unreadable cells, and ignored annotations and currency symbols."""
    rows = len(column.cells)
    nan_cells = as_text(select_rows(column.cells, np.flatnonzero(np.isnan(column.numbers(field)))))
    empty = ["empty" for cell in nan_cells if cell.casefold() in MISSING]
    diagnostics.add_encoding_warning(f"missing cells of {title}, taken as the middle of its range", empty, rows)
    filled = [cell for cell in nan_cells if cell.casefold() not in MISSING]
    is_code = are_missing_codes(filled, field)
    codes = [cell for cell, flag in zip(filled, is_code, strict=True) if flag]
    unreadable = [cell for cell, flag in zip(filled, is_code, strict=True) if not flag]
    diagnostics.add_encoding_warning(f"cells of {title} taken as codes for a missing value", codes, rows)
    in_unit = f" in {field.unit}" if field.unit else ""
    diagnostics.add_encoding_warning(
        f"cells of {title} that are not numbers{in_unit}, treated as missing", unreadable, rows
    )
    if field.unit:
        heading = f"cells of {title} without a unit, read as {field.unit} but far from the others (add their unit)"
        diagnostics.add_encoding_warning(heading, bare_cells_in_other_unit(column, field), rows)
    if field.unit and field.missing:
        _report_codes_in_other_units(title, column, field, diagnostics)
    if field.marks:
        is_marked = np.isfinite(column.numbers(field)) & np.isnan(column.numbers(replace(field, marks=False)))
        marked = unreadable_cells(column.text, is_marked)
        diagnostics.add_encoding_warning(f"cells of {title} with a mark or suffix, read as plain numbers", marked, rows)
    if column.plain_floats is None:
        text = "".join(column.counts)
        symbols = sorted((symbol for symbol in SYMBOLS if symbol in text), key=text.count)
        # The last symbol is the most frequent.
        other_symbol_cells = [cell for symbol in symbols[:-1] for cell in column.text if symbol in cell]
        if symbols == ["%"]:  # 0.45 among percentages may mean 45 %
            other_symbol_cells = [cell for cell in column.text if "%" not in cell and cell.startswith(("0.", "0,"))]
        diagnostics.add_encoding_warning(
            f"cells of {title} with another currency or symbol than the rest, not converted", other_symbol_cells, rows
        )


def _report_codes_in_other_units(title: str, column: TableColumn, field: Field, diagnostics: DataDiagnostics) -> None:
    """Report cells such as "-999 g" that are read as values, although -999 without that unit means "missing"."""
    codes = set(parse_numbers([code.replace(field.decimal, ".") for code in field.missing]).tolist())
    suspects = {cell for cell in column.counts if number_in_other_unit(cell, field.decimal, field.unit)[0] in codes}
    if not suspects:
        return
    is_value = np.isfinite(column.numbers(field))
    cells = [cell for cell in compress(column.text, is_value) if cell in suspects]
    heading = (
        f"cells of {title} that look like a missing-value code in another unit, read as values "
        "(if they are codes, list them with their unit in a schema)"
    )
    diagnostics.add_row_warning(heading, cells, len(column.cells))


def report_outliers(title: str, features: Sequence[Feature], diagnostics: DataDiagnostics) -> None:
    """Report outliers that stretch a column's range so much that its other values become indistinguishable."""
    for name, values in features:
        if name == f"{title} is missing":
            continue
        sample = values[:: 1 + len(values) // SAMPLED_ROWS]
        if not np.isfinite(sample).any():
            return
        low, q1, q3, high = percentiles(np.sort(sample[np.isfinite(sample)]), (1, 25, 75, 99))
        if not 0 < q3 - q1 < IQR_SHARE_MIN * (high - low):
            return
        is_outlier = np.abs(values - q1) > 20 * (q3 - q1)
    heading = f"cells of {title} so extreme that all other values look alike; list any missing-value codes in a schema"
    # `features[0][1]` holds the column's original numbers.
    diagnostics.add_encoding_warning(heading, as_text(features[0][1][is_outlier]), len(is_outlier))


def report_dates(title: str, cells: Sequence[str], dates: Dates, table: str, diagnostics: DataDiagnostics) -> None:
    """Report unreadable dates, two-digit years that may be in the wrong century, and a mixture of notations."""
    unreadable = unreadable_cells(cells, np.isnan(dates.days) & np.isnan(dates.hours))
    advice = (
        " (a schema must give the order of day and month)"
        if parse_dates(unreadable, min_share=0) and not dates.order
        else ""
    )
    diagnostics.add_encoding_warning(
        f"cells of {title} that are not dates, treated as missing{advice}", unreadable, len(cells)
    )
    diagnostics.add_row_warning(
        f"cells of {title} whose two-digit year is read as 20xx, in the future "
        "(if 19xx is meant, write the years with four digits)",
        cells_with_doubtful_century(cells, dates, date.today()),
        len(cells),
    )
    if len(dates.notations) > 1:
        diagnostics.add(
            f"columns of {table} that mix dates written in several ways", f"{title}: {', '.join(dates.notations)}"
        )


def ambiguous_dates_heading(table: str, dates: Dates) -> str:
    """Return the warning's heading for date columns in which the order of day and month was guessed."""
    explanation = f"read as {dates.order} (if that is wrong, write them as 2026-12-24)"
    return f"columns of {table} whose dates may be day/month or month/day, {explanation}"


def report_categories(
    title: str, cells: Sequence[str], feature_names: Collection[str], diagnostics: DataDiagnostics
) -> None:
    """Report categories that are too rare for a one-hot feature, and different spellings that share a feature."""
    prefix = f"{title} = "
    encoded = {
        normalise_category(name.removeprefix(prefix)) or "nothing" for name in feature_names if name.startswith(prefix)
    }
    if not encoded:
        return
    counts = Counter(cells)
    category_by_cell = {cell: normalise_category(cell) or "nothing" for cell in counts}
    rare = {cell for cell, category in category_by_cell.items() if category not in encoded}
    # A single rare category loses no information, because it is the only one whose features are all 0.
    if len({category_by_cell[cell] for cell in rare}) > 1:
        heading = f"cells of {title} with a word too rare for a feature, all treated alike"
        diagnostics.add_encoding_warning(heading, [cell or "empty" for cell in cells if cell in rare], len(cells))
    spellings = Counter(category_by_cell.values())
    merged = {
        cell
        for cell, category in category_by_cell.items()
        if spellings[category] > 1 and (len(set(category)) == 1 or cell.casefold() in ("none", "-", "--"))
    }
    if merged:  # a and A, or None and an empty cell, may mean different things
        heading = f"cells of {title} that are not told apart from another case or from empty cells"
        diagnostics.add_encoding_warning(heading, [cell for cell in cells if cell in merged], len(cells))
