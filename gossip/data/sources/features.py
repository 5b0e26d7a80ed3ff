"""What a model learns from a table's columns: numbers that are named after the column they are made of.

    price                the number itself
    log(price)           also its logarithm, if the largest prices are far above most of the others
    asinh(balance / 10)  the same for a column with numbers below or at 0: like a logarithm on both sides of it
    sex = male           1 or 0, one for each word of a column of words
    age is missing       1 or 0, if ages are missing often
    days(sold - 1970-01-01), month(sold), weekday(sold), hour(sold)
                         of a column of dates, those that vary; Monday is 1, and half past two is 14.5
    month(sold as day/month)
                         the same, where 11/12/2026 is in December

So the names tell how to make the same numbers of a new row.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from math import asinh, floor, log10

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.dates import EPOCH, ORDERS, Dates, Order, dates_of
from gossip.data.sources.numerals import MISSING, by_decimal_comma, numbers_of
from gossip.data.sources.scaling import AROUND_CONSTANT, Column, constant_of, percentiles
from gossip.errors import DataError

WORDS_MOST = 30  # of a column: the most frequent ones
WORD_SHARE = 0.005  # of the rows must have a word
MISSING_SHARE = 0.05  # of a column, from which on it counts that a number is missing
TAIL = 0.05  # a tail is long where half of the numbers lie on such a part of the range of all but the outermost
# Of the features asinh(x / unit) of a constant column: the unit, in multiples of a constant other than 0, and half the
# width of the range.
SCALES = ((0.01, 3.0), (0.1, 0.5), (1.0, 0.03), (100.0, 1.5))
SCALES_OF_ZERO = ((1e-3, 4.0), (10.0, 1.5), (1e4, 1.5))

DATED = re.compile(
    rf"(days|month|weekday|hour)\((.+?)(?: as ({'|'.join(ORDERS)}))?(?: - {EPOCH})?\)( is missing)?", re.DOTALL
)

Feature = tuple[str, NDArray[np.float64]]  # name, and a number for each row; NaN where it is missing


def of_numbers(title: str, values: NDArray[np.float64]) -> list[Feature]:
    """The features of a column of numbers, float64[n], NaN where one is missing."""
    features = [(title, values)]
    known = values[np.isfinite(values)]
    if formula := _formula(title, known):
        features.append((formula, _compute(formula, title, values)))
    if len(known) < (1 - MISSING_SHARE) * len(values):
        features.append((f"{title} is missing", np.isnan(values).astype(np.float64)))
    return features


def date_names(title: str, dates: Dates) -> tuple[str, ...]:
    """Of all features that a column of dates can have."""
    read = f"{title} as {dates.order}" if dates.order else title
    return f"days({read} - {EPOCH})", f"month({read})", f"weekday({read})", f"hour({read})"


def of_dates(title: str, dates: Dates) -> list[Feature]:
    """The features of a column of dates; [] where all are the same."""
    made = {name: _of_date(name, dates) for name in date_names(title, dates)}
    features = [(name, values) for name, values in made.items() if len(np.unique(values[np.isfinite(values)])) > 1]
    if features and np.isnan(features[0][1]).mean() > MISSING_SHARE:
        name = f"{features[0][0]} is missing"
        features.append((name, _of_date(name, dates)))
    return features


def of_words(title: str, cells: Sequence[str]) -> list[Feature]:
    """The features of a column of words; [] where nearly every row has another one, or all the same."""
    words = [plain_word(cell) for cell in cells]
    counts = Counter(words)
    if len(counts) < 2 or 2 * len(counts) > len(words):
        return []
    spelled = {word: cell.strip() for word, cell in zip(reversed(words), reversed(cells), strict=True)}
    frequent = [word for word, count in counts.most_common(WORDS_MOST) if count >= max(2, WORD_SHARE * len(words))]
    found = np.array(words)
    return [(f"{title} = {spelled[word] or 'nothing'}", (found == word).astype(np.float64)) for word in frequent]


def of_constant(title: str, cells: Sequence[str], number: float | None) -> list[Column]:
    """Features for a column that has one value here, and may vary in other members' tables; [] for other columns.

    number: the value, if it is one. How far the others' numbers lie from it is unknown, so they get several scales.
    """
    if number is not None:
        scales = [(float(f"{abs(number) * unit:g}"), reach) for unit, reach in SCALES] if number else SCALES_OF_ZERO
        middles = [(unit, asinh(number / unit), reach) for unit, reach in scales]
        return [(f"asinh({title} / {unit:g})", middle - reach, middle + reach) for unit, middle, reach in middles]
    if len({*map(plain_word, {*cells})}) != 1 or not plain_word(cells[0]):
        return []
    if (dates := dates_of(cells)) is None:
        return [(f"{title} = {cells[0].strip()}", 1 - AROUND_CONSTANT, 1 + AROUND_CONSTANT)]
    (days, _, _, hour), day = date_names(title, dates), float(dates.days[0])
    return [(hour, 0.0, 24.0) if np.isnan(day) else (days, day - 365, day + 365)]


def of_new_rows(names: Sequence[str], columns: Mapping[str, Sequence[str]], table: str) -> NDArray[np.float64]:
    """The same features of other rows, float64[n, features]. columns: their cells, by title.

    Cells that cannot be read count as missing. Raises DataError where a column is not there, or none of its cells can.
    """
    made: dict[str, NDArray[np.float64]] = {}
    dates: dict[tuple[str, Order | None], Dates | None] = {}
    found = []
    for name in names:
        source = source_of(name, names)
        title = find_title(source, columns)
        if title is None and (title := find_title(name, columns)):  # the table has this very number already
            source = name
        if title is None:
            raise DataError(f"{table}: no column {source!r}, from which the model learnt; it has {', '.join(columns)}")
        cells = columns[title]
        if dated := DATED.fullmatch(name) if name != source else None:
            order = next((order for order in ORDERS if order == dated[3]), None)
            if (source, order) not in dates:
                dates[source, order] = dates_of(cells, order, least=0)
            read = dates[source, order]
            if read is None and any(cell.strip().casefold() not in MISSING for cell in cells):
                raise DataError(f"{table}: {source!r} holds no dates; expected dates, from which the model learnt")
            empty = np.full(len(cells), np.nan)
            found.append(_of_date(name, read or Dates(empty, empty, None, True, ())))
            continue
        if name.startswith(f"{source} = "):
            word = plain_word(name.removeprefix(f"{source} = "))
            same = {word, ""} if word == "nothing" else {word}
            found.append(np.array([plain_word(cell) in same for cell in cells], np.float64))
            continue
        if source not in made:
            values = numbers_of(cells, least=0)
            if values is None and any(cell.strip().casefold() not in MISSING for cell in cells):
                raise DataError(f"{table}: {source!r} holds words; expected numbers, from which the model learnt")
            made[source] = values if values is not None else np.full(len(cells), np.nan)
        found.append(_compute(name, source, made[source]))
    return np.stack(found, axis=1)


def with_decimal_mark(columns: Sequence[Column], cells: Mapping[str, Sequence[str]]) -> Mapping[str, Sequence[str]]:
    """New rows' cells by title, with 4.300 written as 4300 where their other columns prove decimal commas.

    A column stays as it is where 4.3 is nearer to its range in `columns`: the first table may have been read so.
    """
    found = dict(cells)
    meant = by_decimal_comma(cells)
    for name, low, high in columns if meant else ():
        title = find_title(name, meant)
        if title is None or (plain := numbers_of(cells[title])) is None:
            continue
        differs = meant[title] != plain
        by_comma, by_point = (_distance(values[differs], low, high) for values in (meant[title], plain))
        if by_comma <= by_point:
            pairs = zip(cells[title], meant[title].tolist(), strict=True)
            found[title] = [cell if np.isnan(number) else f"{number:.15g}" for cell, number in pairs]
    return found


def _distance(values: NDArray[np.float64], low: float, high: float) -> float:
    """By how many powers of ten the numbers' usual size differs from that of the range."""
    sizes = np.abs(values[np.isfinite(values) & (values != 0)])
    if not len(sizes):
        return 0.0
    largest, usual = max(abs(low), abs(high)), float(np.median(sizes))
    smallest = low if low > 0 else largest / 100
    return max(0.0, log10(usual / largest), log10(smallest / usual))


