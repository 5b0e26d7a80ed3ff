"""Keeps the machine from sleeping during training, since operating systems do not count CPU load as activity.

The screen still turns off and locks. Every system drops our request to stay awake when our process ends or crashes.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

if sys.platform == "win32":
    from gossip.platforms import windows

CAFFEINATE = "/usr/bin/caffeinate"
APPLICATION, REASON = "gossip", "Training a model"  # desktops show these to the user
# Timeout of a D-Bus call. It is long because the node may run at the lowest CPU priority, and only a background thread
# waits for the reply.
BUS_TIMEOUT_S = 25.0
# D-Bus methods, as (service, object path, method).
GNOME_INHIBIT = ("org.gnome.SessionManager", "/org/gnome/SessionManager", "org.gnome.SessionManager.Inhibit")
KDE_INHIBIT = (
    "org.freedesktop.PowerManagement",
    "/org/freedesktop/PowerManagement/Inhibit",
    "org.freedesktop.PowerManagement.Inhibit.Inhibit",
)
NAME_HAS_OWNER = ("org.freedesktop.DBus", "/org/freedesktop/DBus", "org.freedesktop.DBus.NameHasOwner")
GNOME_NO_WINDOW, GNOME_SUSPEND_FLAG = 0, 4


def inhibit_sleep() -> AbstractContextManager[None]:
    """Return a context in which this machine stays awake. Entering it may block, or raise OSError."""
    if sys.platform == "win32":
        return windows.inhibit_sleep(REASON)
    return inhibit_macos_sleep() if sys.platform == "darwin" else inhibit_desktop_sleep()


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
        with contextlib.suppress(OSError), self._inhibit():  # failure is normal: servers have no desktop to ask
            released.wait()


def _is_on_battery_with_modern_standby() -> bool:
    """Windows then ends all requests to stay awake five minutes after the sleep timeout; see PowerSetRequest."""
    if sys.platform == "win32" and windows.has_modern_standby():
        import psutil

        return (battery := psutil.sensors_battery()) is not None and battery.power_plugged is False
    return False


@contextlib.contextmanager
def inhibit_macos_sleep() -> Iterator[None]:
    """Run caffeinate. It gets its own session so that Ctrl-C does not end it, since training may continue."""
    command = [CAFFEINATE, "-i", "-w", str(os.getpid())]  # prevents idle sleep until this process ends
    null = subprocess.DEVNULL
    with subprocess.Popen(command, stdin=null, stdout=null, stderr=null, start_new_session=True) as process:
        try:
            yield
        finally:
            process.kill()


@contextlib.contextmanager
def inhibit_desktop_sleep() -> Iterator[None]:
    """Ask a Linux desktop not to suspend. The request lasts as long as the connection to its bus."""
    from gossip.platforms.dbus import session_bus

    with contextlib.closing(session_bus(BUS_TIMEOUT_S)) as bus:
        try:
            bus(*GNOME_INHIBIT, APPLICATION, GNOME_NO_WINDOW, REASON, GNOME_SUSPEND_FLAG)
        except OSError:
            # Fall back to KDE's interface, except on Xfce. There the same call would also stop the screen from locking.
            if bus(*NAME_HAS_OWNER, "org.xfce.PowerManager"):
                raise
            bus(*KDE_INHIBIT, APPLICATION, REASON)
        yield
