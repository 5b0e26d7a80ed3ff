"""Encodes a member's table with the swarm's columns, and reports the values that the encoding loses.

Each member has its own table. The first member's table defines the columns and ranges that all members use. They are
listed in the swarm's recipe, together with the categories of categorical columns. User messages call a category a
"word". All members see the recipe, so this module also removes the categories that could identify a row.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

import msgspec
import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.recipes import COLUMN_CHARS_MAX, Recipe
from gossip.data.sources.absent_columns import ABSENT_WARNING, absent_columns
from gossip.data.sources.column import TableColumn, as_text
from gossip.data.sources.dates import parse_dates
from gossip.data.sources.differences import Difference, differences, unused_titles
from gossip.data.sources.features import (
    compute_named_features,
    constant_column_features,
    is_category_feature,
    source_title,
)
from gossip.data.sources.losses import ambiguous_dates_heading, report_categories, report_numbers
from gossip.data.sources.mixed_units import with_fitting_unit
from gossip.data.sources.new_rows import blank_missing_codes, number_fields
from gossip.data.sources.numerals import parse_numbers
from gossip.data.sources.scaling import Column, constant_from_range, scale_rows
from gossip.data.sources.schema import Field, ReadOptions
from gossip.data.sources.source import DataDiagnostics, Pixels, Source
from gossip.data.sources.table import DATE_FEATURE_NAME, find_title
from gossip.data.sources.units import conversion_factor
from gossip.errors import DataError
from gossip.util.column_format import ColumnFormat

PUBLIC_NAME_ROWS_MIN = 5  # a category is shown to other members only if this many rows or groups have it
CATEGORY_COVERAGE_MIN = 0.8  # a column is kept only if such frequent categories cover this share of its rows
# Values far outside the swarm's range are reported if they occur in at least this fraction and this number of rows.
# Below these thresholds they are considered ordinary outliers, and are kept unchanged.
OUTLIER_SHARE_MIN = 0.02
OUTLIER_ROWS_MIN = 3
# Swarms that store features as uint8 clip them. This is reported if enough values are clearly outside the range.
# A value is clearly outside if its distance from the range exceeds this fraction of the range's width.
CLIP_MARGIN = 0.1
CLIPPED_SHARE_MIN = 0.05  # the fraction of rows that must be clearly outside
MISMATCH_WARNING = "columns whose values differ from the swarm's, perhaps in their unit or category names"
COLUMNS_BYTES_MAX = 40_000  # limits the features added for constant columns, so the recipe fits into the experiment
# If a column was constant in the first member's table, at least one of its scaled features must span this range (max -
# min) for the model to learn from it. A range of 0.16 is enough, and 0.04 is not.
LEARNABLE_SPREAD_MIN = 0.1


def without_rare_categories(source: Source) -> Source:
    """Return the table without the categories and columns that could reveal single rows to other members.

    A category is kept only if several rows share it, and a column only if such categories fill most of it. This drops
    free-text comments and addresses. Constant columns get features for the values that other members may have. Ranges
    are rounded. The rows of a group, such as a patient, count as one, whether the group was named or detected.

    Raises:
        DataError: If no column is left.
    """
    assert source.cells is not None
    cells = source.cells()
    features = {title: texts for title, texts in cells.items() if source.fields[title].role == "feature"}
    candidates = [*map(_round_range, source.columns), *_constant_column_features(source.columns, features)]
    names = [name for name, _, _ in candidates]
    table = compute_named_features(names, cells, "the table", source.fields, row_by_row=True)
    counts = dict(zip(names, np.count_nonzero(table == 1, axis=0).tolist(), strict=True))
    categories = [name for name in names if is_category_feature(name, names)]
    rare_categories = {name for name in categories if counts[name] < PUBLIC_NAME_ROWS_MIN}
    if any(item.group for item in source.items):
        groups = np.unique([item.group or item.name for item in source.items], return_inverse=True)[1]
        rare_categories |= {
            name for name in categories if len(set(groups[table[:, names.index(name)] == 1])) < PUBLIC_NAME_ROWS_MIN
        }
    coverage_by_title = defaultdict[str, float](float)
    for name in categories:
        coverage_by_title[source_title(name, names)] += 0 if name in rare_categories else counts[name] / len(table)
    identifying_titles = {title for title, share in coverage_by_title.items() if share < CATEGORY_COVERAGE_MIN}
    kept_indices = [
        index
        for index, name in enumerate(names)
        if name not in rare_categories and source_title(name, names) not in identifying_titles
    ]
    if not kept_indices:
        raise DataError(
            "no column to learn from: every column could identify rows; expected numbers, or a few categories"
        )
    source.diagnostics.add(
        "columns whose values could identify rows, left out, since members would see them", *sorted(identifying_titles)
    )
    columns = tuple(candidates[index] for index in kept_indices)
    source.diagnostics.clear_left_out_warnings({source_title(names[index], names) for index in kept_indices})
    report_rare_categories(source, columns)
    return replace(source, columns=columns, reader=Pixels(scale_rows(table[:, kept_indices], columns)))


def report_rare_categories(source: Source, columns: Sequence[Column]) -> None:
    """Add a warning to the source about the categories that `columns` do not encode."""
    assert source.cells is not None
    names = [name for name, _, _ in columns]
    for title, texts in source.cells().items():
        report_categories(title, TableColumn(texts).words(source.fields[title]), names, source.diagnostics)


def _round_range(column: Column) -> Column:
    """Round a range outwards, in steps of up to a fifth of its width, so that its ends reveal no row's value."""
    name, low, high = column
    if constant_from_range(low, high) is not None or not 1e-300 < high - low < 1e300:
        return column
    digits = math.floor(math.log10((high - low) / 5))
    step = 10.0**digits * max(
        (multiple for multiple in (2, 5) if multiple * 10.0**digits <= (high - low) / 5), default=1
    )
    return name, round(math.floor(low / step) * step, -digits), round(math.ceil(high / step) * step, -digits)


