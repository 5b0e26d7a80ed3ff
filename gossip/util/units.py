"""Reads and formats quantities as users write them: "90 s", "2 h", "1 mbit/s", "200 kB/s", "4 GB", "5%", "10x"."""

import math
import re

from gossip.errors import SpecError

DURATION_EXPECTED = 'a number above 0 and a unit, such as "90 s", "30 min", "2 h" or "3 days"'
SHARE_EXPECTED = 'a percentage from 0 to 100, such as "5%"'
FACTOR_EXPECTED = 'a factor of at least 1, such as "10x"'
SIZE_EXPECTED = 'a number and a unit, such as "500 MB" or "4 GB"'
RATE_EXPECTED = 'a number and a unit, such as "1 mbit/s" or "200 kB/s"'
NUMBER_MAX = 1e15  # larger numbers are assumed to be typos

_SECONDS = {
    "us": 1e-6, "ms": 1e-3, "s": 1, "sec": 1, "second": 1, "seconds": 1, "min": 60, "minute": 60, "minutes": 60,
    "h": 3600, "hour": 3600, "hours": 3600, "d": 86_400, "day": 86_400, "days": 86_400,
}  # fmt: skip
# Prefixes may have either case: "Mbit" and "mbit" are the same. "b" alone is a bit, "B" a byte.
_PREFIXES = {"": 1, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12, "ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}
_QUANTITY = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*([A-Za-z/]+)\s*")  # \s includes a no-break space
_SHARE = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*%\s*", re.ASCII)
_FACTOR = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*x\s*", re.ASCII)
_SIZE = re.compile(r"((?:[kmgt]i?)?)b(?:ytes?)?", re.IGNORECASE)
_RATE = re.compile(r"((?i:[kmgt]i?)?)(bit|bits|Bit|b|B|byte|bytes|Byte)(/s|ps)")


def parse_duration(text: str) -> float:
    """Return a duration in seconds. Raises SpecError, which names `text` and what was expected."""
    match = _QUANTITY.fullmatch(text)
    unit = _SECONDS.get(match[2].lower()) if match else None
    if match is None or unit is None or not 0 < float(match[1]) < NUMBER_MAX:
        raise SpecError(f"{text!r}: expected {DURATION_EXPECTED}")
    return float(match[1]) * unit


def parse_data_rate(text: str) -> float:
    """Return a data rate in bytes per second. Raises SpecError, which names `text` and what was expected."""
    match = _QUANTITY.fullmatch(text)
    unit = _RATE.fullmatch(match[2]) if match else None
    if match is None or unit is None or not 0 < float(match[1]) < NUMBER_MAX:
        raise SpecError(f"{text!r}: expected {RATE_EXPECTED}")
    is_bytes = unit[2] == "B" or unit[2].lower().startswith("byte")
    return float(match[1]) * _PREFIXES[unit[1].lower()] / (1 if is_bytes else 8)


def parse_byte_size(text: str) -> float:
    """Return a size in bytes. Raises SpecError, which names `text` and what was expected."""
    match = _QUANTITY.fullmatch(text)
    unit = _SIZE.fullmatch(match[2]) if match else None
    if match is None or unit is None or not 0 < float(match[1]) < NUMBER_MAX:
        raise SpecError(f"{text!r}: expected {SIZE_EXPECTED}")
    return float(match[1]) * _PREFIXES[unit[1].lower()]


def parse_percentage(text: str) -> float:
    """Return a percentage as a fraction, 0 to 1. Raises SpecError, which names `text` and what was expected."""
    match = _SHARE.fullmatch(text)
    if match is None or float(match[1]) > 100:
        raise SpecError(f"{text!r}: expected {SHARE_EXPECTED}")
    return float(match[1]) / 100


def parse_factor(text: str) -> float:
    """Return a factor of at least 1. Raises SpecError, which names `text` and what was expected."""
    match = _FACTOR.fullmatch(text)
    if match is None or not 1 <= float(match[1]) < NUMBER_MAX:
        raise SpecError(f"{text!r}: expected {FACTOR_EXPECTED}")
    return float(match[1])


def format_bytes(count: float) -> str:
    """Format a size in decimal units: "12 bytes", "1.5 kB", "3.0 GB"."""
    from rich.filesize import decimal  # here, so that a user's loop starts without rich

    return decimal(round(count)) if math.isfinite(count) else f"{count} bytes"


def duration(seconds: float) -> str:
    """Format a duration in two units at most: "8 s", "3 min 20 s", "2 h 5 min", "3 d 4 h"."""
    parts = ((86_400, "d"), (3600, "h"), (60, "min"), (1, "s"))
    remaining = int(max(0.0, seconds))
    terms = list[str]()
    for size, unit in parts:
        count, remaining = divmod(remaining, size)
        if count or (unit == "s" and not terms):
            terms.append(f"{count} {unit}")
        elif terms:
            break
    return " ".join(terms[:2])
