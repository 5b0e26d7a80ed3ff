"""Sends a node's events as JSON lines through a pipe to its launcher, the parent process that started it."""

import time

from gossip.node.history import Event
from gossip.platforms.pipes import PipeWriter
from gossip.util.strict_json import strict_json

# These events are never sent, because hundreds occur per second. The node's own events.jsonl has them.
HIGH_RATE_EVENTS = ("exchange_mixed", "exchange_answered", "exchange_skipped")

# Events that the launcher needs. They are buffered while the pipe is full, up to a limit. All other events report
# progress, and may be dropped, because newer ones follow.
ESSENTIAL_EVENTS = ("ticket", "started", "ready", "training", "command", "evaluated", "finding", "finished")
BUFFERED_BYTES_MAX = 1 << 20


class LauncherPipeConsole:
    """The console of a node that a launcher has started. It writes only events to standard output.

    A launcher that does not read, for instance because it is suspended with Ctrl-Z, never blocks its nodes. While the
    pipe is full, events are buffered or dropped. The next event that is sent holds the number of dropped events in its
    field `missed`.
    """

    def __init__(self, fd: int = 1) -> None:
        self._fd = fd
        self._buffer = bytearray()  # bytes that the pipe has not accepted yet
        self._dropped_event_count = 0

    def __enter__(self) -> LauncherPipeConsole:
        self._pipe = PipeWriter(self._fd)
        return self

    def __exit__(self, *_: object) -> None:
        """Send the buffered events. The node has ended, so it may wait for the launcher now."""
        self._pipe.finish(self._buffer)

    def say(self, line: str) -> None:
        """Do nothing, because the launcher reads only events."""

    def on_ticket(self, ticket: str) -> None:
        self.on_event({"event": "ticket", "node": "", "ticket": ticket})

    def on_notice(self, line: str) -> None:
        self.on_event({"t": time.time(), "event": "notice", "node": "", "line": line})

    def on_warm_up(self, done: int, total: int, name: str) -> None:
        """Do nothing, because the launcher has already compiled the kernels."""

    def on_event(self, event: Event) -> None:
        name = event["event"]
        if name in HIGH_RATE_EVENTS:
            return
        is_flushed = self._flush()
        if not is_flushed and (name not in ESSENTIAL_EVENTS or len(self._buffer) > BUFFERED_BYTES_MAX):
            self._dropped_event_count += 1
            return
        if self._dropped_event_count:
            event = event | {"missed": self._dropped_event_count}
            self._dropped_event_count = 0
        self._buffer += strict_json(event).encode() + b"\n"
        self._flush()

    def _flush(self) -> bool:
        """Write the buffered events. Returns False if the pipe is full."""
        while self._buffer:
            try:
                del self._buffer[: self._pipe.write(self._buffer)]
            except BlockingIOError:
                return False
            except ConnectionError:
                self._buffer.clear()  # the launcher has ended; this node ends too, because its standard input closes
        return True
