"""A member's table in the columns of its swarm: which words the others may see, and what a joiner's rows lose."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

import msgspec
import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.recipes import COLUMN_CHARS_MAX, Recipe
from gossip.data.sources.column import TableColumn, as_text
from gossip.data.sources.dates import dates_of
from gossip.data.sources.differences import Difference, differences, unused
from gossip.data.sources.features import (
    is_word,
    of_constant,
    of_new_rows,
    source_of,
)
from gossip.data.sources.losses import report_numbers, report_words, unsettled_dates
from gossip.data.sources.new_rows import number_fields, without_word_codes
from gossip.data.sources.numerals import parse_numbers
from gossip.data.sources.scaling import Column, constant_of, scaled
from gossip.data.sources.schema import Field, ReadOptions
from gossip.data.sources.source import Oddities, Pixels, Source
from gossip.data.sources.table import DATED, find_title
from gossip.data.sources.units import conversion_factor
from gossip.errors import DataError
from gossip.util.column_format import ColumnFormat

KNOWN_FROM = 5  # rows that have a word, before others may see it
CATEGORY_FROM = 0.8  # of a column's rows have such words
# The share of a joiner's rows, and their least number, that are reported if far outside the range. Fewer are the
# outliers that any table has, and they are kept as they are.
FAR_SHARE, FAR_LEAST = 0.02, 3
# In a swarm that keeps 256 levels: numbers this many widths outside the range are reported if this share of rows is.
CUT_BEYOND, CUT_SHARE = 0.1, 0.05
UNLIKE = "columns unlike the swarm's; in another unit, or in other words?"
COLUMNS_BYTES_MAX = 40_000  # with the features of constant columns: the form must fit into the experiment
# Of a column that was constant: the spread that one of its features needs. 0.16 was learnt, 0.04 was not.
LEARNT_FROM = 0.1


def without_rare_words(source: Source) -> Source:
    """A table without columns whose words would tell the other members something about single rows.

    Words are a part of the form. So only those stay that some rows share, and only of columns that hold few others:
    remarks and addresses are left out. Constant columns get features for the values that other members may have.
    Ranges are rounded. Raises DataError where nothing is left.
    """
    assert source.cells is not None
    cells = source.cells()
    features = {title: texts for title, texts in cells.items() if source.fields[title].role == "feature"}
    every = [*map(_rounded, source.columns), *_of_constants(source.columns, features)]
    names = [name for name, _, _ in every]
    table = of_new_rows(names, cells, "the table", source.fields, row_by_row=True)
    counts = dict(zip(names, np.count_nonzero(table == 1, axis=0).tolist(), strict=True))
    words = [name for name in names if is_word(name, names)]
    rare, share_of = {name for name in words if counts[name] < KNOWN_FROM}, defaultdict[str, float](float)
    for name in words:
        share_of[source_of(name, names)] += 0 if name in rare else counts[name] / len(table)
    private = {title for title, share in share_of.items() if share < CATEGORY_FROM}
    kept = [place for place, name in enumerate(names) if name not in rare and source_of(name, names) not in private]
    if not kept:
        raise DataError("no column to learn from whose words others may see; expected numbers, or a few words")
    source.odd.add("columns whose words tell of single rows, left out, since members would see them", *sorted(private))
    columns = tuple(every[place] for place in kept)
    source.odd.forget_left_out({source_of(names[place], names) for place in kept})
    report_rare_words(source, columns)
    return replace(source, columns=columns, reader=Pixels(scaled(table[:, kept], columns)))


def report_rare_words(source: Source, columns: Sequence[Column]) -> None:
    """Add the words of a table that these features do not encode to its oddities."""
    assert source.cells is not None
    names = [name for name, _, _ in columns]
    for title, texts in source.cells().items():
        report_words(title, TableColumn(texts).words(source.fields[title]), names, source.odd)


def _rounded(column: Column) -> Column:
    """Widened to a round step of up to a fifth of the range, so that its ends are no single rows' numbers."""
    name, low, high = column
    if constant_of(low, high) is not None or not 1e-300 < high - low < 1e300:
        return column
    digits = math.floor(math.log10((high - low) / 5))
    step = 10.0**digits * max((each for each in (2, 5) if each * 10.0**digits <= (high - low) / 5), default=1)
    return name, round(math.floor(low / step) * step, -digits), round(math.ceil(high / step) * step, -digits)


