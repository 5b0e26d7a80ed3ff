"""Handles stop requests, such as Ctrl-C and SIGTERM, with Python signal handlers on all operating systems.

On Windows, only Ctrl-C is a native signal. This module turns Ctrl-Break, the closing of the console and
`processes.ask_to_stop` into SIGTERM. These emulated signals do not interrupt system calls: the handler runs when the
main thread next wakes.
"""

import contextlib
import functools
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

if sys.platform == "win32":
    from gossip.platforms import windows


@contextlib.contextmanager
def on_signals(handler: Callable[[int, Any], object], *numbers: int) -> Iterator[None]:
    """Install `handler` for the given signals while the context lasts. Only the main thread may call this."""
    if signal.SIGTERM in numbers:
        receive_stop_requests()
    previous_handlers = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, previous_handler in previous_handlers.items():
            signal.signal(number, previous_handler)


@contextlib.contextmanager
def ctrl_c_deferred() -> Iterator[None]:
    """Defer the first Ctrl-C to the end of the context. A second Ctrl-C acts immediately. Any thread may call this."""
    handler = signal.getsignal(signal.SIGINT)
    presses = 0
    if not callable(handler) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def on_ctrl_c(number: int, frame: Any) -> None:
        nonlocal presses
        presses += 1
        if presses > 1:
            handler(number, frame)

    try:
        with on_signals(on_ctrl_c, signal.SIGINT):
            yield
    finally:
        if presses == 1:
            handler(signal.SIGINT, None)


def signal_main_thread(number: int) -> None:
    """Have the main thread run a signal's handler. Except on Windows, that interrupts its sleep."""
    if sys.platform == "win32":
        signal.raise_signal(number)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, number)


def hangup_signals() -> tuple[int, ...]:
    """Return the signals that a closed terminal sends: SIGHUP, or none on Windows and under nohup."""
    if sys.platform == "win32":
        return ()
    return () if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (signal.SIGHUP,)


@functools.cache
def receive_stop_requests() -> None:
    """On Windows, begin to turn the requests to stop into SIGTERM."""
    if sys.platform == "win32":
        windows.on_console_events(_on_console_event)
        if event := windows.create_event(windows.STOP_EVENT.format(pid=os.getpid())):
            threading.Thread(target=_wait_for_requests, args=(event,), name="stop requests", daemon=True).start()


if sys.platform == "win32":

    def _wait_for_requests(event: int) -> None:
        while windows.wait_for_event(event):
            if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
                # The C library's default handler would exit with status 3, which gossip uses for "the run is already
                # finished".
                os._exit(128 + signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)

    def _on_console_event(event: int) -> bool:
        if event < windows.CTRL_BREAK_EVENT or not callable(signal.getsignal(signal.SIGTERM)):
            return False
        signal.raise_signal(signal.SIGTERM)
        # When the console closes, Windows ends the process as soon as this handler returns, or after 5 s. So block, to
        # give the main thread time to shut down.
        if event >= windows.CTRL_CLOSE_EVENT:
            threading.Event().wait()
        return True
