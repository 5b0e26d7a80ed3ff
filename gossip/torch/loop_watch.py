"""Notices that somebody else's training loop has ended silently, as after Ctrl-C or an error.

Hugging Face's Trainer tells its callbacks nothing then. A notebook's process lives on, and its member would too: the
others would leave it a part of the data on which nobody trains.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from types import FrameType

POLL_EVERY_S = 1.0


class LoopWatch:
    """Calls `on_end`, on a thread of its own, once a function that runs now has returned, unless `stop` was called."""

    def __init__(self, frame: FrameType, on_end: Callable[[], None]) -> None:
        """frame: the function's, on this thread."""
        self._stopped = threading.Event()
        arguments = (frame, threading.get_ident(), on_end)
        threading.Thread(target=self._watch, args=arguments, name="gossip-watch", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _watch(self, frame: FrameType, thread: int, on_end: Callable[[], None]) -> None:
        while not self._stopped.wait(POLL_EVERY_S):
            current = sys._current_frames().get(thread)
            while current is not None and current is not frame:
                current = current.f_back
            if current is None:
                on_end()
                return


def caller_outside(module: str) -> FrameType:
    """The frame of the nearest caller that belongs neither to gossip's hooks nor to this module, given by its name."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith((module, "gossip.torch.")):
        frame = frame.f_back
    return frame