def _constant_column_features(columns: Sequence[Column], cells: Mapping[str, Sequence[str]]) -> list[Column]:
    """Return extra features for the constant columns, or none if they would make the recipe too large."""
    constants = {name: constant_from_range(low, high) for name, low, high in columns if name in cells}
    titles = [title for title, constant in constants.items() if constant is not None] + unused_titles(columns, cells)
    features = [
        feature for title in titles for feature in constant_column_features(title, cells[title], constants.get(title))
    ]
    features = [feature for feature in features if len(feature[0]) <= COLUMN_CHARS_MAX]
    return features if len(msgspec.json.encode([*columns, *features])) <= COLUMNS_BYTES_MAX else []


def has_unknown_scale(columns: Sequence[Column]) -> bool:
    """Return whether a numeric column is constant, so that other members' features may lie far outside 0 to 1."""
    names = [name for name, _, _ in columns]
    return any(
        constant_from_range(low, high) is not None and not is_category_feature(name, names)
        for name, low, high in columns
    )


def unsupported_by_swarm(source: Source, recipe: Recipe) -> list[str]:
    """List the columns and categories that the swarm lacks, but would use if it had been founded with this table."""
    try:
        local_features = [
            name for name, _, _ in without_rare_categories(replace(source, diagnostics=DataDiagnostics())).columns
        ]
    except DataError:
        return []
    swarm_features = [name for name, _, _ in recipe.columns or ()]
    titles = {source_title(name, swarm_features) for name in swarm_features}
    new_titles = [
        title
        for title in dict.fromkeys(source_title(name, local_features) for name in local_features)
        if not find_title(title, titles)
    ]
    categories = [
        name
        for name in local_features
        if is_category_feature(name, local_features) and source_title(name, local_features) not in new_titles
    ]
    return [f"column {title}" for title in new_titles] + [
        name for name in categories if not find_title(name, swarm_features)
    ]


def select_cells(source: Source, rows: Sequence[int]) -> dict[str, Sequence[str]]:
    """Return the cells in the given rows of a table, keyed by column title."""
    assert source.cells is not None
    return {title: [texts[row] for row in rows] for title, texts in source.cells().items()}


