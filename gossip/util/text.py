"""Decodes text files in common encodings, and repairs typographic quotes and spaces in pasted TOML.

All of the user's text files are read through this module. It works on bytes and strings only, so callers interpret
the content and report errors.
"""

from __future__ import annotations

import codecs
import json
import re
import tomllib
import unicodedata
from collections.abc import Sequence
from typing import Any, Literal

TEXT_BYTES_MAX = 1 << 20  # size limit for experiment files and hostfiles, enforced by their readers
DEPTH_MAX = 64  # limit on the nesting of tables and lists; typical files reach 3
KEY_PARTS_MAX = 64  # limit on the parts of a dotted key such as train.batch

# UTF-32 comes before UTF-16, because its byte-order mark begins with UTF-16's.
BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# ASCII replacements for what web pages and word processors insert: special spaces, zero-width characters, hyphens and
# minus signs. _TOML_TOKEN handles quotation marks.
_ASCII_REPLACEMENTS = (
    dict.fromkeys("\u00a0\u2002\u2003\u2007\u2009\u202f\u3000", " ")
    | dict.fromkeys("\u00ad\u200b\u200c\u200d\u200e\u200f\u2060\ufeff", "")
    | dict.fromkeys("\u2010\u2011\u2012\u2013\u2212", "-")
)
# Matches implausibly long sequences of combining marks or symbols. Halfwidth katakana marks are listed separately,
# because they count as letters but normalise to combining marks.
_LONG_ACCENT_SEQUENCE = re.compile(r"(?:[^\w\s\x00-\x7f]|[\uff9e\uff9f]){31,}")
# Matches strings and comments. Unclosed strings match too; otherwise every unmatched quote would scan to the end of the
# text, which takes quadratic time.
_STRING_OR_COMMENT = (
    r"""\"\"\"(?:\\.|[^\\])*?(?:\"\"\"|\\?\Z) | \'\'\'.*?(?:\'\'\'|\Z) | "(?:\\.|[^"\\\n])*"? | \#[^\n]*"""
)
# Matches strings and comments, which are kept, and typographic quotes and other non-ASCII characters.
_TOML_TOKEN = re.compile(
    rf"""
    {_STRING_OR_COMMENT} | '[^'\n]*'
    | [“”„‟«»](?P<double>[^“”„‟«»"\n]*)[“”„‟«»"]                                            # typographic quotes
    | [‘’‚‛](?P<single>[^‘’‚‛'\n]*)[‘’‚‛']
    | [^\x00-\x7f]
    """,
    re.DOTALL | re.VERBOSE,
)
_NESTING_TOKEN = re.compile(rf"{_STRING_OR_COMMENT} | '[^'\n]*'? | [][{{}}.=,\n]", re.DOTALL | re.VERBOSE)
# Common mistakes in a line that TOML refuses: its pattern, and the hint for the user.
_MISTAKES = (
    (re.compile(r"[^=]*=[\s\[]*[+-]?\d+,\d"), "numbers have no commas, as in 0.05 and 1000"),
    (re.compile(r"[^=]*=\s*(True|TRUE|False|FALSE)\b"), "true and false must be lower case"),
    (re.compile(r"[^=]*=[\s\[]*[+-]?\.\d"), "a number has a digit before its point, as in 0.05"),
    (re.compile(r'[^#"]*"[^"]*\\'), "in double quotes a backslash begins an escape: write /, or use single quotes"),
    (re.compile(r"[^=]*=\s*(?!(true|false|inf|nan)\b)[^\W\d]"), "text must be in quotes"),
)


def decode(data: bytes) -> str:
    """Decode a text file and convert its line ends to LF.

    Recognises UTF-8, UTF-16 and UTF-32 by their byte-order mark, and UTF-8 and UTF-16 without one.

    Raises:
        ValueError: If the encoding is wrong. The message names the line, and is meant to follow the file's name.
    """
    encoding, mark = next(((name, mark) for mark, name in BYTE_ORDER_MARKS if data.startswith(mark)), ("utf-8", b""))
    if not mark and b"\0" in data[:2]:  # the first character is ASCII, so one of its two bytes in UTF-16 is 0
        encoding = "utf-16-be" if data[:1] == b"\0" else "utf-16-le"
    data = data[len(mark) :]
    try:
        return _normalise_newlines(data.decode(encoding))
    except UnicodeDecodeError as error:
        line = _normalise_newlines(data[: error.start].decode(encoding)).count("\n") + 1
        raise ValueError(f"line {line} is not in {encoding[:6].upper()}; save the file as UTF-8") from error


