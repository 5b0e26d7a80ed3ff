"""Messages to the deploying machine: progress, heartbeats, and one answer or error.

Each message is a line that begins with REPLY_PREFIX, so that the output of a login script is not mistaken for a
message.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import sys
import time

REPLY_PREFIX = "@gossip "
HEARTBEAT_S = 10.0  # interval between heartbeats; the deploying machine gives up after a minute of silence


def send_reply(**fields: object) -> None:
    """Send a message to the deploying machine.

    A lost connection is ignored, so that an installation in progress completes and need not be repeated.
    """
    with contextlib.suppress(OSError):
        sys.stdout.write("\n" + REPLY_PREFIX + json.dumps(fields) + "\n")
        sys.stdout.flush()


def has_hung_up() -> bool:
    """Wait half a second at most, and return whether the other end has closed the connection."""
    readable, _, _ = select.select([sys.stdin], [], [], 0.5)
    return bool(readable) and not os.read(sys.stdin.fileno(), 4096)


class Heartbeat:
    """Sends a heartbeat every HEARTBEAT_S, provided that it is called often during a long action."""

    def __init__(self) -> None:
        self._next_beat_at = time.perf_counter() + HEARTBEAT_S

    def __call__(self) -> None:
        if time.perf_counter() > self._next_beat_at:
            self._next_beat_at = time.perf_counter() + HEARTBEAT_S
            send_reply(alive=1)
