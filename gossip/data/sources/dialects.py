"""Splits text into rows and cells by a given dialect, and guesses the dialect of CSV and ARFF files.

A dialect is a file's format settings: its encoding, delimiter and quote character.
"""

import codecs
import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from gossip.data.sources.schema import MIXED_ENCODING, Dialect
from gossip.util.text import decode_utf_8_or_cp1252, normalised, unicode_encoding

# The candidate delimiters, in order of preference. The comma is last, because it may be a decimal mark instead.
SEPARATORS = "\t;|,"
SNIFFED_ROWS = 200
SPACE_ALIGNED_NUMBERS = re.compile(r"(?=(?s:.*)\S[ \t]{2,}\S)[\d\s.e+-]+", re.IGNORECASE)
# Spaces count as the delimiter if they split this fraction of the lines into the same number of cells.
REGULAR_SHARE_MIN = 0.9
SINGLE_COLUMN = "\x1f"  # a delimiter that does not occur in text
COMMENTS = re.compile(r"(?:[|#%].*\n|[ \t]*\n)+")  # leading comment lines; C4.5 files such as adult.test use |
ARFF = re.compile(r"(?:%.*\n|[ \t]*\n)*@relation\b", re.IGNORECASE)  # the format of Weka and OpenML
ATTRIBUTE = re.compile(r"""^[ \t]*@attribute[ \t]+(?:'(.*?)'|"(.*?)"|(\S+))""", re.IGNORECASE | re.MULTILINE)


def guess_encoding(data: bytes) -> str:
    """Return the name of a Unicode file's encoding, and MIXED_ENCODING for any other file.

    Code pages are not guessed. A table has too few words for that, and a wrong guess changes its class names.
    """
    # A UTF-8 mark is not conclusive, because lines in another encoding may have been appended to the file.
    if not (encoding := unicode_encoding(data)).startswith("utf-8"):
        return encoding
    with suppress(UnicodeDecodeError):
        data.decode()
        return "utf-8"
    return MIXED_ENCODING


def decode_table(data: bytes, encoding: str) -> str:
    """Decode a file into NFC text with line feeds. Invalid bytes affect only their own line."""
    if "\n".encode("utf-8" if encoding == MIXED_ENCODING else encoding) != b"\n" or encoding == "utf-8":
        text = data.decode(encoding, "replace").replace("\r\n", "\n").replace("\r", "\n")
    else:
        text = "\n".join(_decode_line(line, encoding) for line in data.removeprefix(codecs.BOM_UTF8).splitlines())
    return normalised("NFC", text.removeprefix("\ufeff").replace("\0", ""))


def _decode_line(line: bytes, encoding: str) -> str:
    return decode_utf_8_or_cp1252(line) if encoding == MIXED_ENCODING else line.decode(encoding, "replace")


def split_rows(text: str, dialect: Dialect, malformed: list[str]) -> Iterator[Sequence[str]]:
    """Yield the rows of CSV or ARFF text.

    Args:
        text: The decoded file.
        dialect: Unless it is `multiline`, each line is split by itself.
        malformed: Receives the lines that are skipped, for example because of an unclosed quote.

    Raises:
        csv.Error: If `multiline` text cannot be split.
    """
    is_arff = dialect.format == "arff"
    if is_arff:
        head, text = _split_arff(text)
        yield ["".join(names) for names in ATTRIBUTE.findall(head)]
    if dialect.multiline:
        yield from csv.reader(_lines(text), delimiter=dialect.delimiter, quotechar=dialect.quote)
        return
    escape = "\\" if is_arff else None
    settings = csv.reader(
        (), delimiter=dialect.delimiter, quotechar=dialect.quote, escapechar=escape, skipinitialspace=is_arff
    ).dialect
    for line in _lines(text):
        line = line.removesuffix("\n")
        if dialect.delimiter == " ":
            yield line.split()
        elif not is_arff and dialect.quote not in line:
            yield line.split(dialect.delimiter)
        elif line and not (is_arff and line.startswith("%")):
            try:
                row = next(csv.reader([line + "\n"], settings))
            except csv.Error:  # a cell beyond csv.field_size_limit
                row = ["\n"]  # marks the line as malformed for the check below
            if row[-1].endswith("\n"):  # an unclosed quote puts the appended line feed into the last cell
                malformed.append(line[:40])
            else:
                yield row


