"""Detects that a library's training loop has ended without notice, as after Ctrl-C or an error.

Hugging Face's Trainer and Keras do not call their callbacks then. In a notebook the process lives on, and would remain
a member. Its shard of the data would stay assigned to it, and nobody would train on that shard.
"""

import sys
import threading
from collections.abc import Callable
from types import FrameType

POLL_EVERY_S = 1.0


class LoopWatch(threading.Thread):
    """A thread that calls `on_end` once a running function has returned, unless `stop` was called."""

    def __init__(self, frame: FrameType, on_end: Callable[[], None]) -> None:
        """Start watching `frame`, which must be on the calling thread's stack."""
        super().__init__(target=self._watch, args=(on_end,), name="gossip-watch", daemon=True)
        self._frame: FrameType | None = frame
        self._loop_thread = threading.get_ident()
        self._stopped = threading.Event()
        self.start()

    def stop(self) -> None:
        self._stopped.set()

    def has_loop_ended(self) -> bool:
        current = sys._current_frames().get(self._loop_thread)
        while current is not None and current is not self._frame:
            current = current.f_back
        return current is None

    def _watch(self, on_end: Callable[[], None]) -> None:
        while not self._stopped.wait(POLL_EVERY_S):
            if self.has_loop_ended():
                on_end()
                break
        self._frame = None  # a frame keeps its function's variables alive


def wait_for_ended_loops() -> None:
    """Wait until the members of all loops that have ended have left, so that a new loop can continue their runs."""
    for thread in threading.enumerate():
        if isinstance(thread, LoopWatch) and thread.has_loop_ended():
            thread.join()


def caller_outside(module: str) -> FrameType:
    """Return the frame of the nearest caller outside both gossip and the named module."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith((module, "gossip.")):
        frame = frame.f_back
    return frame
