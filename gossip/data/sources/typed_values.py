"""Converts the typed values of Parquet, JSON, spreadsheets and DataFrames to the text of a table's cells.

A cell's text depends on its value alone, and not on the type of its column, which one row can change: a missing value
turns a DataFrame's integers into floats. An object (a struct, map or dict) becomes JSON, which table.py splits by key.
"""

import hashlib
import json
import math
import re
from collections.abc import Mapping, Set
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from typing import Any

import numpy as np

from gossip.data.sources.column import format_number

BINARY_PREFIX = "<binary "  # begins the cell of bytes that are not text; a hash keeps different bytes apart
CONTROL_BYTE = re.compile(rb"[\x00-\x08\x0e-\x1f]")
MISSING_MARKERS = ("nan", "NaT", "<NA>")  # how NumPy and pandas print a missing value


def cell_text(value: Any, decimal: str = ".") -> str:
    """Return a value as a cell, or "" if it is missing. A number is written with the decimal mark `decimal`."""
    value = plain_value(value)
    if isinstance(value, float):
        return format_number(value).replace(".", decimal)
    if isinstance(value, dict):
        return json.dumps(value)
    return "" if value is None else str(value)


def json_text(value: Any) -> str:
    """Return a parsed JSON value as a cell."""
    if type(value) in (int, float):
        return repr(value)
    if value is None:
        return ""
    if not isinstance(value, str):
        return json.dumps(value)
    return value if value.isascii() else value.encode(errors="replace").decode()  # JSON can escape a lone surrogate


def plain_value(value: Any) -> Any:
    """Convert a value to the types of JSON. Dates, times and durations become text."""
    if isinstance(value, str):
        return None if value in MISSING_MARKERS else value
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else None
    if value is None or type(value) in (int, bool):
        return value
    if isinstance(value, np.timedelta64):
        return plain_value(value.astype("timedelta64[us]").item())
    if isinstance(value, np.floating):
        return plain_value(float(value))
    if isinstance(value, np.integer | np.bool_):
        return value.item()
    if isinstance(value, np.ndarray):
        return plain_value([*value] if value.ndim and value.dtype.kind in "mM" else value.tolist())
    if isinstance(value, Decimal):
        return int(value) if value.is_finite() and value == value.to_integral_value() else plain_value(float(value))
    if isinstance(value, timedelta):  # without its days, it would look like a time of the day
        return str(value) if "day" in str(value) else f"0 days {value}"
    if isinstance(value, bytes | bytearray):
        return _bytes_text(bytes(value))
    if isinstance(value, Mapping) or _is_arrow_map(value):
        return {str(key): plain_value(entry) for key, entry in dict(value).items()}
    if isinstance(value, list | tuple | Set):
        return [*map(plain_value, sorted(value, key=str) if isinstance(value, Set) else value)]
    return plain_value(str(value))


def _is_arrow_map(value: Any) -> bool:
    """Return whether a value is a list of (key, value) pairs, as which Arrow returns a map."""
    if not isinstance(value, list) or not value:
        return False
    return all(isinstance(pair, tuple) and len(pair) == 2 and isinstance(pair[0], str) for pair in value)


def _bytes_text(content: bytes) -> str:
    if not CONTROL_BYTE.search(content):
        with suppress(UnicodeDecodeError):
            return content.decode()
    return f"{BINARY_PREFIX}{hashlib.sha256(content).hexdigest()[:16]}>"
