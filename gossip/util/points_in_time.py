"""Parses and formats times such as "14:30", "2026-12-24 14:30" and "20 min ago"."""

import datetime
import re
import time

from gossip.errors import SpecError
from gossip.util.units import parse_duration

EXPECTED = 'a time in the past, such as "14:30", "2026-12-24 14:30" or "20 min ago"'
_DATE_AND_TIME = re.compile(r"(?:([0-9]{4}-[0-9]{2}-[0-9]{2})[ T])?([0-9]{1,2}:[0-9]{2})(:[0-9]{2})?", re.ASCII)


def parse_past_time(text: str, now: float) -> float:
    """Parse a past time in the local time zone, and return it as Unix time. `now` is Unix time too.

    A time of day means its most recent occurrence. "20m" means 20 minutes ago.

    Raises:
        SpecError: If the text is malformed or the time is in the future.
    """
    stripped = text.strip()
    match = _DATE_AND_TIME.fullmatch(stripped)  # the groups are the optional date, HH:MM and the optional :SS
    try:
        timestamp = _parse_clock_time(match[1], match[2], match[3], now) if match else now - _duration_s(stripped)
    except (ValueError, OverflowError, SpecError) as error:
        raise SpecError(f"{text!r}: expected {EXPECTED}") from error
    if not 0 <= timestamp <= now:
        raise SpecError(f"{text!r}: expected {EXPECTED}")
    return timestamp


def format_local_time(unix_s: float, now: float) -> str:
    """Format a Unix time as local time, including the date unless it is today."""
    local, today = time.localtime(unix_s), time.localtime(now)  # the first three fields are year, month and day
    return time.strftime("%H:%M:%S" if local[:3] == today[:3] else "%Y-%m-%d %H:%M:%S", local)


def _parse_clock_time(day: str | None, hours_minutes: str, seconds_suffix: str | None, now: float) -> float:
    date = day or time.strftime("%Y-%m-%d", time.localtime(now))
    timestamp = time.mktime(time.strptime(f"{date} {hours_minutes}{seconds_suffix or ':00'}", "%Y-%m-%d %H:%M:%S"))
    if day is None and timestamp > now:  # use yesterday's date; subtracting 24 h is wrong across a DST change
        yesterday = datetime.date.fromisoformat(date) - datetime.timedelta(days=1)
        return _parse_clock_time(str(yesterday), hours_minutes, seconds_suffix, now)
    return timestamp


def _duration_s(text: str) -> float:
    amount = text.removesuffix("ago").rstrip()
    # `parse_duration` does not know the unit "m", so extend "20m" to "20min".
    return parse_duration(f"{amount}in" if re.fullmatch(r"[0-9. ]+m", amount) else amount)
