"""Counts the network traffic of `gossip volunteer` across restarts, so that a daily or monthly cap can be enforced."""

import calendar
import contextlib
import itertools
import json
import time
from collections import deque
from datetime import date, datetime, timedelta
from pathlib import Path
from typing import Literal, NamedTuple

from gossip.errors import SpecError
from gossip.node.early_traffic import EarlyTraffic
from gossip.node.history import Event
from gossip.util.atomic_files import write_atomically
from gossip.util.strict_json import strict_json
from gossip.util.units import parse_byte_size

EXPECTED_FORMAT = 'a size for each month or day, such as "5GB/month" or "200MB/day"'
SHUTDOWN_TRAFFIC_S = 3.0  # a node may keep sending and receiving for this long after it is asked to stop
RUNNING_MARGIN = 0.002  # a running node is stopped when only this fraction of the cap is left
START_MARGIN = 0.02  # share of a cap that must be left to start a node; with less, joining alone could use it up
CAP_MIN = 5e6  # bytes
RETENTION_DAYS = 62
WRITE_EVERY_S = 10.0
UNWRITTEN_BYTES_MAX = 10_000_000  # at most this many counted bytes are lost in a power cut


class Cap(NamedTuple):
    """A traffic limit on both directions together, since providers count both."""

    bytes: float
    period: Literal["month", "day"]

    def next_period_start(self, today: date) -> datetime:
        """Return the start of the next period."""
        last_day = today if self.period == "day" else today.replace(day=calendar.monthrange(today.year, today.month)[1])
        return datetime.combine(last_day + timedelta(days=1), datetime.min.time())


def parse_traffic_cap(text: str) -> Cap:
    """Parse a traffic cap such as "5GB/month". Raises SpecError if it is invalid."""
    size, _, period = text.partition("/")
    if period.strip() in ("", "month", "day"):
        with contextlib.suppress(SpecError):
            return Cap(parse_byte_size(size), "day" if period.strip() == "day" else "month")
    raise SpecError(f"{text!r}: expected {EXPECTED_FORMAT}")


class ByteCounts(NamedTuple):
    """Bytes on the wire, packet headers included."""

    sent: int = 0
    received: int = 0

    @property
    def total(self) -> int:
        return self.sent + self.received

    def plus(self, other: ByteCounts) -> ByteCounts:
        return ByteCounts(self.sent + other.sent, self.received + other.received)


class TrafficLog:
    """The traffic of each day, kept in a file."""

    def __init__(self, path: Path) -> None:
        """Load the log. A damaged file is renamed, and an unreadable one raises SpecError."""
        self._path = path
        self._next_write_at = 0.0
        self._unwritten_bytes = 0
        self._days: dict[str, ByteCounts] = {}
        try:
            saved_days = json.loads(path.read_text(encoding="utf-8"))
            self._days = {  # version 0.3.0 may have left a negative count
                str(date.fromisoformat(day)): ByteCounts(max(0, int(sent)), max(0, int(received)))
                for day, (sent, received) in saved_days.items()
            }
        except FileNotFoundError:
            pass
        except OSError as error:
            raise SpecError(
                f"{path}: cannot be read ({error.strerror}); it is the record of the traffic used so far"
            ) from error
        except ValueError, TypeError, AttributeError:
            path.replace(path.with_suffix(".damaged"))

    def add(self, traffic: ByteCounts, today: date) -> None:
        if not traffic.total:
            return
        self._days[str(today)] = self._days.get(str(today), ByteCounts()).plus(traffic)
        self._unwritten_bytes += traffic.total
        if time.perf_counter() >= self._next_write_at or self._unwritten_bytes >= UNWRITTEN_BYTES_MAX:
            self.write()

    def usage(self, period: Literal["month", "day"], today: date) -> ByteCounts:
        """Return the traffic of the current month or day."""
        date_prefix = str(today)[: 7 if period == "month" else 10]  # YYYY-MM or YYYY-MM-DD
        days = [traffic for day, traffic in self._days.items() if day.startswith(date_prefix)]
        return ByteCounts(sum(traffic.sent for traffic in days), sum(traffic.received for traffic in days))

    def write(self) -> None:
        """Save the log. If that fails, for example on a full disk, counting continues in memory."""
        self._next_write_at = time.perf_counter() + WRITE_EVERY_S
        self._unwritten_bytes = 0
        self._days = dict(sorted(self._days.items())[-RETENTION_DAYS:])
        with contextlib.suppress(OSError):
            write_atomically(self._path, strict_json(self._days).encode(), mode=0o600)


class Meter:
    """Counts one node's traffic from its own reports, since interface counters include other programs."""

    def __init__(self, run_dir: Path) -> None:
        """Create the meter for the node in `run_dir`, before that node starts."""
        self._early_traffic = EarlyTraffic(run_dir)
        self._early_traffic.request()
        self._counted = ByteCounts()
        self._has_status = False
        # Status events come once a second, which is too rare while the rate of training's traffic is unknown.
        self._polled_statuses_left = 2
        self._recent: deque[tuple[float, float, int]] = deque(maxlen=5)  # (unix time, monotonic time, new bytes)

    def on_event(self, event: Event) -> ByteCounts:
        """Return the traffic since the previous event. "line_sent" and "line_received" are totals on the wire."""
        # A rollback to a checkpoint restarts the node, which resets its byte counters.
        if event["event"] == "started" and self._has_status:
            self._counted = ByteCounts()
            self._polled_statuses_left = 0
        if "line_sent" not in event:
            return ByteCounts()
        self._has_status = True
        if self._polled_statuses_left and event.get("step"):
            self._polled_statuses_left -= 1
        if not self._polled_statuses_left:
            self._early_traffic.end()
        return self._count(ByteCounts(event["line_sent"], event["line_received"]), float(event["t"]))

    def poll(self) -> ByteCounts:
        """Return the new traffic of a node that is downloading, or has only just begun to train."""
        if not self._polled_statuses_left:
            return ByteCounts()
        return self._count(ByteCounts(*self._early_traffic.read()), time.time())

    def close(self) -> ByteCounts:
        """Return the uncounted traffic of a node that has exited."""
        uncounted_traffic = self.poll()
        self._early_traffic.end()
        return uncounted_traffic

    def _count(self, total: ByteCounts, logged_at: float) -> ByteCounts:
        delta = ByteCounts(max(0, total.sent - self._counted.sent), max(0, total.received - self._counted.received))
        self._counted = self._counted.plus(delta)
        self._recent.append((logged_at, time.perf_counter(), delta.total))
        return delta

    def bytes_per_s(self) -> float:
        """Return the highest recent rate, in bytes per second.

        Each interval is the longer of its wall-clock and monotonic durations, because events may be read in a burst and
        the wall clock may be set back.
        """
        rates = (
            delta / max(0.1, logged_at - previous_logged_at, read_at - previous_read_at)
            for (previous_logged_at, previous_read_at, _), (logged_at, read_at, delta) in itertools.pairwise(
                self._recent
            )
        )
        return max(rates, default=0.0)
