"""Writes and reads events.jsonl, the event log of a run. history.py aggregates the events.

A line is one JSON object with `t` (unix seconds), `node` (the node's name), `event`, and fields.
"""

import os
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, Protocol

from gossip.errors import GossipError, cause
from gossip.node.history import NOTABLE_EVENTS, RECORD_POINTS, Event, older_files, parse_event
from gossip.node.thinning import thinned_lines
from gossip.platforms.files import replace_file
from gossip.util.atomic_files import write_atomically
from gossip.util.strict_json import strict_json


class Console(Protocol):
    """Displays a run's progress, either on a terminal or through a pipe to the parent process."""

    def say(self, line: str) -> None: ...
    def on_ticket(self, ticket: str) -> None:
        """Show the ticket with which other nodes can join. A ticket works like a password, so it is never logged."""

    def on_event(self, event: Event) -> None: ...
    def on_warm_up(self, done: int, total: int, name: str) -> None: ...


class Silent:
    """A Console that shows nothing, for use in notebooks and scripts."""

    def say(self, line: str) -> None: ...
    def on_ticket(self, ticket: str) -> None: ...
    def on_event(self, event: Event) -> None: ...
    def on_warm_up(self, done: int, total: int, name: str) -> None: ...


# Maximum number of lines per second for events of the same name. A busy node averages with peers hundreds of times a
# second, and an attacker could cause an event for every byte sent to us. Without a limit, the log could grow by
# gigabytes a day. Omitted events are counted.
EVENTS_PER_S_MAX = 10


# Size at which events.jsonl is rotated. A busy node writes that much in half an hour. With the previous file and the
# thinned beginning, a member's record takes about 20 MB however long it runs, and is read in about a second.
FILE_BYTES_MAX = 8 * 2**20
RETRY_BYTES = 64 << 10  # the log grows by so much before a rotation that has failed is tried again
OTHER_LINES_KEPT = 1_000  # of the events that are neither curves nor notable, such as exchanges


class Lines(Protocol):
    """A text stream to which events are written."""

    def write(self, line: str, /) -> object: ...
    def flush(self) -> None: ...


class EventFile:
    """events.jsonl with log rotation. events.1.jsonl is the previous file, and events.2.jsonl all before it, thinned.

    Each new file begins with the latest `started` event of every node, so each file alone tells which nodes there are.
    """

    def __init__(self, path: Path, bytes_max: int = FILE_BYTES_MAX) -> None:
        """Open `path` for appending. If a killed process left an incomplete last line, start a new line.

        Raises:
            OSError: If the file cannot be opened.
        """
        self._path = path
        self._bytes_max = bytes_max
        self._started_lines: dict[str, str] = {}  # the latest `started` line of each node
        self._file = path.open("ab", buffering=0)
        self._bytes = self._file.tell()
        if self._bytes:
            with path.open("rb") as existing_file:
                existing_file.seek(-1, os.SEEK_END)
                if existing_file.read() != b"\n":
                    self._append("\n")

    def write(self, line: str) -> None:
        """Append one event, including its newline. Raises OSError, or ValueError if the file is closed."""
        if self._bytes + len(line) > self._bytes_max and self._bytes:
            self._rotate()
        self._append(line)
        event = parse_event(line) if '"event":"started"' in line else None
        if event:
            self._started_lines[event["node"]] = line

    def flush(self) -> None:
        """Does nothing: the file is unbuffered."""

    def close(self) -> None:
        self._file.close()

    def _append(self, line: str) -> None:
        data = line.encode()
        self._file.write(data)
        self._bytes += len(data)

    def _rotate(self) -> None:
        self._file.close()
        self._bytes -= RETRY_BYTES  # in case it fails
        full = self._path.with_suffix(".full")  # the temporary name of the file that has reached the size limit
        try:
            self._path.replace(full)  # rename the current file first, so that no older file is lost on failure
            beginning, previous = older_files(self._path)
            if previous.exists():
                # If it cannot be renamed, fail before its events are copied, or they would be there twice.
                previous.replace(previous.with_suffix(".full")).replace(previous)
                write_atomically(
                    beginning, thinned_log(file.read_bytes() for file in (beginning, previous) if file.exists())
                )
            full.replace(previous)
        # Windows cannot rename a file that another program has open. A later write tries the rotation again.
        except OSError as error:
            if full.exists():
                replace_file(full, self._path)
            if isinstance(error, PermissionError):
                return
            raise
        finally:
            self._file = self._path.open("ab", buffering=0)
        self._bytes = 0
        for line in self._started_lines.values():
            self._append(line)


