"""Turns a table of numbers with a label into float32 features in the shape of images, so the same models train on it.

A table whose numbers are pixels already, as MNIST and CIFAR are often passed on, becomes the images that it was.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.recipes import Dtype
from gossip.data.sources.arrays import as_pixels
from gossip.data.sources.dates import Dates, dates_of
from gossip.data.sources.differences import Difference, differences
from gossip.data.sources.features import (
    DATED,
    Feature,
    find_title,
    of_dates,
    of_new_rows,
    of_numbers,
    of_words,
    source_of,
    with_decimal_mark,
)
from gossip.data.sources.from_table import PART_WORDS, UNLABELLED, label_column, labels_of, plain
from gossip.data.sources.numerals import MISSING, by_decimal_comma, numbers_of
from gossip.data.sources.parts import PARTS
from gossip.data.sources.quick_table import Cells
from gossip.data.sources.scaling import Column, fills_image, images_of, scaled
from gossip.data.sources.source import Item, Oddities, Pixels, Source
from gossip.data.sources.spreadsheets import HEADED_WITHIN
from gossip.data.sources.text_table import SNIFFED_ROWS, Rows, are_names
from gossip.errors import DataError

CLASSES_MOST = 65_536  # a label is one uint16
QUANTITY_FROM = 1000  # different numbers as labels, from which on they may be a quantity
CODES_MOST = 10  # different numbers in the first column of a table without names, which then may be its label
COUNTS = {"", "index", "indexlevel0", "unnamed0", "no", "nr", "row", "rownumber", "rownames"}  # headings of row numbers
NUMBERS = {"no", "nr", "num", "number", "nummer", "key"}  # the last word of others: customer_no
NO_IDS = {"acid", "fluid", "grid", "humid", "hybrid", "lipid", "liquid", "paid", "solid", "void"}  # end so, too

NO_NUMBER = re.compile(r"[][,()\s]+|np\.float\d\d")  # between the numbers of a list, as Python or NumPy prints it
UNNAMED = re.compile(r"(column |_|f)?\d+")  # what gossip, namedtuple, NumPy and pandas call a column without a name

Columns = Sequence[Cells]


def from_number_table(rows: Rows, name: str, odd: Oddities, wanted: str = "") -> Source:
    """A source whose images are the rows. wanted: the label's column; "" to find it. Raises DataError."""
    heads, body = _heads(rows)
    return from_columns(heads, [*zip(*body, strict=True)], name, odd, wanted)


def from_columns(heads: Sequence[str], cells: Columns, name: str, odd: Oddities, wanted: str = "") -> Source:
    """The same from a table's columns. heads: their names, "" where there are none."""
    heads, cells = _unpacked(heads, cells)
    label = _label(heads, cells, name, odd, wanted)
    labels = labels_of(as_text(cells[label]), name, odd)
    titles = _titles(heads)
    splits = [number for number, head in enumerate(heads) if number != label and _are_parts(head, cells[number])]
    inputs = [number for number in range(len(heads)) if number != label and number not in splits]
    held_out = [PARTS.get(cell.casefold()) for cell in as_text(cells[splits[0]])] if splits else [None] * len(labels)
    numbers, dates, words = _columns(heads, titles, cells, inputs, name, odd)
    has_some = np.zeros(len(labels), bool)  # the others are units below the names, a sum or a remark at the end
    for values in numbers.values():
        has_some |= np.isfinite(values)
    for read in dates.values():
        has_some |= np.isfinite(read.days) | np.isfinite(read.hours)
    for column in words.values():
        has_some |= [cell.casefold() not in MISSING for cell in column]
    below = [(cells[number], numbers[title]) for number, title in enumerate(titles) if title in numbers]
    headings = _headings(below)
    has_some[headings if len(below) > 1 else [row for row in headings if labels[row] == heads[label]]] = False
    odd.add(f"rows of {name} without numbers, left out", *(f"row {number + 1}" for number in np.flatnonzero(~has_some)))
    is_labelled = np.array([word.casefold() not in UNLABELLED for word in labels])
    bare = np.flatnonzero(~is_labelled & has_some)
    odd.add(f"rows of {name} without a label, left out", *(f"row {number + 1}" for number in bare))
    kept = np.flatnonzero(is_labelled & has_some)
    items = [Item(f"{name} row {number + 1}", labels[number], held_out[number]) for number in kept.tolist()]
    _refuse_what_is_no_class([item.label for item in items], titles[label], name)
    if not words and not dates and _are_pixels(numbers.values(), kept):
        table = np.stack([values[kept].astype(np.uint8) for values in numbers.values()], axis=1)
        return Source(items, Pixels(as_pixels(table, name)), odd)

    def features() -> Iterator[Feature]:
        for title in titles:
            if title in numbers:
                values = numbers.pop(title)
                values = values if len(kept) == len(labels) else values[kept]
                missing = [title] * int(np.isnan(values).sum())
                odd.add_of_features(f"missing cells of {name}, taken as the middle of their column's range", *missing)
                yield from of_numbers(title, values)
            elif title in dates:
                read = dates[title]
                some = of_dates(title, read._replace(days=read.days[kept], hours=read.hours[kept]))
                if not some:
                    odd.add_of_features(f"columns of {name} with the same date in all rows, left out", title)
                yield from some
            elif title in words:
                some = of_words(title, [words[title][number] for number in kept.tolist()])
                if not some:
                    odd.add_of_features(f"columns of {name} whose words tell nothing of other rows, left out", title)
                yield from some

    columns, images = images_of(features())
    if not columns:
        raise DataError(f"{name}: no column to learn from apart from the label")

    def own_cells() -> dict[str, list[str]]:
        return {titles[number]: [*map(as_text(cells[number]).__getitem__, kept.tolist())] for number in inputs}

    return Source(items, Pixels(images), odd, columns, titles[label], own_cells, "float32")


