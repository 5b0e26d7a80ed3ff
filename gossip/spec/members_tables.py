"""A member's table in the columns of its swarm: which words the others may see, and what a joiner's rows lose."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.recipes import Recipe
from gossip.data.sources.dates import dates_of
from gossip.data.sources.differences import Difference, differences, unused
from gossip.data.sources.features import DATED, find_title, is_word, of_new_rows, source_of, with_decimal_mark
from gossip.data.sources.numbers import unsettled_dates
from gossip.data.sources.scaling import Column, constant_of, scaled
from gossip.data.sources.source import Oddities, Pixels, Source
from gossip.errors import DataError

KNOWN_FROM = 5  # rows that have a word, before others may see it
CATEGORY_FROM = 0.8  # of a column's rows have such words
# The share of a joiner's rows, and their least number, that are reported if far outside the range. Fewer are the
# outliers that any table has, and they are kept as they are.
FAR_SHARE, FAR_LEAST = 0.02, 3
# In a swarm that keeps 256 levels: numbers this many widths outside the range are reported if this share of rows is.
CUT_BEYOND, CUT_SHARE = 0.1, 0.05
UNLIKE = "columns unlike the swarm's; in another unit, or in other words?"
# Numbers that differ from a constant column's by this much at most are learnt as well as those of any other column.
LEARNT_FROM, LEARNT_TO = 0.2, 5.0


def without_rare_words(source: Source) -> Source:
    """A table without columns whose words would tell the other members something about single rows.

    Words are a part of the form. So only those stay that some rows share, and only of columns that hold few others:
    remarks and addresses are left out. Raises DataError where nothing is left.
    """
    assert source.cells is not None
    names = [name for name, _, _ in source.columns]
    table = of_new_rows(names, with_decimal_mark(source.columns, source.cells()), "the table")
    counts = dict(zip(names, np.count_nonzero(table == 1, axis=0).tolist(), strict=True))
    share_of = {source_of(name, names): 0.0 for name in names if is_word(name, names)}
    for name in names:
        if is_word(name, names) and counts[name] >= KNOWN_FROM:
            share_of[source_of(name, names)] += counts[name] / len(table)
    private = {title for title, share in share_of.items() if share < CATEGORY_FROM}
    kept = [
        place
        for place, name in enumerate(names)
        if source_of(name, names) not in private and (not is_word(name, names) or counts[name] >= KNOWN_FROM)
    ]
    if not kept:
        raise DataError("no column to learn from whose words others may see; expected numbers, or a few words")
    source.odd.add("columns whose words tell of single rows, left out, since members would see them", *sorted(private))
    columns = tuple(source.columns[place] for place in kept)
    source.odd.add(
        "columns with one number in all rows; if other members' numbers vary there, one of them should begin the swarm",
        *(name for name, low, high in columns if name == source_of(name, names) and constant_of(low, high) is not None),
    )
    return replace(source, columns=columns, reader=Pixels(scaled(table[:, kept], columns)))


def rows_in_form(source: Source, kept: Sequence[int], form: Recipe, name: str) -> Inputs:
    """These items of a table as the swarm's model reads them. What they lose is added to the source's oddities.

    name: the table's, for errors. Raises DataError where it lacks a column, or has words in place of all its numbers.
    """
    assert source.cells is not None and form.columns
    given = {title: [texts[number] for number in kept] for title, texts in source.cells().items()}
    cells, names = with_decimal_mark(form.columns, given), [feature for feature, _, _ in form.columns]
    table = of_new_rows(names, cells, name)
    odd = source.odd
    odd.forget_features()  # the form decides them, not this table
    for each in differences(form.columns, cells, table):
        if each.kind == "was constant":
            _report_constant(each, table[:, names.index(each.column)], odd)
        else:
            _report(each, len(table), odd)
    unordered = (dated[2] for dated in map(DATED.fullmatch, names) if dated and not dated[3])
    for title in filter(None, (find_title(each, cells) for each in dict.fromkeys(unordered))):
        if (read := dates_of(cells[title])) and not read.is_settled:  # and the form does not tell their order either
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
        odd.add(f"cells of {column} with a word that the swarm does not know, all treated alike", *found.cells)
        if count > rows / 2:
            odd.add(UNLIKE, f"{column}: the swarm's words are {found.expected}")
    elif found.kind == "missing":
        odd.add("missing cells, of which the swarm's first table had few or none", *[column] * count)
    elif found.kind != "far out of range":
        odd.add(f"cells of {column} that are {found.kind}, treated as missing", *found.cells)
    elif count >= max(FAR_LEAST, FAR_SHARE * rows):
        odd.add(f"cells of {column} far outside the swarm's usual range, {found.expected}", *found.cells)


def _report_constant(found: Difference, values: NDArray[np.float64], odd: Oddities) -> None:
    if not LEARNT_FROM <= np.nanmax(np.abs(values - float(found.expected))) <= LEARNT_TO:
        odd.add(
            "columns that were constant in the swarm's first table, so they have no scale and the model may learn "
            "little from them; begin the swarm with a table in which they vary",
            f"{found.column}: always {found.expected} there",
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
