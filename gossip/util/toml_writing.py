"""Formats keys and values for TOML files, which the standard library can only read."""

from __future__ import annotations

import json
import re
from typing import Any


def toml_key(key: str) -> str:
    """Return a key, quoted if TOML requires it."""
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else toml_value(key)


def toml_value(value: Any) -> str:
    """Return a string, number, list or dict as one line of TOML."""
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{toml_key(key)} = {toml_value(entry)}" for key, entry in value.items()) + " }"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(toml_value, value)) + "]"
    # Unlike JSON, TOML allows neither surrogate pairs nor an unescaped DEL.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