def _of_constants(columns: Sequence[Column], cells: Mapping[str, Sequence[str]]) -> list[Column]:
    numbers = {name: constant_of(low, high) for name, low, high in columns if name in cells}
    titles = [title for title, number in numbers.items() if number is not None] + unused(columns, cells)
    found = [each for title in titles for each in of_constant(title, cells[title], numbers.get(title))]
    found = [each for each in found if len(each[0]) <= COLUMN_CHARS_MAX]
    return found if len(msgspec.json.encode([*columns, *found])) <= COLUMNS_BYTES_MAX else []


def has_open_scale(columns: Sequence[Column]) -> bool:
    """Whether a column of numbers is constant, so that other members' features may lie far outside 0 to 1."""
    names = [name for name, _, _ in columns]
    return any(constant_of(low, high) is not None and not is_word(name, names) for name, low, high in columns)


def beyond_form(source: Source, form: Recipe) -> list[str]:
    """The columns and words that a swarm would learn from if it began with this table, and that this form lacks."""
    try:
        mine = [name for name, _, _ in without_rare_words(replace(source, odd=Oddities())).columns]
    except DataError:
        return []
    theirs = [name for name, _, _ in form.columns or ()]
    titles = {source_of(name, theirs) for name in theirs}
    new = [title for title in dict.fromkeys(source_of(name, mine) for name in mine) if not find_title(title, titles)]
    words = [name for name in mine if is_word(name, mine) and source_of(name, mine) not in new]
    return [f"column {title}" for title in new] + [name for name in words if not find_title(name, theirs)]


def cells_of(source: Source, rows: Sequence[int]) -> dict[str, Sequence[str]]:
    """Return the cells of these items of a table, by title."""
    assert source.cells is not None
    return {title: [texts[row] for row in rows] for title, texts in source.cells().items()}


def _fields_for(
    source: Source, cells: Mapping[str, Sequence[str]], form: Recipe, *, row_by_row: bool
) -> dict[str, Field]:
    """Combine a table's own fields with the swarm's units and codes.

    Unless `row_by_row`, the swarm's ranges and date orders settle what the table's cells leave open.
    """
    assert form.columns
    if row_by_row:
        fields = dict(source.fields)
    else:
        fields = number_fields(form.columns, cells, ())
        fields |= {title: field for title, field in source.fields.items() if field.role == "group"}
    formats = {column_format.column: column_format for column_format in form.formats or ()}
    for feature, low, high in form.columns:
        if (title := find_title(feature, cells)) not in fields or title is None:
            continue
        own = source.fields.get(title, Field())
        swarm = formats.get(feature, ColumnFormat(feature))
        # A guessed code within the swarm's range is a value that is merely unusual here.
        codes = [code for code in own.missing if row_by_row or not low <= parse_numbers([code])[0] <= high]
        fields[title] = msgspec.structs.replace(
            fields[title], unit=own.unit or swarm.unit, marks=own.marks or swarm.marks, missing=(*codes, *swarm.missing)
        )
    return fields


def _convert_units(cells: dict[str, Sequence[str]], fields: dict[str, Field], form: Recipe, name: str) -> None:
    """Rewrite the columns that have another unit than the swarm's. Raises DataError if one cannot be converted."""
    for swarm in form.formats or ():
        title = find_title(swarm.column, fields)
        if title is None or not swarm.unit or fields[title].unit in ("", swarm.unit):
            continue
        factor = conversion_factor(fields[title].unit, swarm.unit)
        if factor is None:
            raise DataError(f"{name}: {title} is in {fields[title].unit}; expected {swarm.unit}, so convert it first")
        with np.errstate(over="ignore"):
            cells[title] = as_text(factor * TableColumn(cells[title]).numbers(fields[title]))
        fields[title] = Field(role=fields[title].role, type="number")