def _normalise_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def normalised(form: Literal["NFC", "NFKC", "NFKD"], text: str) -> str:
    """Normalise Unicode text. Very long sequences of accents are dropped, since they take quadratic time."""
    if text.isascii():
        return text
    return unicodedata.normalize(form, _LONG_ACCENT_SEQUENCE.sub(_without_accents, text))


def _without_accents(match: re.Match[str]) -> str:
    return "".join(
        character for character in match[0] if not unicodedata.combining(character) and character not in "\uff9e\uff9f"
    )


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML document after `plain_toml`. Raises tomllib.TOMLDecodeError."""
    return _loads(plain_toml(text))


def parse_json(text: str | bytes) -> Any:
    """Parse JSON like json.loads, but raise ValueError instead of RecursionError for deep nesting."""
    try:
        return json.loads(text)
    except RecursionError as error:
        raise ValueError("lists and objects nest too deeply") from error


def plain_toml(text: str) -> str:
    """Return valid TOML unchanged, and otherwise replace typographic spaces, hyphens and quotes with ASCII.

    The content of strings and comments is preserved.

    Raises:
        tomllib.TOMLDecodeError: If the text is still invalid. The message names the line and the likely mistake.
    """
    _check_nesting(text)
    try:
        _loads(text)
        return text
    except tomllib.TOMLDecodeError:
        plain = _TOML_TOKEN.sub(_replace_match, text)
    try:
        _loads(plain)
        return plain
    except tomllib.TOMLDecodeError as error:
        error.args = (f"{error}{_hint(plain, str(error))}",)
        raise


def _check_nesting(text: str) -> None:
    """Raise tomllib.TOMLDecodeError if the nesting is too deep or a dotted key is too long.

    tomllib recurses for each open bracket, and takes quadratic time for long keys.
    """
    depth = 0
    parts = 1
    for match in _NESTING_TOKEN.finditer(text):
        token = match[0]
        if token in "[{":
            depth += 1
        elif token in "]}":
            depth -= 1
        if token == ".":
            parts += 1
        elif token[0] not in "\"'":
            parts = 1
        if depth > DEPTH_MAX or parts > KEY_PARTS_MAX:
            problem = f"lists and tables more than {DEPTH_MAX} deep" if depth > DEPTH_MAX else f"a key of {parts} parts"
            raise tomllib.TOMLDecodeError(f"{problem} (at line {text.count(chr(10), 0, match.start()) + 1})")


def _loads(text: str) -> dict[str, Any]:
    """Call tomllib.loads, converting the plain ValueError for an oversized integer to TOMLDecodeError."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        raise
    except ValueError as error:
        raise tomllib.TOMLDecodeError(f"{str(error).partition(';')[0]}") from error


def _replace_match(match: re.Match[str]) -> str:
    """Return the replacement for a match of _TOML_TOKEN: a string, a comment or a non-ASCII character."""
    if match["double"] is not None:
        return f'"{match["double"]}"'
    if match["single"] is not None:
        return f"'{match['single']}'"
    return _ASCII_REPLACEMENTS.get(match[0], match[0])


def _hint(text: str, error: str) -> str:
    """Return a hint if the line that a TOML error names contains a common mistake, or else ""."""
    match = re.search(r"\(at line (\d+)", error)
    line = text.split("\n")[int(match[1]) - 1] if match else ""
    return next((f"; {hint}" for mistake, hint in _MISTAKES if mistake.match(line)), "")


def join_first_names(names: Sequence[str], count: int) -> str:
    """Join the first `count` names with commas, and say how many more there are."""
    omitted = len(names) - count
    return ", ".join(names[:count]) + (f" and {omitted:,} more" if omitted > 0 else "")