def new_rows(
    rows: Rows, columns: Sequence[Column], name: str, dtype: Dtype = "float32"
) -> tuple[Inputs, list[Difference]]:
    """Rows for a model of a table with these columns: (dtype[n, height, width, 1], how they differ from that table).

    The columns are found by name, or by place where the table has none. Raises DataError.
    """
    names = [feature for feature, _, _ in columns]
    sources = dict.fromkeys(source_of(feature, names) for feature in names)
    called = {*map(plain, (*sources, *names))}
    called |= {plain(source.rstrip(" 0123456789")) for source in sources} - {""}  # cells may be lists: _unpacked
    known = [{*map(plain, row)} & called for row in rows[:HEADED_WITHIN]]
    top = max(range(len(known)), key=lambda number: len(known[number]))
    is_headed = known[top] == called or not all(map(str.isdecimal, known[top]))  # some columns are called 0, 1, 2 ...
    heads, body = (rows[top], rows[top + 1 :]) if is_headed else ([], rows)
    heads = _titles(heads)
    if not heads and len(rows[0]) == len(sources):
        heads = [*sources]
    elif not heads and sources.keys() <= {*(unnamed := _titles([""] * len(rows[0])))}:  # with its label, as adult.test
        heads = unnamed
    return new_columns(heads, [*zip(*body, strict=True)], columns, name, dtype)


def in_place_of(heads: Sequence[str], titles: Sequence[str]) -> Sequence[str]:
    """The titles for columns with these heads: a model's `titles` where only the places can tell, else their own."""
    own = _titles(heads)
    if len(own) != len(titles) or all(find_title(title, own) for title in titles):
        return own
    pairs = [pair for pair in zip(own, titles, strict=True) if not find_title(pair[0], pair[1:])]
    is_open = all(
        (UNNAMED.fullmatch(head) or UNNAMED.fullmatch(title)) and not find_title(head, titles) for head, title in pairs
    )
    return titles if is_open else own


def new_columns(
    titles: Sequence[str], given: Columns, columns: Sequence[Column], name: str, dtype: Dtype
) -> tuple[Inputs, list[Difference]]:
    """As `new_rows`, from the titles and cells of the given columns."""
    if not given or not len(given[0]):
        raise DataError(f"{name}: a table without rows")
    unpacked, found = _unpacked(titles, given)
    cells = with_decimal_mark(columns, {title: as_text(each) for title, each in zip(unpacked, found, strict=True)})
    table = of_new_rows([feature for feature, _, _ in columns], cells, name)
    return scaled(table, columns, dtype), differences(columns, cells, table)


def _unpacked(heads: Sequence[str], columns: Columns) -> tuple[list[str], list[Cells]]:
    """With a column for each number where cells are lists of as many, [0.1, 0.2], such as an encoder's output."""
    titles: list[str] = []
    found: list[Cells] = []
    for head, cells in zip(heads, columns, strict=False):
        if isinstance(cells, np.ndarray) or not all(cell[:1] == "[" and cell[-1:] == "]" for cell in cells):
            titles.append(head)
            found.append(cells)
            continue
        lists = [NO_NUMBER.sub(" ", cell).split() for cell in cells]
        try:
            table = np.array(lists, np.float64)
        except ValueError:  # of different lengths, or of words
            table = np.empty((len(cells), 0))
        titles += [f"{head} {place + 1}" for place in range(table.shape[1])] or [head]
        found += [*table.T] or [cells]
    return titles, found