def thinned_log(parts: Iterable[bytes]) -> bytes:
    """Return what is kept of these parts of a log once they are old."""
    lines = thinned_lines(b"".join(parts), NOTABLE_EVENTS, RECORD_POINTS, OTHER_LINES_KEPT)
    return b"".join(line + b"\n" for line in lines)


class EventLog:
    """Writes one line per event and flushes it immediately, so that the log of a killed node is complete.

    At most EVENTS_PER_S_MAX events with the same name and field names are written per second. The next such event
    gives the number of omitted events in its `left_out` field.

    A full disk does not stop training: the first failed write is reported on the console. Events that cannot be written
    are dropped, and counted in `dropped`.
    """

    def __init__(self, stream: Lines, node: str, wall_clock: Callable[[], float], console: Console) -> None:
        self._stream = stream
        self._node = node
        self._wall_clock = wall_clock
        self._console = console
        self.dropped = 0
        self._current_second = 0
        self._counts_this_second: Counter[tuple[str, ...]] = Counter()  # by the name and the fields' names
        self._omitted_counts: Counter[tuple[str, ...]] = Counter()

    def __call__(self, name: str, fields: dict[str, Any]) -> None:
        event = self._event(name, fields)
        if not self._exceeds_rate(event):
            self._write(event)
            self._console.on_event(event)

    def record(self, name: str, fields: dict[str, Any]) -> None:
        """Write an event without showing it. The caller limits the rate."""
        self._write(self._event(name, fields))

    def _event(self, name: str, fields: dict[str, Any]) -> Event:
        return {"t": round(self._wall_clock(), 4), "node": self._node, "event": name, **fields}

    def _write(self, event: Event) -> None:
        try:
            self._stream.write(strict_json(event) + "\n")
            self._stream.flush()
        except (OSError, ValueError) as error:
            if self.dropped == 0:
                self._console.say(
                    f"cannot write events any more ({cause(error)}); training continues without an event log"
                )
            self.dropped += 1

    def _exceeds_rate(self, event: Event) -> bool:
        kind = (event["event"], *event)
        second = int(event["t"])
        if second != self._current_second:
            self._current_second = second
            self._counts_this_second.clear()
        self._counts_this_second[kind] += 1
        if self._counts_this_second[kind] > EVENTS_PER_S_MAX:
            self._omitted_counts[kind] += 1
            return True
        if left_out := self._omitted_counts.pop(kind, 0):
            event["left_out"] = left_out
        return False


def read_events(path: Path, *, with_older: bool = True, names: Collection[str] = ()) -> Iterator[Event]:
    """Yield the events of a run in the order they were written. A line truncated by a crash is skipped.

    Args:
        path: The run's events.jsonl.
        with_older: Whether to include the rotated files events.2.jsonl and events.1.jsonl.
        names: If not empty, yield only events with these names. This is fast, since other lines are not parsed.

    Raises:
        GossipError: If a file cannot be read.
    """
    quoted = [f'"{name}"' for name in names]
    older = [file for file in older_files(path) if file.exists()] if with_older else []
    for file in (*older, path):
        try:
            lines = file.open(encoding="utf-8", errors="replace")
        except OSError as error:
            raise unreadable_log_error(file, error) from error
        with lines:
            for line in lines:
                if names and not any(name in line for name in quoted):
                    continue
                event = parse_event(line)
                if event is not None and (not names or event["event"] in names):
                    yield event


def unreadable_log_error(events: Path, error: OSError) -> GossipError:
    """Return the error to raise for an event log that cannot be read."""
    return GossipError(f"{events}: cannot be read ({error.strerror}); it is the run's event log")
