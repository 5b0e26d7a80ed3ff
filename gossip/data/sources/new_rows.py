"""Encodes new table rows with the features that an existing model was trained on.

A column's title is its name in the header. A `Column` is one model feature, as (name, low, high), where low and high
bound its usual values. A `Field` holds the settings for parsing one table column.
"""

import re
from collections.abc import Mapping, Sequence
from math import log10

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.recipes import Dtype
from gossip.data.sources.column import Cells, TableColumn, as_text
from gossip.data.sources.differences import Difference, differences
from gossip.data.sources.features import compute_named_features, source_titles
from gossip.data.sources.field_inference import NUMBER, infer_fields
from gossip.data.sources.labels import normalise_title
from gossip.data.sources.numerals import INDIAN_GROUPING_MIN, has_ambiguous_points
from gossip.data.sources.scaling import Column, scale_rows
from gossip.data.sources.schema import Field
from gossip.data.sources.spreadsheets import HEADER_SEARCH_ROWS
from gossip.data.sources.table import find_title, split_named_compounds, unique_titles
from gossip.data.sources.text_table import Rows
from gossip.errors import DataError
from gossip.util.column_format import ColumnFormat, DecimalMark

PLACEHOLDER_TITLE = re.compile(r"(column |_|f)?\d+")  # what gossip, namedtuple, NumPy and pandas call unnamed columns


def new_rows(
    rows: Rows, columns: Sequence[Column], name: str, dtype: Dtype = "float32", formats: Sequence[ColumnFormat] = ()
) -> tuple[Inputs, list[Difference]]:
    """Encode rows of text for a model.

    Args:
        rows: The table. Columns are found by name if it has a header, and otherwise by position.
        columns: The model's features and their ranges.
        name: The table's name in errors.
        dtype: The type of the model's inputs.
        formats: The model's units and codes for missing values.

    Returns:
        The inputs as dtype[n, height, width, 1], and how the rows differ from the training data.

    Raises:
        DataError: If there is no row, or a column is absent or wholly unreadable.
    """
    titles = source_titles(columns)
    expected = {normalise_title(title) for title in titles} | {normalise_title(feature) for feature, _, _ in columns}
    # The features "bp 1" and "bp 2" come from one column "bp", with cells such as 120/80.
    expected |= {normalise_title(title.rstrip(" 0123456789")) for title in titles} - {""}
    matches = [set(map(normalise_title, row)) & expected for row in rows[:HEADER_SEARCH_ROWS]]
    header_index = max(range(len(matches)), key=lambda index: len(matches[index]))
    # A purely numeric row is a header only if it matches every title: some tables name their columns 0, 1, 2 ...
    has_header = matches[header_index] == expected or not all(map(str.isdecimal, matches[header_index]))
    placeholder_titles = unique_titles([""] * len(rows[0]))
    if has_header:
        headers = unique_titles(rows[header_index])
        rows = rows[header_index + 1 :]
    elif len(rows[0]) == len(titles):
        headers = titles
    else:  # the rows may include the label column, as UCI's adult.test does
        headers = placeholder_titles if set(titles) <= set(placeholder_titles) else []
    return encode_new_columns(headers, list(zip(*rows, strict=True)), columns, name, dtype, formats)


def encode_new_columns(
    titles: Sequence[str],
    table: Sequence[Cells],
    columns: Sequence[Column],
    name: str,
    dtype: Dtype,
    formats: Sequence[ColumnFormat] = (),
) -> tuple[Inputs, list[Difference]]:
    """Encode a table that is given as titles and columns. The other arguments are those of `new_rows`."""
    if not table or not len(table[0]):
        raise DataError(f"{name}: a table without rows")
    by_title = split_named_compounds(dict(zip(titles, table, strict=False)), source_titles(columns))
    cells = blank_missing_codes({title: as_text(column) for title, column in by_title.items()}, columns, formats)
    fields = number_fields(columns, cells, formats)
    features = compute_named_features([feature for feature, _, _ in columns], cells, name, fields)
    return scale_rows(features, columns, dtype), differences(columns, cells, features, fields)