def guess_dialect(text: str) -> tuple[Dialect, str]:
    """Return the dialect of CSV or ARFF text, and the text without leading comments. Raises csv.Error."""
    if ARFF.match(text):
        body = _split_arff(text)[1]
        if body.lstrip().startswith("{"):
            raise csv.Error("sparse ARFF is not read; save it as CSV")
        return Dialect(format="arff", quote='"' if body.count('"') > body.count("'") else "'"), text
    text = _without_comments(text)
    if hint := re.match(r'(?i)sep=([^\s"])[ \t]*\n', text):  # Excel's delimiter declaration
        delimiter = hint[1]
        text = text[hint.end() :]
    else:
        delimiter = guess_separator(text)
    if not delimiter:
        widths = Counter(len(line.split()) for line in _lines(text) if line.strip())
        is_regular = max(widths.values(), default=0) >= REGULAR_SHARE_MIN * widths.total()
        return Dialect(delimiter=" " if is_regular else SINGLE_COLUMN), text
    dialect = Dialect(delimiter=delimiter)
    return replace(dialect, multiline=_has_multiline_cells(text, dialect)), text


def _has_multiline_cells(text: str, dialect: Dialect) -> bool:
    """Distinguish multi-line cells from a stray quote, by which interpretation gives more rows of equal width."""
    if '"' not in text or not any(line.count('"') % 2 for line in _lines(text)):
        return False
    width_counts_by_line = Counter(map(len, split_rows(text, dialect, [])))
    try:
        width_counts_by_record = Counter(map(len, filter(None, split_rows(text, replace(dialect, multiline=True), []))))
    except csv.Error:
        return False
    ((width, count),) = width_counts_by_record.most_common(1)
    with suppress(csv.Error):
        if all(len(row) in (0, width) for row in csv.reader(_lines(text), delimiter=dialect.delimiter, strict=True)):
            return any("\n" in cell for row in split_rows(text, replace(dialect, multiline=True), []) for cell in row)
    return count > width_counts_by_line[width] + 1


def guess_separator(text: str) -> str:
    """Return the delimiter that splits the first lines most evenly, or "" if none gives two or more columns."""
    lines = text.split("\n", SNIFFED_ROWS)[:SNIFFED_ROWS]
    sample_text = "\n".join(lines)
    if SPACE_ALIGNED_NUMBERS.fullmatch(sample_text) and len({len(line.split()) for line in lines if line.strip()}) == 1:
        return ""

    def share_with_common_width(separator: str) -> float:
        try:
            widths = Counter(len(row) for row in csv.reader(io.StringIO(sample_text), delimiter=separator) if row)
        except csv.Error:
            return 0.0
        (width, count), *_ = widths.most_common(1) or [(1, 0)]
        return count / widths.total() if width > 1 else 0.0

    scores = {separator: share_with_common_width(separator) for separator in SEPARATORS}
    return max(scores, key=scores.__getitem__) if any(scores.values()) else ""


def _without_comments(text: str) -> str:
    """Remove leading comment lines. The last such line is kept if it looks like a header, such as "#,name,class"."""
    match = COMMENTS.match(text)
    comments = match[0].strip().split("\n") if match else [""]
    if not match or not comments[0] or len(comments) > SNIFFED_ROWS or match.end() == len(text):
        return text
    rest = text[match.end() :]
    last = comments[-1]
    first_row = rest.partition("\n")[0]
    if separator := guess_separator(rest):
        width = len(next(csv.reader([first_row], delimiter=separator)))
        header = last if last.count(separator) >= max(1, width // 2) else ""
    else:
        header = next((line for line in (last, last[1:]) if len(line.split()) == len(first_row.split())), "")
    return f"{header}\n{rest}" if header else rest


def _split_arff(text: str) -> tuple[str, str]:
    head, *body = re.split(r"(?im)^[ \t]*@data[ \t]*$", text, maxsplit=1)
    return head, "".join(body)


def _lines(text: str) -> Iterator[str]:
    """Yield the lines with their line feeds, without copying the whole text."""
    begin = 0
    while begin < len(text):
        end = text.find("\n", begin) + 1 or len(text)
        yield text[begin:end]
        begin = end