def _merge_fields(
    source: Source, cells: Mapping[str, Sequence[str]], recipe: Recipe, *, row_by_row: bool
) -> dict[str, Field]:
    """Combine a table's own fields with the swarm's units and missing-value codes.

    Unless `row_by_row`, the swarm's ranges and date orders resolve ambiguous cells.
    """
    assert recipe.columns
    if row_by_row:
        fields = dict(source.fields)
    else:
        fields = number_fields(recipe.columns, cells, ())
        fields |= {title: field for title, field in source.fields.items() if field.role == "group"}
    formats = {column_format.column: column_format for column_format in recipe.formats or ()}
    for feature, low, high in recipe.columns:
        title = find_title(feature, cells)
        if title is None or title not in fields:
            continue
        local_field = source.fields.get(title, Field())
        swarm_format = formats.get(feature, ColumnFormat(feature))
        # A number that was guessed to mean "missing" is treated as a real value if it lies within the swarm's range.
        codes = [code for code in local_field.missing if row_by_row or not low <= parse_numbers([code])[0] <= high]
        fields[title] = msgspec.structs.replace(
            fields[title],
            unit=local_field.unit or swarm_format.unit,
            marks=local_field.marks or swarm_format.marks,
            missing=(*codes, *swarm_format.missing),
        )
        if local_field.unit and not (swarm_format.unit or row_by_row or codes):
            fields[title] = with_fitting_unit(TableColumn(cells[title]), fields[title], low, high)
    return fields


def _convert_units(cells: dict[str, Sequence[str]], fields: dict[str, Field], recipe: Recipe, name: str) -> None:
    """Rewrite the columns that have another unit than the swarm's. Raises DataError if one cannot be converted."""
    for swarm_format in recipe.formats or ():
        title = find_title(swarm_format.column, fields)
        if title is None or not swarm_format.unit or fields[title].unit in ("", swarm_format.unit):
            continue
        factor = conversion_factor(fields[title].unit, swarm_format.unit)
        if factor is None:
            raise DataError(
                f"{name}: {title} is in {fields[title].unit}; expected {swarm_format.unit}, so convert it first"
            )
        with np.errstate(over="ignore"):
            cells[title] = as_text(factor * TableColumn(cells[title]).numbers(fields[title]))
        fields[title] = Field(role=fields[title].role, type="number")


def encode_rows_for_swarm(
    source: Source,
    rows: Sequence[int],
    recipe: Recipe,
    name: str,
    options: ReadOptions,
    *,
    may_lack_columns: bool = False,
) -> Inputs:
    """Encode a table for the swarm's model, and add warnings about lost values to the source.

    Args:
        source: The table.
        rows: The items to encode.
        recipe: The swarm's recipe, with its columns.
        name: The table's name in errors.
        options: How the table is read. With a schema or differential privacy, each row is encoded independently.
        may_lack_columns: Whether a few absent columns are treated as missing values.

    Raises:
        DataError: If the table lacks a column, or a numeric column holds only text or has an incompatible unit.
    """
    assert recipe.columns
    row_by_row = options.is_private or options.schema is not None
    cells = blank_missing_codes(select_cells(source, rows), recipe.columns, recipe.formats or ())
    names = [feature for feature, _, _ in recipe.columns]
    fields = _merge_fields(source, cells, recipe, row_by_row=row_by_row)
    _convert_units(cells, fields, recipe, name)
    absent = (
        absent_columns(recipe.columns, cells, source.fields, name, by_titles_only=row_by_row)
        if may_lack_columns
        else []
    )
    empty_columns = dict.fromkeys(absent, [""] * len(rows))
    table = compute_named_features(names, cells | empty_columns, name, fields, row_by_row=options.schema is not None)
    warnings = source.diagnostics
    warnings.add(ABSENT_WARNING, *absent)
    warnings.clear_feature_warnings()  # the swarm's recipe defines the features, not this table
    for difference in differences(recipe.columns, cells, table, fields):
        if difference.kind != "was constant":
            _report_difference(difference, len(table), warnings)
    for title, field in fields.items():
        if field.type == "number" and field.role == "feature" and (field.missing or field.marks):
            report_numbers(title, TableColumn(cells[title]), field, warnings)
    _report_constant_columns(recipe.columns, table, warnings)
    if not options.schema:
        # Report the date columns whose day/month order follows neither from the recipe nor from the cells. In a date
        # feature's name, group 2 is the column's title, and group 3 is its day/month order, if known.
        unordered_columns = (match[2] for match in map(DATE_FEATURE_NAME.fullmatch, names) if match and not match[3])
        for title in filter(None, (find_title(column, cells) for column in dict.fromkeys(unordered_columns))):
            dates = parse_dates(cells[title])
            if dates and not dates.is_order_certain:
                warnings.add(ambiguous_dates_heading(name, dates), title)
    if recipe.dtype == "uint8":
        _report_clipped_values(recipe.columns, table, warnings)
    warnings.add("columns that the swarm does not use, left out", *unused_titles(recipe.columns, cells))
    return scale_rows(table, recipe.columns, recipe.dtype)


