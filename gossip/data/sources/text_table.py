"""Reads tables of text as spreadsheets, Windows and programs write them: CSV with any separator, JSON and ARFF."""

from __future__ import annotations

import csv
import heapq
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from gossip.data.sources.json_table import refuse_blanks, rows_from_json
from gossip.data.sources.numerals import is_number
from gossip.data.sources.source import Oddities
from gossip.data.sources.spreadsheets import BEGINNINGS, rows_of_spreadsheet
from gossip.data.sources.spreadsheets import SUFFIXES as SPREADSHEETS
from gossip.data.sources.trees import read_at_most, unpacker_of
from gossip.data.zips import DAMAGE
from gossip.errors import DataError, cause
from gossip.util.text import decode, normalised

SUFFIXES = (".csv", ".tsv", ".txt", ".jsonl", ".ndjson", ".json", *SPREADSHEETS)
SEPARATORS = "\t;|,"  # a comma last: with another separator, it may be part of a number
SNIFFED_ROWS = 200
ALIGNED = re.compile(r"(?=(?s:.*)\S[ \t]{2,}\S)[\d\s.e+-]+", re.IGNORECASE)  # numbers in columns, with spaces between
REGULAR = 0.9  # of the lines, where only spaces separate cells
OLD_ENCODING = "cp1252"  # Excel's on Windows in Western Europe and America; every byte but five means something in it

AROUND = " \t\u00a0\ufeff"  # cells
COUNTED_LEAST = 8  # columns that are called 0, 1, 2 ...: fewer may be the first row of numbers
KNOWN_MAX = 50_000  # different cells that are kept once
OVERLONG = 1_000  # times the cells of any other row: all would be filled up to it, and each column takes time
UNPACKED_MAX = 1 << 30  # bytes of a compressed table
RECURRING = 0.8  # of a first row's cells occur again in their columns, where it is a row like the others
COMMENTS = re.compile(r"(?:[|#%].*\n|[ \t]*\n)+")  # above a table; C4.5's begin with |, as in UCI's adult.test
ARFF = re.compile(r"(?:%.*\n|[ \t]*\n)*@relation\b", re.IGNORECASE)  # of Weka and OpenML
ATTRIBUTE = re.compile(r"""^[ \t]*@attribute[ \t]+(?:'(.*?)'|"(.*?)"|(\S+))""", re.IGNORECASE | re.MULTILINE)

Rows = list[list[str]]


def read_rows(data: bytes, name: str, odd: Oddities, column: str = "") -> Rows:
    """The table's rows, all of one length, cells without spaces around them. Raises DataError.

    Rows without content are left out; a line that names the columns is the caller's to find. column: one that
    the table should have, by which a spreadsheet's sheet is chosen.
    """
    data = unpacked(data, name)
    is_spreadsheet, known = data[:4] in BEGINNINGS, _Cells()
    try:
        found = rows_of_spreadsheet(data, name, odd, column) if is_spreadsheet else _from_text(data, name, odd)
        rows = [cells for row in found if any(cells := known.of(row))]
    except csv.Error as error:
        raise DataError(f"{name}: cannot be read as a table ({error})") from error
    widths = [_filled(row) for row in rows]
    width = max(widths, default=0)  # without the empty columns that a separator at each line's end makes
    if not width:
        raise DataError(f"{name}: an empty table")
    refuse_blanks(len(rows), width, sum(widths), name)
    if len(rows) > 1 and width > OVERLONG * (usual := heapq.nlargest(2, widths)[1]):
        raise DataError(
            f"{name}: row {widths.index(width) + 1} has {width:,} cells, the others {usual:,} at most; expected the "
            "same columns in all rows"
        )
    return [row if len(row) == width else row[:width] + [""] * (width - len(row)) for row in rows]


def unpacked(data: bytes, name: str) -> bytes:
    """The content of a file that gzip, bzip2 or xz compressed; any other as it is. Raises DataError."""
    unpacker = unpacker_of(data)
    if unpacker is None:
        return data
    try:
        content = read_at_most(unpacker(io.BytesIO(data)), UNPACKED_MAX + 1)
    except DAMAGE as error:
        raise DataError(f"{name}: a damaged compressed file ({cause(error)}); copy or download it again") from error
    if len(content) > UNPACKED_MAX:
        raise DataError(f"{name}: more than {UNPACKED_MAX >> 20} MB when unpacked; unpack it first")
    return content


def first_rows(text: str) -> list[Sequence[str]]:
    """The first rows that are not empty, with as many cells as each has; [] where the text cannot be read so."""
    try:
        return [*islice((row for row in _from_csv(text) if any(row)), SNIFFED_ROWS)]
    except csv.Error:
        return []