def resolve_titles(headers: Sequence[str], titles: Sequence[str]) -> Sequence[str]:
    """Return the model's `titles` if the columns can only be matched by position, and otherwise the table's titles."""
    table_titles = unique_titles(headers)
    if len(table_titles) != len(titles) or all(find_title(title, table_titles) for title in titles):
        return table_titles
    is_positional = all(
        (PLACEHOLDER_TITLE.fullmatch(header) or PLACEHOLDER_TITLE.fullmatch(title)) and not find_title(header, titles)
        for header, title in zip(table_titles, titles, strict=True)
        if not find_title(header, [title])
    )
    return titles if is_positional else table_titles


def blank_missing_codes(
    cells: Mapping[str, Sequence[str]], columns: Sequence[Column], formats: Sequence[ColumnFormat]
) -> dict[str, Sequence[str]]:
    """Empty the cells of dates and categories that hold one of a model's codes for missing values."""
    numeric = {feature for feature, _, _ in columns}
    result = dict(cells)
    for model_format in formats:
        if model_format.column not in numeric and (title := find_title(model_format.column, cells)):
            result[title] = TableColumn(cells[title]).words(Field(missing=model_format.missing))
    return result


def number_fields(
    columns: Sequence[Column], cells: Mapping[str, Sequence[str]], formats: Sequence[ColumnFormat]
) -> dict[str, Field]:
    """Guess how to parse the columns that a model takes as numbers.

    All rows affect the result, so this must not be used with differential privacy. If 4.300 could mean 4.3 or 4300, the
    value nearer to the model's range is chosen.

    Args:
        columns: The model's features and their ranges.
        cells: The new rows' cells, by column title.
        formats: The model's units and missing-value codes.

    Returns:
        The settings for each numeric column, by title.
    """
    table = {title: TableColumn(texts) for title, texts in cells.items()}
    has_commas = any("," in "".join(texts) for texts in cells.values())
    inferred = infer_fields(table) if has_commas else {}
    by_column = {column_format.column: column_format for column_format in formats}
    titles = set(source_titles(columns))
    fields = {}
    for feature, low, high in columns:
        if feature not in titles or not (title := find_title(feature, cells)):
            continue
        column = table[title]
        model_format = by_column.get(feature, ColumnFormat(feature))
        field = replace(NUMBER, unit=model_format.unit, marks=model_format.marks, missing=model_format.missing)
        # Read Indian digit groups (1,20,000) only if the model's range reaches such numbers. Any other model may have
        # been trained with these cells as missing values, so they must stay missing, and are reported.
        if has_commas and max(abs(low), abs(high)) > INDIAN_GROUPING_MIN:
            field = replace(field, grouping="indian")
        expects_comma = "," in (model_format.decimal, inferred.get(title, NUMBER).decimal)
        if has_commas or expects_comma or has_ambiguous_points(column.text):
            field = replace(
                field, decimal=column.decimal_mark or _fitting_mark(column, field, low, high, expects_comma)
            )
        fields[title] = field
    return fields


def _fitting_mark(column: TableColumn, field: Field, low: float, high: float, expects_comma: bool) -> DecimalMark:
    """Choose the decimal mark of a column whose cells allow both, by the model's range from `low` to `high`.

    `expects_comma` means that the model or the table's other columns have decimal commas.
    """
    values_with_point = column.numbers(field)
    values_with_comma = column.numbers(replace(field, decimal=","))
    differs = values_with_point != values_with_comma
    point_misfit = _orders_of_magnitude_outside(values_with_point[differs], low, high)
    comma_misfit = _orders_of_magnitude_outside(values_with_comma[differs], low, high)
    if expects_comma:
        return "," if comma_misfit <= point_misfit else "."
    # 3.400 is 3400 only if 3.4 is far below the range. A range that begins at 0 allows both.
    return "," if low > 0 and point_misfit > 1 + comma_misfit else "."


def _orders_of_magnitude_outside(values: NDArray[np.float64], low: float, high: float) -> float:
    """Return by how many powers of ten the median magnitude lies outside a range."""
    magnitudes = np.abs(values[np.isfinite(values) & (values != 0)])
    if not len(magnitudes):
        return 0.0
    median = float(np.median(magnitudes))
    largest = max(abs(low), abs(high))
    smallest = low if low > 0 else largest / 100
    return max(0.0, log10(median / largest), log10(smallest / median))
