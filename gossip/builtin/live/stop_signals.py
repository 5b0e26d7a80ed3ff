"""Handles requests to stop a node: SIGINT, SIGTERM, a closed terminal, or the exit of the launcher that started it."""

import contextlib
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import NoReturn

from gossip.errors import NetworkError
from gossip.platforms.pipes import redirect_to_null, standard_input
from gossip.platforms.signals import hangup_signals, on_signals

SHOW_CURSOR = b"\x1b[?25h"  # terminal code; the live table hides the cursor


def on_standard_input(stop: StopButton) -> bool:
    """Read the launcher's pipe on stdin. Return True if it sent data; at end of file, request a shutdown."""
    if standard_input().read():
        return True
    stop.press("the launcher has exited")
    return False


def wait_to_be_stopped() -> NoReturn:
    """Do nothing until SIGINT or SIGTERM comes, then end the process with status 0."""
    wakeup_reader, wakeup_writer = socket.socketpair()
    wakeup_writer.setblocking(False)
    signal.set_wakeup_fd(wakeup_writer.fileno())  # signal.pause() would miss a signal that comes just before it
    with on_signals(lambda number, frame: None, signal.SIGINT, signal.SIGTERM):
        print("this node is idle until it is stopped", flush=True)
        wakeup_reader.recv(1)
    sys.exit(0)


class StopButton(contextlib.ExitStack):
    """Turns SIGINT and SIGTERM into a graceful shutdown.

    `arm` installs the signal handlers, and `press` requests the shutdown. Until `arm` is called, these signals end the
    process immediately, since there is nothing to save yet.
    """

    def __init__(self) -> None:
        super().__init__()
        self.reason: str | None = None
        self.pressed_at: float | None = None  # the monotonic time of the first shutdown request, in seconds
        self._wake: Callable[[], None] | None = None

    def arm(self, wake: Callable[[], None]) -> None:
        """Install the handlers. The first signal starts a graceful shutdown and calls `wake`; a second exits at once.

        Python delivers signals only to the main thread. A node on another thread stops only at the swarm owner's
        command, or at the end of its run.
        """
        self._wake = wake
        if threading.current_thread() is threading.main_thread():
            self.enter_context(on_signals(self._on_signal, signal.SIGINT, signal.SIGTERM, *hangup_signals()))

    def press(self, reason: str) -> None:
        """Request an orderly shutdown. Raises NetworkError before `arm`, when there is nothing to shut down."""
        self.pressed_at = self.pressed_at or time.perf_counter()
        self.reason = self.reason or reason
        if self._wake is None:
            raise NetworkError(f"{reason}: this node was still starting")
        self._wake()

    def _on_signal(self, signal_number: int, frame: object) -> None:
        if signal_number in hangup_signals():  # the terminal is gone, so the next print would fail
            redirect_to_null(1)
            redirect_to_null(2)
        if self.reason is not None:
            os.write(2, SHOW_CURSOR + b"\nstopped at once\n" if os.isatty(2) else b"stopped at once\n")
            os._exit(128 + signal_number)
        self.press(f"stopped by {signal.Signals(signal_number).name}")