def rows_in_form(source: Source, rows: Sequence[int], form: Recipe, name: str, options: ReadOptions) -> Inputs:
    """Encode a table for the swarm's model, and add what it loses to the source's oddities.

    Args:
        source: The table.
        rows: The items to encode.
        form: The swarm's recipe, with its columns.
        name: The table's name in errors.
        options: With a schema or privacy, no row affects how another one is encoded.

    Raises:
        DataError: If the table lacks a column, or has words or an unrelated unit in place of all its numbers.
    """
    assert form.columns
    row_by_row = options.is_private or options.schema is not None
    cells = without_word_codes(cells_of(source, rows), form.columns, form.formats or ())
    names = [feature for feature, _, _ in form.columns]
    fields = _fields_for(source, cells, form, row_by_row=row_by_row)
    _convert_units(cells, fields, form, name)
    table = of_new_rows(names, cells, name, fields, row_by_row=options.schema is not None)
    odd = source.odd
    odd.forget_features()  # the form decides them, not this table
    for each in differences(form.columns, cells, table, fields):
        if each.kind != "was constant":
            _report(each, len(table), odd)
    for title, field in fields.items():
        if field.type == "number" and field.role == "feature" and (field.missing or field.marks):
            report_numbers(title, TableColumn(cells[title]), field, odd)
    _report_constant(form.columns, table, odd)
    unordered = (dated[2] for dated in map(DATED.fullmatch, names) if dated and not dated[3])
    for title in filter(None, (find_title(each, cells) for each in dict.fromkeys(unordered))):
        if (
            not options.schema and (read := dates_of(cells[title])) and not read.is_settled
        ):  # and the form does not tell their order either
            odd.add(unsettled_dates(name, read), title)
    if form.dtype == "uint8":
        _report_cut(form.columns, table, odd)
    odd.add("columns that the swarm does not use, left out", *unused(form.columns, cells))
    return scaled(table, form.columns, form.dtype)


def _report(found: Difference, rows: int, odd: Oddities) -> None:
    column, count = found.column, len(found.rows)
    if found.kind == "another unit":
        odd.add(UNLIKE, f"{column}: the swarm's are {found.expected}")
    elif found.kind == "other date order":
        odd.add(f"columns whose dates cannot be {found.expected} like the swarm's, read in the other order", column)
    elif found.kind == "unknown word":
        odd.add_share(
            f"cells of {column} with a word that the swarm does not know, all treated alike", found.cells, rows
        )
        if count > rows / 2:
            odd.add(UNLIKE, f"{column}: the swarm's words are {found.expected}")
    elif found.kind == "missing":
        odd.add_share(
            f"missing cells of {column}, of which the swarm's first table had few or none", ["empty"] * count, rows
        )
    elif found.kind != "far out of range":
        odd.add_share(f"cells of {column} that are {found.kind}, treated as missing", found.cells, rows)
    elif count >= max(FAR_LEAST, FAR_SHARE * rows):
        odd.add(f"cells of {column} far outside the swarm's usual range, {found.expected}", *found.cells)


def _report_constant(columns: Sequence[Column], table: NDArray[np.float64], odd: Oddities) -> None:
    """Numbers that lie close together, far from the first table's constant, are alike at all of its scales."""
    names = [name for name, _, _ in columns]
    for (name, low, high), values in zip(columns, table.T, strict=True):
        if (constant := constant_of(low, high)) is None or is_word(name, names):
            continue
        own = [place for place, each in enumerate(names) if source_of(each, names) == name]
        rows = table[np.isfinite(values)][:, own]
        if not own or len(np.unique(rows[:, 0])) < 2:
            continue
        if np.ptp(scaled(rows, [columns[place] for place in own]), axis=0).max() < LEARNT_FROM:
            odd.add(
                "columns that were constant in the swarm's first table, so they have no scale and the model may learn "
                "little from them; begin the swarm with a table in which they vary",
                f"{name}: always {constant:.12g} there",
            )


def _report_cut(columns: Sequence[Column], table: NDArray[np.float64], odd: Oddities) -> None:
    """A swarm that an earlier version began clips every number to its first member's range."""
    names = [name for name, _, _ in columns]
    for (name, low, high), values in zip(columns, table.T, strict=True):
        margin = CUT_BEYOND * (high - low)
        cut = values[(values < low - margin) | (values > high + margin)]
        if not is_word(name, names) and len(cut) >= max(FAR_LEAST, CUT_SHARE * len(values)):
            odd.add(
                f"cells of {name} that are clipped to {low:.4g} to {high:.4g} (in a new swarm they would not be)",
                *(f"{value:.6g}" for value in cut.tolist()),
            )
