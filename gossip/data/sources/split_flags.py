"""Reads a column that marks the held-out rows with true and false, such as is_valid or is_train."""

import re
from collections import Counter
from collections.abc import Mapping

from gossip.data.sources.column import TableColumn
from gossip.data.sources.labels import normalise_title
from gossip.data.sources.numerals import MISSING
from gossip.data.sources.parts import HELD_OUT_BY_SPLIT

_TITLE = re.compile(
    r"(?P<prefix>is|in|for)?(?P<part>train|training|test|testing|val|valid|validation|eval|holdout|heldout)"
    r"(?P<suffix>set|split|data|sample|row|image|flag|mask)?"
)
_FLAGS = {
    **dict.fromkeys(("true", "t", "yes", "y", "1", "1.0"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0", "0.0"), False),
}


def held_out_by_cell(title: str) -> Mapping[str, bool | None]:
    """Map the lower-case cells that a split column with this title may have to whether their rows are held out."""
    if not (match := _TITLE.fullmatch(normalise_title(title))):
        return HELD_OUT_BY_SPLIT
    marks_training = match["part"].startswith("train")
    return HELD_OUT_BY_SPLIT | {cell: flag != marks_training for cell, flag in _FLAGS.items()}


def is_flag_column(title: str, column: TableColumn, has_named_label: bool) -> bool:
    """Return whether a column that is not the label marks the held-out rows.

    A title such as "valid" or "test" may also name a property of the rows. Such a column counts only if it holds out
    at most half of them, and a bare word only if another column is known to be the label.
    """
    if not (match := _TITLE.fullmatch(normalise_title(title))):
        return False
    meanings = held_out_by_cell(title)
    counts = Counter(meanings.get(cell) for cell in map(str.casefold, column.text) if cell not in MISSING)
    is_bare = not (match["prefix"] or match["suffix"])
    if counts[None] or not (counts[True] and counts[False]) or (is_bare and not has_named_label):
        return False
    return counts[True] <= counts[False] or not (is_bare or match["part"] == "valid")