def _titles(heads: Sequence[str]) -> list[str]:
    """A name for each column that no other has: the second "a" is "a (2)", if it is the table's second column."""
    titles: dict[str, None] = {}
    for number, head in enumerate(heads, 1):
        # " = " is what stands between a column and one of its words: features.py.
        title = head.replace(" = ", "=") or f"column {number}"
        if DATED.fullmatch(title):  # as what is made of a column of dates
            title = title.replace("(", " (", 1)
        while title in titles:
            title = f"{title} ({number})"
        titles[title] = None
    return [*titles]


def _columns(
    heads: Sequence[str], titles: Sequence[str], columns: Columns, inputs: Sequence[int], name: str, odd: Oddities
) -> tuple[dict[str, NDArray[np.float64]], dict[str, Dates], dict[str, Sequence[str]]]:
    """The columns at `inputs` by title: those of numbers, NaN where one is missing, of dates, and of words."""
    numbers: dict[str, NDArray[np.float64]] = {}
    dates: dict[str, Dates] = {}
    words: dict[str, Sequence[str]] = {}
    texts = {titles[number]: cells for number in inputs if not isinstance(cells := columns[number], np.ndarray)}
    meant = by_decimal_comma(texts)
    for number in inputs:
        title, cells = titles[number], columns[number]
        values = meant[title] if title in meant else _numbers(cells)
        if values is None:
            text = as_text(cells)
            if read := dates_of(text):
                dates[title] = read
                _tell_of_dates(title, text, read, name, odd)
            else:
                words[title] = text
        elif _is_a_count(values, heads[number], any(heads)):
            odd.add_of_features(f"columns of {name} that only number the rows, left out", title)
        else:
            numbers[title] = values
            _tell_of_unread(cells, np.isnan(values), f"cells of {name} that are not numbers, treated as missing", odd)
    return numbers, dates, words


def _headings(columns: Sequence[tuple[Cells, NDArray[np.float64]]]) -> list[int]:
    """The rows that have words in all columns of numbers: a second heading, or one where two files were joined.

    columns: the cells, and the numbers that they are.
    """
    if not columns or any(isinstance(cells, np.ndarray) for cells, _ in columns):
        return []
    rows = np.flatnonzero(np.isnan(columns[0][1])).tolist()
    for cells, values in columns:
        rows = [row for row in rows if np.isnan(values[row]) and cells[row].casefold() not in MISSING]
    return rows


def _tell_of_unread(cells: Cells, is_missing: NDArray[np.bool_], what: str, odd: Oddities) -> None:
    if isinstance(cells, np.ndarray):
        return
    unread = [*map(cells.__getitem__, np.flatnonzero(is_missing).tolist())]
    if others := {cell for cell in {*unread} if cell.casefold() not in MISSING}:
        odd.add_of_features(what, *filter(others.__contains__, unread))


def unsettled_dates(name: str, found: Dates) -> str:
    """The kind of oddity of a column whose order of day and month is a guess. name: the table's."""
    read = f"read as {found.order} (if that is wrong, write them as 2026-12-24)"
    return f"columns of {name} whose dates may be day/month or month/day, {read}"


def _tell_of_dates(title: str, cells: Sequence[str], found: Dates, name: str, odd: Oddities) -> None:
    is_missing = np.isnan(found.days) & np.isnan(found.hours)
    _tell_of_unread(cells, is_missing, f"cells of {name} that are not dates, treated as missing", odd)
    if not found.is_settled:
        odd.add_of_features(unsettled_dates(name, found), title)
    if len(found.ways) > 1:
        odd.add(f"columns of {name} that mix dates written in several ways", f"{title}: {', '.join(found.ways)}")


def _numbers(cells: Cells) -> NDArray[np.float64] | None:
    return cells if isinstance(cells, np.ndarray) else numbers_of(cells)


def as_text(cells: Cells) -> Sequence[str]:
    """The cells as a CSV file would have them."""
    if not isinstance(cells, np.ndarray):
        return cells
    return ["" if np.isnan(number) else f"{number:.15g}" for number in cells.tolist()]


