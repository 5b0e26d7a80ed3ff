"""Parses the daily time window in which `gossip volunteer` may train, such as 22-7 for 22:00 to 07:00."""

import contextlib
import re
from datetime import datetime, time
from typing import NamedTuple

from gossip.errors import SpecError

EXPECTED_FORMAT = "two different times of day, such as 22-7 or 18:30-23"
_TIME = r"(\d{1,2})(?::(\d{2}))?"


class Hours(NamedTuple):
    """A daily time window, which spans midnight if `end` is before `begin`."""

    begin: time
    end: time

    def contains(self, now: datetime) -> bool:
        """Return whether the local time `now` is within the window."""
        if self.begin < self.end:
            return self.begin <= now.time() < self.end
        return now.time() >= self.begin or now.time() < self.end


def parse_hours(text: str) -> Hours:
    """Parse a time window such as "22-7" or "18:30-23". Raises SpecError if it is invalid."""
    match = re.fullmatch(rf"\s*{_TIME}\s*[-–]\s*{_TIME}\s*", text, re.ASCII)
    if match is not None:
        with contextlib.suppress(ValueError):  # the hour or minute is out of range
            begin = time(int(match[1]), int(match[2] or 0))
            end = time.max if match[3] == "24" and not int(match[4] or 0) else time(int(match[3]), int(match[4] or 0))
            if begin != end:
                return Hours(begin, end)
    raise SpecError(f"{text!r}: expected {EXPECTED_FORMAT}")
