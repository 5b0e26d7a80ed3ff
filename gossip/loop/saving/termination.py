"""Lets a member save before its process ends: on SIGTERM, and at an exit that skips the end of its `with` block.

Slurm, torchrun and `gossip stop` send SIGTERM to the program itself. Its default action is put off until the next step
has ended, or for a few seconds if no step does. A handler of the program's own is called at once, and decides whether
the program ends.
"""

import atexit
import os
import signal
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from gossip.platforms.signals import receive_stop_requests, signal_main_thread

STEP_WITHIN_S = 3.0  # Slurm, Docker and the clouds allow 10 to 30 seconds in all


class Termination:
    """Calls `save(is_ending)` before the process ends, from its creation until `close`.

    Only a member on the main thread gets signals. Without `save`, as on the ranks that must finish the first one's
    step, SIGTERM is only delayed.
    """

    def __init__(self, save: Callable[[bool], object] | None = None) -> None:
        self._save = weakref.WeakMethod(save) if save else lambda: None  # a forgotten member must not be kept alive
        self._pid = os.getpid()
        self._previous: Any = signal.getsignal(signal.SIGTERM)
        self._is_requested = self._is_ending = self._is_closed = False
        if threading.current_thread() is threading.main_thread() and self._previous not in (None, signal.SIG_IGN):
            receive_stop_requests()
            signal.signal(signal.SIGTERM, self._on_signal)
        atexit.register(self._on_exit)

    def on_step(self) -> None:
        """Act on a signal that has arrived."""
        if self._is_requested and callable(self._previous):
            self._is_requested = False
            self._call_save(is_ending=False)
        elif self._is_requested:
            self._end()

    def close(self) -> None:
        """Stop watching, after the member has saved. A signal that was put off now ends the process."""
        self._is_closed = True
        atexit.unregister(self._on_exit)
        if signal.getsignal(signal.SIGTERM) == self._on_signal:
            with suppress(ValueError):  # on another thread, the handler stays and passes signals on
                signal.signal(signal.SIGTERM, self._previous)
        if self._is_requested and not callable(self._previous):
            self._end()

    def _on_signal(self, number: int, frame: Any) -> None:
        is_repeated, self._is_requested = self._is_requested, True
        if callable(self._previous):
            self._previous(number, frame)
        elif is_repeated or self._is_closed or os.getpid() != self._pid:
            self._end()
        else:
            timer = threading.Timer(STEP_WITHIN_S, signal_main_thread, (signal.SIGTERM,))
            timer.daemon = True
            timer.start()

    def _end(self) -> None:
        if self._is_ending:
            return
        self._is_ending = True
        try:
            self._call_save(is_ending=True)
        finally:
            with suppress(ValueError):
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                signal.raise_signal(signal.SIGTERM)
            os._exit(128 + signal.SIGTERM)  # a container's first process has no default action

    def _on_exit(self) -> None:
        self._call_save(is_ending=True)

    def _call_save(self, *, is_ending: bool) -> None:
        if (save := self._save()) is not None and os.getpid() == self._pid and not self._is_closed:
            save(is_ending)
