"""Reads TOML with tomllib, and formats keys and values with tomlkit."""

import re
import tomllib
import unicodedata
from typing import Any

import tomlkit

SHOWN_CHARACTERS_MAX = 60  # of the line that an error quotes


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML document. Raises ValueError, whose message quotes the line at fault."""
    try:
        return tomllib.loads(text)
    except RecursionError as error:
        raise ValueError("lists and tables nest too deeply") from error
    except tomllib.TOMLDecodeError as error:
        place = re.search(r"\(at line (\d+), column (\d+)\)$", str(error))
        line = text.split("\n")[int(place[1]) - 1] if place else text.rstrip().rpartition("\n")[2]
        message = f"{error}: {line[:SHOWN_CHARACTERS_MAX]!r}"
        # A typographic quote or a no-break space looks like the plain one, so the line alone would not show the cause.
        if place and (lookalike := re.search(r"[^\w\x00-\x7f]", line[max(0, int(place[2]) - 2) :][:3])):
            message += f" has a {unicodedata.name(lookalike[0], 'control character').lower()}; retype it in ASCII"
        raise ValueError(message) from error


def toml_key(key: str) -> str:
    """Return a key, quoted if TOML requires it."""
    return tomlkit.key(key).as_string()


def toml_value(value: Any) -> str:
    """Return a string, number, list or dict as one line of TOML."""
    if isinstance(value, list | tuple):  # tomlkit would spread a list of dicts over several lines
        return f"[{', '.join(map(toml_value, value))}]"
    if not isinstance(value, dict):
        return tomlkit.item(value).as_string()
    table = tomlkit.inline_table()
    table.update(value)
    return table.as_string()
