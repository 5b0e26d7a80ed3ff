"""Decodes text files as editors, spreadsheets and mail programs save them, and repairs TOML that was pasted from them.

All text files that users give us are read through this module. It knows bytes and strings only; the caller knows what a
file means, and reports the errors.
"""

from __future__ import annotations

import codecs
import json
import re
import tomllib
import unicodedata
from collections.abc import Sequence
from typing import Any, Literal

TEXT_BYTES_MAX = 1 << 20  # of an experiment file or a hostfile; readers check it
DEPTH_MAX = 64  # of tables and lists within each other; a person's file has 3
KEY_PARTS_MAX = 64  # of a key such as train.batch

# UTF-32 before UTF-16: the longer mark begins with the shorter one.
_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# Characters that web pages and word processors put in the place of TOML's own, and the replacement: other spaces,
# characters without width, hyphens and minus signs. Quotation marks are in _TOML.
_PLAIN = (
    dict.fromkeys("\u00a0\u2002\u2003\u2007\u2009\u202f\u3000", " ")
    | dict.fromkeys("\u00ad\u200b\u200c\u200d\u200e\u200f\u2060\ufeff", "")
    | dict.fromkeys("\u2010\u2011\u2012\u2013\u2212", "-")
)
# More accents than a letter has, and perhaps other signs. Halfwidth katakana marks are letters, and become accents.
_ACCENTS = re.compile(r"(?:[^\w\s\x00-\x7f]|[\uff9e\uff9f]){31,}")
# Strings and comments. What is not closed is matched all the same: else the pattern would seek its end from each mark.
_QUOTED = r"""\"\"\"(?:\\.|[^\\])*?(?:\"\"\"|\\?\Z) | \'\'\'.*?(?:\'\'\'|\Z) | "(?:\\.|[^"\\\n])*"? | \#[^\n]*"""
_TOML = re.compile(
    rf"""
    {_QUOTED} | '[^'\n]*'
    | [“”„‟«»](?P<double>[^“”„‟«»"\n]*)[“”„‟«»"]                                            # strings in other marks
    | [‘’‚‛](?P<single>[^‘’‚‛'\n]*)[‘’‚‛']
    | [^\x00-\x7f]
    """,
    re.DOTALL | re.VERBOSE,
)
_STRUCTURE = re.compile(rf"{_QUOTED} | '[^'\n]*'? | [][{{}}.=,\n]", re.DOTALL | re.VERBOSE)
# Common mistakes in a line that TOML refuses: its pattern, and the hint for the user.
_MISTAKES = (
    (re.compile(r"[^=]*=[\s\[]*[+-]?\d+,\d"), "numbers have no commas, as in 0.05 and 1000"),
    (re.compile(r"[^=]*=\s*(True|TRUE|False|FALSE)\b"), "true and false have small letters"),
    (re.compile(r"[^=]*=[\s\[]*[+-]?\.\d"), "a number has a digit before its point, as in 0.05"),
    (re.compile(r'[^#"]*"[^"]*\\'), "in double quotes a backslash begins an escape: write /, or use single quotes"),
    (re.compile(r"[^=]*=\s*(?!(true|false|inf|nan)\b)[^\W\d]"), "text stands in quotes"),
)


def decode(data: bytes) -> str:
    """The text of a file, with lines ended by "\\n".

    Reads UTF-8, UTF-16 and UTF-32 by their byte-order mark, and UTF-8 and UTF-16 without one. Raises ValueError with a
    clause that goes after the file's name: the line that is in another encoding, and what to do.
    """
    encoding, mark = next(((name, mark) for mark, name in _MARKS if data.startswith(mark)), ("utf-8", b""))
    if not mark and b"\0" in data[:2]:  # the first character is ASCII, so one of its two bytes in UTF-16 is 0
        encoding = "utf-16-be" if data[:1] == b"\0" else "utf-16-le"
    data = data[len(mark) :]
    try:
        return _with_plain_ends(data.decode(encoding))
    except UnicodeDecodeError as error:
        line = _with_plain_ends(data[: error.start].decode(encoding)).count("\n") + 1
        raise ValueError(f"line {line} is not in {encoding[:6].upper()}; save the file as UTF-8") from error


def _with_plain_ends(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def normalised(form: Literal["NFC", "NFKC", "NFKD"], text: str) -> str:
    """As unicodedata.normalize, which takes the square of the time for many accents in a row; such are left out."""
    if text.isascii():
        return text
    return unicodedata.normalize(form, _ACCENTS.sub(_without_accents, text))


def _without_accents(found: re.Match[str]) -> str:
    return "".join(sign for sign in found[0] if not unicodedata.combining(sign) and sign not in "\uff9e\uff9f")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML document after `plain_toml`. Raises tomllib.TOMLDecodeError."""
    return _loads(plain_toml(text))


def parse_json(text: str | bytes) -> Any:
    """As json.loads, but raises ValueError, and not RecursionError, where lists and objects nest too deeply."""
    try:
        return json.loads(text)
    except RecursionError as error:
        raise ValueError("lists and objects nest too deeply") from error


def plain_toml(text: str) -> str:
    """`text` if tomllib accepts it, else `text` with plain spaces, hyphens and quotation marks.

    Strings and comments keep their content. Raises tomllib.TOMLDecodeError with the line, and what is wrong there.
    """
    _refuse_deep(text)
    try:
        _loads(text)
        return text
    except tomllib.TOMLDecodeError:
        plain = _TOML.sub(_plain, text)
    try:
        _loads(plain)
        return plain
    except tomllib.TOMLDecodeError as error:
        error.args = (f"{error}{_hint(plain, str(error))}",)
        raise


def _refuse_deep(text: str) -> None:
    """Raises tomllib.TOMLDecodeError for what no person writes.

    For each bracket that is open, tomllib needs some of Python's stack, and for long keys the square of their time.
    """
    depth, parts = 0, 1
    for found in _STRUCTURE.finditer(text):
        sign = found[0]
        depth += (sign in "[{") - (sign in "]}")
        if sign == ".":
            parts += 1
        elif sign[0] not in "\"'":
            parts = 1
        if depth > DEPTH_MAX or parts > KEY_PARTS_MAX:
            what = f"lists and tables more than {DEPTH_MAX} deep" if depth > DEPTH_MAX else f"a key of {parts} parts"
            raise tomllib.TOMLDecodeError(f"{what} (at line {text.count(chr(10), 0, found.start()) + 1})")


def _loads(text: str) -> dict[str, Any]:
    """As tomllib.loads, which raises plain ValueError for a number with more digits than Python takes."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        raise
    except ValueError as error:
        raise tomllib.TOMLDecodeError(f"{str(error).partition(';')[0]}") from error


def _plain(found: re.Match[str]) -> str:
    """The replacement for a match of _TOML: a string, a comment or a character beyond ASCII."""
    if found["double"] is not None:
        return f'"{found["double"]}"'
    if found["single"] is not None:
        return f"'{found['single']}'"
    return _PLAIN.get(found[0], found[0])


def _hint(text: str, error: str) -> str:
    """The hint for the line that a TOML error names, if it is a common mistake."""
    found = re.search(r"\(at line (\d+)", error)
    line = text.split("\n")[int(found[1]) - 1] if found else ""
    return next((f"; {words}" for mistake, words in _MISTAKES if mistake.match(line)), "")


def first_of(names: Sequence[str], count: int) -> str:
    """The first `count` names with commas between, and how many more there are."""
    more = len(names) - count
    return ", ".join(names[:count]) + (f" and {more:,} more" if more > 0 else "")
