"""Treats a loop's early end as a vote to end the run, and tells such an end from an error or a signal."""

import dis
import inspect
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

WAIT_MIN_S = 60.0  # for the others' votes; a member that has trained for longer waits that long
NEAR_END_S = 600.0  # a member also waits while the run will end within this time
# A `break` or `return` drops its loop's iterator with one of these. An exception drops it where it is raised.
DROPPING_INSTRUCTIONS = ("POP_TOP", "POP_ITER")


def is_closed_by_break() -> bool:
    """Return whether a `break` or `return` is closing the calling generator, also through wrappers such as tqdm.

    Python closes a generator in the same way when an exception passes, so only the loop's current instruction tells.
    """
    frame: FrameType | None = sys._getframe(1).f_back
    while frame is not None:
        if dis.opname[frame.f_code.co_code[frame.f_lasti]] in DROPPING_INSTRUCTIONS:
            return True
        frame = frame.f_back if frame.f_code.co_flags & inspect.CO_GENERATOR else None
    return False


def is_worth_waiting(waited_s: float, trained_s: float, gained: float, remaining: float) -> bool:
    """Return whether a member that has voted should wait on, although the others have not followed it so far.

    Args:
        waited_s: The time since its vote.
        trained_s: How long it had been a member by then.
        gained: The share of the run that the others have made since the vote.
        remaining: The share that is left.
    """
    return waited_s < max(WAIT_MIN_S, trained_s) or remaining * waited_s < gained * max(NEAR_END_S, trained_s)


class _Wrapper:
    """A signal's handler that notes its calls, and passes them on."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self.handler = handler
        self.was_called = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.was_called = True
        self.handler(number, frame)


class StopSignals:
    """Notices Ctrl-C and SIGTERM, which a program may catch and answer with a `break`. Its handlers still run."""

    def __init__(self) -> None:
        self._wrappers: dict[int, _Wrapper] = {}  # by signal
        self._has_arrived_before = False  # at a wrapper that the program has replaced

    @property
    def has_arrived(self) -> bool:
        return self._has_arrived_before or any(wrapper.was_called for wrapper in self._wrappers.values())

    def watch(self) -> None:
        """Wrap the current handlers. Call it again now and then, since the program may set others."""
        if threading.current_thread() is not threading.main_thread():
            return
        for number in signal.SIGINT, signal.SIGTERM:
            if callable(handler := signal.getsignal(number)) and handler is not self._wrappers.get(number):
                self._has_arrived_before = self.has_arrived
                self._wrappers[number] = handler if isinstance(handler, _Wrapper) else _Wrapper(handler)
                signal.signal(number, self._wrappers[number])

    def close(self) -> None:
        for number, wrapper in self._wrappers.items():
            handler = wrapper.handler
            if signal.getsignal(number) is wrapper:
                with suppress(ValueError):  # on another thread, the wrapper stays
                    signal.signal(number, handler)
