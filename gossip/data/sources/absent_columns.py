"""Decides whether a table that lacks some of a swarm's columns can take part, with those columns as missing values.

It cannot if it is another table altogether, or if it seems to have the column under another name: the model would then
silently lose values that are there. A column's title is its name in the header.
"""

import re
from collections.abc import Mapping, Sequence
from difflib import SequenceMatcher

import numpy as np

from gossip.data.sources.column import TableColumn, normalise_category
from gossip.data.sources.differences import unused_titles
from gossip.data.sources.features import source_title, source_titles
from gossip.data.sources.labels import normalise_title
from gossip.data.sources.new_rows import PLACEHOLDER_TITLE
from gossip.data.sources.scaling import Column
from gossip.data.sources.schema import Field
from gossip.data.sources.table import DATE_FEATURE_NAME, find_title, title_words
from gossip.errors import DataError
from gossip.util.name_lists import join_first_names

ABSENT_WARNING = (
    "columns of the swarm that this table lacks, treated as missing in all its rows; the model learns about them only "
    "from other members, and may be less accurate for your rows; gossip predict needs them as empty columns"
)
TITLE_SIMILARITY_MIN = 0.8
ABBREVIATION_CHARS_MIN = 3
# Another column has the same values if this share of them fits, and its numbers span this much of the swarm's range.
FITTING_SHARE_MIN = 0.8
RANGE_SHARE_MIN = 0.5


def absent_columns(
    columns: Sequence[Column],
    cells: Mapping[str, Sequence[str]],
    fields: Mapping[str, Field],
    name: str,
    *,
    by_titles_only: bool,
) -> list[str]:
    """Return the titles of the swarm's columns that a table lacks.

    Args:
        columns: The swarm's features and their ranges.
        cells: The table's cells by title, without the label.
        fields: How its columns are read.
        name: The table's name in errors.
        by_titles_only: Whether to ignore the cells, so that no private row decides whether the table is refused.

    Raises:
        DataError: If the table lacks most columns, or seems to have one under another name or at another position.
    """
    names = [feature for feature, _, _ in columns]
    sources = {feature: source_title(feature, names) for feature in names}
    lacking = (
        title for feature, title in sources.items() if not (find_title(title, cells) or find_title(feature, cells))
    )
    absent = list(dict.fromkeys(lacking))
    if not absent:
        return []
    titles = source_titles(columns)
    problem = f"{name}: lacks {join_first_names(absent, 5)} of the swarm's {len(titles)} columns"
    if 2 * len(absent) > len(titles):
        raise DataError(
            f"{problem}, so it seems to be another table; it has {join_first_names(list(cells), 20)}; expected at "
            f"least half of {join_first_names(titles, 20)}. Check the file and the ticket, or rename the columns"
        )
    if any(_is_positional(title, cells) for title in absent):
        raise DataError(
            f"{problem}, which are known only by their position; expected as many as the swarm has. "
            "Add an empty column in the place of each one that you lack"
        )
    unused = unused_titles(columns, cells)
    guesses = [(title, other, "a similar name") for title in absent for other in unused if _are_similar(title, other)]
    if not guesses and not by_titles_only:
        guesses = [
            (title, other, "similar values")
            for title in absent
            for other in unused
            if _has_same_values([c for c in columns if sources[c[0]] == title], title, cells[other], fields.get(other))
        ]
    for title, other, reason in guesses[:1]:
        raise DataError(
            f"{name}: lacks the swarm's column {title!r}, but has {other!r}, with {reason}. If it is misspelt or "
            f"renamed, rename it to {title!r}. If it is something else, add an empty column {title!r}"
        )
    return absent


def _is_positional(title: str, cells: Mapping[str, Sequence[str]]) -> bool:
    """Return whether a column has no name, or is an entry of a list that is shorter here, such as "embedding 700"."""
    entry = re.fullmatch(r"(.+) \d+", title)
    return bool(PLACEHOLDER_TITLE.fullmatch(title) or (entry and find_title(f"{entry[1]} 1", cells)))


def _are_similar(title: str, other: str) -> bool:
    """Return whether one title is a misspelling of the other, its beginning, or some of its words."""
    short, long = sorted(map(normalise_title, (title, other)), key=len)
    fewer_words, more_words = sorted(({*title_words(title)}, {*title_words(other)}), key=len)
    return (
        SequenceMatcher(None, short, long).ratio() >= TITLE_SIMILARITY_MIN
        or sorted(short) == sorted(long)
        or (len(short) >= ABBREVIATION_CHARS_MIN and long.startswith(short))
        or (bool(fewer_words) and fewer_words < more_words)
    )


def _has_same_values(features: Sequence[Column], title: str, cells: Sequence[str], field: Field | None) -> bool:
    """Return whether cells could be those of the swarm's column `title`, from which `features` are derived."""
    if field is None or field.role != "feature":
        return False
    column = TableColumn(cells)
    feature, low, high = features[0]
    if feature.startswith(f"{title} = "):
        known = {normalise_category(category.removeprefix(f"{title} = ")) for category, _, _ in features}
        fitting = sum(count for cell, count in column.counts.items() if normalise_category(cell) in known)
        return fitting > FITTING_SHARE_MIN * column.counts.total()
    if feature != title and DATE_FEATURE_NAME.fullmatch(feature):
        return field.type == "date"
    values = column.numbers(field) if field.type == "number" else np.empty(0)
    values = values[np.isfinite(values)]
    inside = values[(low <= values) & (values <= high)]
    return len(inside) > FITTING_SHARE_MIN * len(values) and bool(np.ptp(inside) >= RANGE_SHARE_MIN * (high - low))