def are_names(row: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Whether a row names the columns: it has no numbers, or counts columns, as pandas calls those without a name.

    below: some rows, in which a name such as "label" does not occur again.
    """
    numbers = [cell for cell in row if is_number(cell)]
    if not numbers:  # a table of words may have no names, too; two files that were joined repeat theirs
        stripped = ([cell.strip(AROUND) for cell in other] for other in below)
        others = [other for other in stripped if other != [*row]]
        again = [cell for at, cell in enumerate(row) if cell and any(cell in other[at : at + 1] for other in others)]
        return len(again) < RECURRING * len(row)
    if numbers not in ([str(first + place) for place in range(len(numbers))] for first in (0, 1)):
        return False
    words = [place for place, cell in enumerate(row) if cell and not is_number(cell)]
    if not words:
        return len(numbers) >= COUNTED_LEAST
    return not any(row[place] in other[place : place + 1] for other in below for place in words)


def _from_text(data: bytes, name: str, odd: Oddities) -> Iterable[Sequence[str]]:
    try:
        text = decode(data)
    except ValueError:
        text = data.decode(OLD_ENCODING, "replace").replace("\r\n", "\n").replace("\r", "\n")
        odd.add("not saved as UTF-8, so accents were guessed: if they look wrong, save it as UTF-8", name)
    text = normalised("NFC", text.replace("\0", ""))
    if name.lower().endswith((".jsonl", ".ndjson", ".json")) or text.lstrip()[:1] in ("{", "["):
        return rows_from_json(text, name)
    return _from_csv(text)


def _filled(row: Sequence[str]) -> int:
    """The row's length without the empty cells at its end."""
    length = len(row)
    while length and not row[length - 1]:
        length -= 1
    return length


def _from_csv(text: str) -> Iterable[Sequence[str]]:
    """The rows, read while they are asked for. Raises csv.Error then."""
    if ARFF.match(text):
        return _from_arff(text)
    text = _without_comments(text)
    first, _, rest = text.partition("\n")
    if first.lower().startswith("sep=") and len(first.strip()) == 5:  # a line for Excel alone
        separator, text = first.strip()[4], rest
    else:
        separator = separator_of(text)
    if not separator:
        return _by_spaces(text)
    return csv.reader(_lines(text), delimiter=separator)


def _without_comments(text: str) -> str:
    """Without comments at its beginning. A line that may name the columns stays, as "#,name,class" and "# a b c"."""
    found = COMMENTS.match(text)
    comments = found[0].strip().split("\n") if found else [""]
    if not found or not comments[0] or len(comments) > SNIFFED_ROWS or found.end() == len(text):
        return text
    rest, last = text[found.end() :], comments[-1]
    first = rest.partition("\n")[0]
    if separator := separator_of(rest):
        width = len(next(csv.reader([first], delimiter=separator)))
        names = last if last.count(separator) >= max(1, width // 2) else ""
    else:
        names = next((line for line in (last, last[1:]) if len(line.split()) == len(first.split())), "")
    return f"{names}\n{rest}" if names else rest


def _from_arff(text: str) -> Iterable[Sequence[str]]:
    head, *body = re.split(r"(?im)^[ \t]*@data[ \t]*$", text, maxsplit=1)
    rows = "".join(body)
    if rows.lstrip().startswith("{"):
        raise csv.Error("sparse ARFF is not read; save it as CSV")
    lines = (line for line in _lines(rows) if not line.startswith("%"))
    quote = '"' if rows.count('"') > rows.count("'") else "'"
    cells = csv.reader(lines, quotechar=quote, escapechar="\\", skipinitialspace=True)
    return chain([["".join(names) for names in ATTRIBUTE.findall(head)]], cells)


def _lines(text: str) -> Iterator[str]:
    """One after the other, without a copy of the whole text."""
    begin = 0
    while begin < len(text):
        end = text.find("\n", begin) + 1 or len(text)
        yield text[begin:end]
        begin = end


class _Cells(dict[str, str]):
    """Cells as they were read -> without spaces around them. Equal ones become one object, which saves most memory."""

    def __missing__(self, cell: str) -> str:
        self[cell] = text = cell.strip(AROUND)
        return text

    def of(self, row: Sequence[str]) -> list[str]:
        if len(self) > KNOWN_MAX:  # a table of measurements, in which few are equal
            return [cell.strip(AROUND) for cell in row]
        return [*map(self.__getitem__, row)]


def separator_of(text: str) -> str:
    """The one by which most of the first lines have the same number of cells, two at least; "" where none does."""
    lines = text.split("\n", SNIFFED_ROWS)[:SNIFFED_ROWS]
    start = "\n".join(lines)
    if ALIGNED.fullmatch(start) and len({len(line.split()) for line in lines if line.strip()}) == 1:
        return ""

    def regularity(separator: str) -> float:
        try:
            widths = Counter(len(row) for row in csv.reader(io.StringIO(start), delimiter=separator) if row)
        except csv.Error:
            return 0.0
        (width, count), *_ = widths.most_common(1) or [(1, 0)]
        return count / widths.total() if width > 1 else 0.0

    found = {separator: regularity(separator) for separator in SEPARATORS}
    return max(found, key=found.__getitem__) if any(found.values()) else ""


def _by_spaces(text: str) -> Rows:
    """Lines such as "images/1.jpg 0", if nearly all have the same number of words; else a table of one column."""
    rows = [line.split() for line in text.split("\n") if line.strip()]
    widths = Counter(map(len, rows)).most_common(1)
    return rows if widths and widths[0][1] >= REGULAR * len(rows) else [[line.strip(' "')] for line in text.split("\n")]
