"""Turns bytes into text, and text into a normal form. Callers interpret the content and report errors."""

import json
import re
import unicodedata
from typing import Literal

TEXT_BYTES_MAX = 1 << 20  # size limit for experiment files and hostfiles, enforced by their readers

# Matches implausibly long sequences of combining marks or symbols. Halfwidth katakana marks are listed separately,
# because they count as letters but normalise to combining marks.
_LONG_ACCENT_SEQUENCE = re.compile(r"(?:[^\w\s\x00-\x7f]|[\uff9e\uff9f]){31,}")


def unicode_encoding(data: bytes) -> str:
    """Return the codec for Unicode text: UTF-8, unless a byte-order mark or zero bytes show UTF-16 or UTF-32."""
    return json.detect_encoding(data)  # it looks at the first four bytes only, so it suits any text


def decode(data: bytes, errors: Literal["strict", "replace"] = "strict") -> str:
    """Decode a file in UTF-8, UTF-16 or UTF-32, without its byte-order mark, and convert its line ends to LF.

    Args:
        data: The file's content.
        errors: With "replace", invalid bytes become U+FFFD.

    Raises:
        ValueError: If the encoding is another. The message names the line, and is meant to follow the file's name.
    """
    encoding = unicode_encoding(data)
    try:
        return data.decode(encoding, errors).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = decode(error.object[: error.start], "replace").count("\n") + 1
        raise ValueError(f"line {line} is not in {error.encoding[:6].upper()}; save the file as UTF-8") from error


def decode_utf_8_or_cp1252(line: bytes) -> str:
    """Decode a table's line or a file's name. Stored schemas and class names depend on this exact rule."""
    try:
        return line.decode()
    except UnicodeDecodeError:
        return line.decode("cp1252", "replace")


def normalised(form: Literal["NFC", "NFKC", "NFKD"], text: str) -> str:
    """Normalise Unicode text. Very long sequences of accents are dropped, since they take quadratic time."""
    if text.isascii():
        return text
    return unicodedata.normalize(form, _LONG_ACCENT_SEQUENCE.sub(_without_accents, text))


def _without_accents(match: re.Match[str]) -> str:
    return "".join(
        character for character in match[0] if not unicodedata.combining(character) and character not in "\uff9e\uff9f"
    )