def _report_difference(difference: Difference, row_count: int, warnings: DataDiagnostics) -> None:
    column = difference.column
    count = len(difference.rows)
    if difference.kind == "another unit":
        warnings.add(MISMATCH_WARNING, f"{column}: the swarm's are {difference.expected}")
    elif difference.kind == "other date order":
        warnings.add(
            f"columns whose dates cannot be {difference.expected} like the swarm's, read in the other order", column
        )
    elif difference.kind == "unknown word":
        warnings.add_row_warning(
            f"cells of {column} with a word that the swarm does not know, all treated alike",
            difference.cells,
            row_count,
        )
        if count > row_count / 2:
            warnings.add(MISMATCH_WARNING, f"{column}: the swarm's words are {difference.expected}")
    elif difference.kind == "missing":
        warnings.add_row_warning(
            f"missing cells of {column}, of which the swarm's first table had few or none", ["empty"] * count, row_count
        )
    elif difference.kind != "far out of range":
        warnings.add_row_warning(
            f"cells of {column} that are {difference.kind}, treated as missing", difference.cells, row_count
        )
    elif count >= max(OUTLIER_ROWS_MIN, OUTLIER_SHARE_MIN * row_count):
        warnings.add(f"cells of {column} far outside the swarm's usual range, {difference.expected}", *difference.cells)


def _report_constant_columns(columns: Sequence[Column], table: NDArray[np.float64], warnings: DataDiagnostics) -> None:
    """Warn of columns that were constant in the first member's table, and whose features barely vary in this table.

    This happens if the values lie close together but far from that constant.
    """
    names = [name for name, _, _ in columns]
    for (name, low, high), values in zip(columns, table.T, strict=True):
        constant = constant_from_range(low, high)
        if constant is None or is_category_feature(name, names):
            continue
        feature_indices = [index for index, feature in enumerate(names) if source_title(feature, names) == name]
        rows = table[np.isfinite(values)][:, feature_indices]
        if not feature_indices or len(np.unique(rows[:, 0])) < 2:
            continue
        if np.ptp(scale_rows(rows, [columns[index] for index in feature_indices]), axis=0).max() < LEARNABLE_SPREAD_MIN:
            warnings.add(
                "columns that were constant in the swarm's first table, so they have no scale and the model may learn "
                "little from them; begin the swarm with a table in which they vary",
                f"{name}: always {constant:.12g} there",
            )


def _report_clipped_values(columns: Sequence[Column], table: NDArray[np.float64], warnings: DataDiagnostics) -> None:
    """Warn of clipped values. A swarm founded by an earlier version clips numbers to its first member's range."""
    names = [name for name, _, _ in columns]
    for (name, low, high), values in zip(columns, table.T, strict=True):
        margin = CLIP_MARGIN * (high - low)
        clipped_values = values[(values < low - margin) | (values > high + margin)]
        if not is_category_feature(name, names) and len(clipped_values) >= max(
            OUTLIER_ROWS_MIN, CLIPPED_SHARE_MIN * len(values)
        ):
            warnings.add(
                f"cells of {name} that are clipped to {low:.4g} to {high:.4g} (in a new swarm they would not be)",
                *(f"{value:.6g}" for value in clipped_values.tolist()),
            )