def _are_parts(head: str, cells: Cells) -> bool:
    """Whether a column such as "split" says which rows to train on and which to hold out."""
    return plain(head) in PART_WORDS and all(cell.casefold() in PARTS for cell in as_text(cells) if cell)


def _heads(rows: Rows) -> tuple[list[str], Rows]:
    """The columns' names, "" where there are none, and the rows below. A title above the names is left out."""
    width = len(rows[0])
    for number, row in enumerate(rows[:HEADED_WITHIN]):
        if sum(map(bool, row)) > max(1, width // 2):
            is_named = are_names(row, rows[number + 1 : number + SNIFFED_ROWS])
            return (row, rows[number + 1 :]) if is_named else ([""] * width, rows[number:])
    return [""] * width, rows


def _label(heads: Sequence[str], columns: Columns, name: str, odd: Oddities, wanted: str) -> int:
    """The column with the classes: called like one, the only one with words, or the first or last with few numbers."""
    if not columns:
        raise DataError(f"{name}: a table without rows")
    found = label_column(heads, wanted, name)
    if found is not None:
        return found
    count = len(columns[0])
    wordy = [
        number
        for number, each in enumerate(columns)
        if not isinstance(each, np.ndarray)
        and 2 <= len({*each}) <= count / 2
        and numbers_of(each) is None
        and dates_of(each) is None
    ]
    few = [
        number
        for number in (len(heads) - 1, 0)
        if (values := _numbers(columns[number])) is not None
        and (known := values[np.isfinite(values)]).size
        and (known == np.rint(known)).all()
        and 2 <= len(np.unique(known)) <= min(100, count / 2)
    ]
    if len(wordy) == 1 or (not wordy and len(few) == 1):
        (guess,) = wordy or few
        if heads[guess]:
            odd.add("taken for the label, though its name does not say so (--label chooses another)", heads[guess])
        return guess
    if not any(heads) and len(heads) - 1 in wordy and 0 not in wordy and len({*as_text(columns[0])}) > CODES_MOST:
        odd.add("taken for the label, since it is the last (--label chooses another)", f"column {len(heads)}")
        return len(heads) - 1
    names = ", ".join(head or f"column {number + 1}" for number, head in enumerate(heads[:20]))
    raise DataError(f"{name}: which column is the label? Say it with --label NAME; it has {names}")


def _refuse_what_is_no_class(labels: Sequence[str], title: str, name: str) -> None:
    different = {*labels}
    count = len(different)
    if count > CLASSES_MOST:
        raise DataError(f"{name}: {title} has {count:,} classes; gossip learns {CLASSES_MOST:,} at most")
    if count > len(labels) / 2 or (count > QUANTITY_FROM and _are_a_quantity(different)):
        raise DataError(
            f"{name}: {title} has {count:,} different values in {len(labels):,} rows; expected a class for each row, "
            "since gossip trains classifiers; another column goes with --label NAME"
        )


def _are_a_quantity(labels: Collection[str]) -> bool:
    """Whether so many labels are prices or the like, and not the numbers of classes, which leave few out."""
    values = numbers_of([*labels])
    if values is None:
        return False
    known = values[np.isfinite(values)]
    return bool((known != np.rint(known)).any() or np.ptp(known) > 2 * len(known))


def _is_a_count(values: NDArray[np.float64], head: str, is_named: bool) -> bool:
    """Numbers of rows, patients, orders: they tell in what order the rows were collected, and nothing of a new one.

    is_named: whether the table's columns have names. Else only 1, 2, 3 ... is taken for such numbers.
    """
    word = plain(head)
    last = re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", head))[-1:]
    is_called_so = word in COUNTS or not NUMBERS.isdisjoint(map(str.casefold, last))
    is_called_so |= word.endswith("id") and word not in NO_IDS
    known = values[np.isfinite(values)]
    if not is_called_so or len(known) <= 2:
        return False
    if not is_named:
        return bool((np.diff(known) == 1).all())
    return bool((known == np.rint(known)).all()) and 2 * len(np.unique(known)) > len(known)


def _are_pixels(columns: Collection[NDArray[np.float64]], kept: NDArray[np.intp]) -> bool:
    """Whether all numbers are whole ones up to 255, as those of square images."""
    if not fills_image(len(columns)):
        return False
    highest = 0.0
    for column in columns:
        values = column[kept]
        if not (values == np.rint(values)).all() or values.min() < 0 or values.max() > 255:
            return False
        highest = max(highest, values.max())
    return highest > 16
