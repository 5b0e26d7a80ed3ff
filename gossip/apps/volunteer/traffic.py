"""Counts what a volunteer has sent and received, across restarts, and says when a cap is reached."""

from __future__ import annotations

import contextlib
import json
import time
from collections import deque
from datetime import date, datetime, timedelta
from pathlib import Path
from typing import Literal, NamedTuple

import psutil

from gossip.apps.volunteer.power_and_network import bytes_of_all
from gossip.errors import SpecError
from gossip.history import Event
from gossip.observe import strict_json, write_atomically
from gossip.spec.units import bytes_of

EXPECTED = 'a size for each month or day, such as "5GB/month" or "200MB/day"'
STOP_S = 3.0  # seconds of traffic that a node may still cause while it leaves
SPARE = 0.002  # share of a cap that is kept as a margin
BEGIN = 0.02  # share of a cap that must be left to start a node; with less, joining alone could use it up
CAP_MIN = 5e6  # bytes
KEPT_DAYS = 62
WRITE_EVERY_S = 10.0
UNWRITTEN_MAX = 10_000_000  # bytes that a power cut may forget


class Cap(NamedTuple):
    """A traffic limit on both directions together, since providers count both."""

    bytes: float
    period: Literal["month", "day"]

    def next_begin(self, today: date) -> datetime:
        """When the next period starts."""
        first = (
            today + timedelta(days=1)
            if self.period == "day"
            else (today.replace(day=28) + timedelta(days=4)).replace(day=1)
        )
        return datetime.combine(first, datetime.min.time())


def cap_of(text: str) -> Cap:
    """Raises SpecError, which names `text` and what was expected."""
    size, _, period = text.partition("/")
    if period.strip() not in ("", "month", "day"):
        raise SpecError(f"{text!r}: expected {EXPECTED}")
    try:
        return Cap(bytes_of(size), "day" if period.strip() == "day" else "month")
    except SpecError as error:
        raise SpecError(f"{text!r}: expected {EXPECTED}") from error


class Used(NamedTuple):
    """Bytes on the wire, packet headers included."""

    sent: int = 0
    received: int = 0

    @property
    def both(self) -> int:
        return self.sent + self.received

    def and_also(self, other: Used) -> Used:
        return Used(self.sent + other.sent, self.received + other.received)


class TrafficLog:
    """The traffic of each day, kept in a file."""

    def __init__(self, path: Path) -> None:
        """A damaged file is set aside. Raises SpecError where it cannot be read."""
        self._path, self._write_at, self._unwritten = path, 0.0, 0
        self._days: dict[str, Used] = {}
        try:
            known = json.loads(path.read_text(encoding="utf-8"))
            self._days = {
                str(date.fromisoformat(day)): Used(int(sent), int(received)) for day, (sent, received) in known.items()
            }
        except FileNotFoundError:
            pass
        except OSError as error:
            raise SpecError(f"{path}: cannot be read ({error.strerror}); it counts your traffic") from error
        except (ValueError, TypeError, AttributeError):
            path.replace(path.with_suffix(".damaged"))

    def add(self, used: Used, today: date) -> None:
        if not used.both:
            return
        self._days[str(today)] = self._days.get(str(today), Used()).and_also(used)
        self._unwritten += used.both
        if time.monotonic() >= self._write_at or self._unwritten >= UNWRITTEN_MAX:
            self.write()

    def of(self, period: Literal["month", "day"], today: date) -> Used:
        """The traffic of this month or day."""
        begin = str(today)[: 7 if period == "month" else 10]
        total = Used()
        for day, used in self._days.items():
            if day.startswith(begin):
                total = total.and_also(used)
        return total

    def write(self) -> None:
        """A full disk does not stop a volunteer: counting continues in memory."""
        self._write_at, self._unwritten = time.monotonic() + WRITE_EVERY_S, 0
        self._days = dict(sorted(self._days.items())[-KEPT_DAYS:])
        with contextlib.suppress(OSError):
            write_atomically(self._path, strict_json(self._days).encode(), mode=0o600)


class Meter:
    """Counts what one node sends and receives."""

    def __init__(self, process: psutil.Process, root: Path) -> None:
        """root: where proc is mounted."""
        self._process, self._root = process, root
        self._all_before = bytes_of_all(root)
        self._counted, self._has_status = Used(), False
        self._recent: deque[tuple[float, int]] = deque(maxlen=5)  # (when, bytes since the one before)

    def on_event(self, event: Event) -> Used:
        """The traffic since the previous event."""
        if event["event"] == "started" and self._has_status:  # after a rollback the node counts from 0
            self._counted = Used()
        if "line_sent" not in event:
            return Used()
        self._has_status = True
        now = Used(event["line_sent"], event["line_received"])
        new = Used(max(0, now.sent - self._counted.sent), max(0, now.received - self._counted.received))
        self._counted = Used(max(now.sent, self._counted.sent), max(now.received, self._counted.received))
        self._recent.append((float(event["t"]), new.both))
        return new

    def poll(self) -> Used:
        """The new traffic while a node prepares, when it downloads data but reports nothing yet.

        Estimated as what the node writes, but no more than this machine's network devices have counted.
        """
        if self._has_status:
            return Used()
        with contextlib.suppress(psutil.Error, AttributeError, NotImplementedError):  # it has ended; no Linux
            written = self._process.io_counters().write_chars
            most = min(written, bytes_of_all(self._root) - self._all_before)
            new = Used(0, max(0, most - self._counted.received))
            self._counted = self._counted.and_also(new)
            self._recent.append((time.time(), new.both))
            return new
        return Used()

    def per_s(self) -> float:
        """The highest recent rate, in bytes per second."""
        pairs = zip(self._recent, list(self._recent)[1:], strict=False)
        return max((new / max(0.1, at - before) for (before, _), (at, new) in pairs), default=0.0)
