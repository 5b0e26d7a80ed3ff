"""Keeps the machine from sleeping during training, since operating systems do not count CPU load as activity.

The screen still turns off and locks. Every system drops our request to stay awake when our process ends or crashes.
"""

import contextlib
import os
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

if sys.platform == "win32":
    from gossip.platforms import windows

REASON = "Training a model"  # Windows shows this to the user


@contextlib.contextmanager
def inhibit_sleep() -> Iterator[None]:
    """Keep this machine awake in this context, if its system lets us. Entering it may block."""
    from wakepy import keep

    # On Xfce this request also stops the screen from locking. wakepy knows that, but cannot see Xfce from a service.
    omitted = ["org.freedesktop.PowerManagement"] if shutil.which("xfce4-power-manager") else None
    with keep.running(on_fail="pass", omit=omitted), contextlib.ExitStack() as requests:
        if sys.platform == "win32":
            with contextlib.suppress(OSError):  # wakepy's request does not cover Modern Standby
                requests.enter_context(windows.require_execution(REASON))
        yield


class WakeLock:
    """Inhibits sleep from a background thread, so that a refusal or a hung desktop never affects the caller.

    Does nothing if GOSSIP_KEEP_AWAKE is 0.
    """

    def __init__(self, inhibit: Callable[[], AbstractContextManager[None]] = inhibit_sleep) -> None:
        self._inhibit = inhibit
        self._is_enabled = os.environ.get("GOSSIP_KEEP_AWAKE", "").strip() != "0"
        self._released: threading.Event | None = None  # None unless the lock is held

    def warning(self) -> str:
        """Return a line for the user if this machine is known to sleep in spite of the lock, or else ""."""
        if not (self._is_enabled and _is_on_battery_with_modern_standby()):
            return ""
        return (
            "on battery, Windows puts this machine to sleep even while it trains. Plug it in, or set the screen and "
            "sleep timeouts to Never"
        )

    def set_held(self, is_held: bool) -> None:
        """Acquire or release the lock. Repeating a call has no effect."""
        if is_held and self._is_enabled and self._released is None:
            self._released = threading.Event()
            with contextlib.suppress(RuntimeError):  # the process may start no more threads
                threading.Thread(target=self._hold, args=(self._released,), name="awake", daemon=True).start()
        elif not is_held and self._released is not None:
            self._released.set()
            self._released = None

    def _hold(self, released: threading.Event) -> None:
        # Training does not depend on this, and wakepy passes on any error of a desktop that has gone away.
        with contextlib.suppress(Exception), self._inhibit():
            released.wait()


def _is_on_battery_with_modern_standby() -> bool:
    """Windows then ends all requests to stay awake five minutes after the sleep timeout; see PowerSetRequest."""
    if sys.platform == "win32" and windows.has_modern_standby():
        import psutil

        return (battery := psutil.sensors_battery()) is not None and battery.power_plugged is False
    return False