def find_title(wanted: str, titles: Collection[str]) -> str | None:
    """The title that is this one, perhaps but for case, spaces and marks."""
    if wanted in titles:
        return wanted
    return {_title(title): title for title in titles}.get(_title(wanted))


def source_of(name: str, names: Sequence[str]) -> str:
    """The title of the column that a feature is made of. names: of all features."""
    if match := DATED.fullmatch(name):
        return match[2]
    if match := re.fullmatch(r"log\((.+)\)|asinh\((.+) / [^ ]+\)|(.+) is missing", name, re.DOTALL):
        source = next(filter(None, match.groups()))
        if source in names:
            return source
    return name if " = " not in name else name.partition(" = ")[0]


def is_word(name: str, names: Sequence[str]) -> bool:
    """Whether a feature says that a column has a certain word."""
    return name.startswith(f"{source_of(name, names)} = ")


def described(columns: Sequence[tuple[str, float, float]]) -> dict[str, str]:
    """How each of a table's columns was read, by title. columns: the features with their ranges."""
    names, found = [name for name, _, _ in columns], dict[str, list[str]]()
    for name, low, high in columns:
        title = source_of(name, names)
        if (dated := DATED.fullmatch(name)) and name != title:
            kind = dated[1]
            if dated[4]:
                found[title].append("some are missing")
            elif kind == "days":
                first, last = (str(np.datetime64(round(edge), "D")) for edge in (low, high))
                read = f" as {dated[3]}" if dated[3] else ""
                found[title] = [f"dates{read}, most from {first} to {last}"]
            elif title in found:
                found[title].append(f"their {kind}")
            else:
                first, last = (f"{int(edge)}:{int(edge % 1 * 60):02}" for edge in (low, high))
                found[title] = [f"times of the day, most from {first} to {last}"]
        elif name == title and (constant := constant_of(low, high)) is not None:
            found[title] = [f"always {constant:.12g}"]
        elif name == title:
            found[title] = [f"numbers, most from {_short(low, high - low)} to {_short(high, high - low)}"]
        elif name.startswith(f"{title} = "):
            found.setdefault(title, []).append(name.removeprefix(f"{title} = "))
        else:
            found[title].append("some are missing" if name.endswith(" is missing") else "and their logarithm")
    return {title: ", ".join(dict.fromkeys(words)) for title, words in found.items()}


def _short(number: float, span: float) -> str:
    """With the digits that count in such a range, and as people write it: 2007, not 2.007e+03."""
    return f"{round(number, 2 - floor(log10(span))):.12g}"


def _formula(title: str, known: NDArray[np.float64]) -> str:
    """What to learn from beside the number itself; "" where its tails are short."""
    if len({*known[:100].tolist()}) < 10 and len({*known.tolist()}) < 10:
        return ""
    low, first, third, high = percentiles(np.sort(known), (1, 25, 75, 99))
    if third - first > TAIL * (high - low):
        return ""
    if known.min() > 0:
        return f"log({title})"
    usual = np.median(np.abs(known[known != 0]))
    return f"asinh({title} / {10.0 ** np.floor(np.log10(usual)):g})"


def _compute(name: str, source: str, values: NDArray[np.float64]) -> NDArray[np.float64]:
    if name == f"{source} is missing":
        return np.isnan(values).astype(np.float64)
    if name == f"log({source})":
        with np.errstate(divide="ignore", invalid="ignore"):
            return np.log(np.maximum(values, np.finfo(np.float64).tiny))
    if name.startswith("asinh(") and name != source:
        return np.arcsinh(values / float(name.rpartition(" / ")[2].removesuffix(")")))
    return values


def _of_date(name: str, dates: Dates) -> NDArray[np.float64]:
    kind = name.partition("(")[0]
    if kind == "hour":
        values = dates.hours
    elif kind == "month":
        known = np.where(np.isnan(dates.days), 0, dates.days).astype("datetime64[D]").astype("datetime64[M]")
        values = np.where(np.isnan(dates.days), np.nan, known.astype(np.int64) % 12 + 1.0)
    else:
        values = (dates.days + 3) % 7 + 1 if kind == "weekday" else dates.days  # 1970 began on a Thursday
    return np.isnan(values).astype(np.float64) if name.endswith(" is missing") else values


@lru_cache(maxsize=1 << 15)  # a wide table asks for each of its titles many times
def _title(text: str) -> str:
    return "".join(letter for letter in text.casefold() if letter.isalnum()) or text


def plain_word(cell: str) -> str:
    """In the form in which words are compared; "" for a missing one."""
    word = " ".join(cell.casefold().split()).rstrip(".")
    return "" if word in MISSING else word
