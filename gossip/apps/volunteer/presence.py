"""Measures how long the user has been idle, from keyboard and mouse input and never from CPU load.

Several sources are queried (terminals, GNOME, Wayland, X11 and logind), because no single source exists on every
machine. Each returns the seconds since the last input, or None if it is unavailable.
"""

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from gossip.apps.volunteer.wayland import WaylandIdleMonitor
from gossip.apps.volunteer.x11 import x11_idle_seconds
from gossip.platforms.dbus import Call, get
from gossip.platforms.desktop import seconds_since_user_input

IDLE_AFTER_S = 300.0  # about as long as desktops wait before they turn off the screen
LOGIND = "org.freedesktop.login1"
MUTTER = "org.gnome.Mutter.IdleMonitor"
IDLE_S_IN_USE = 0.0  # the idle time of a session that is in use
TERMINALS = ("pts/[0-9]*", "tty[1-9]*", "ttys[0-9][0-9][0-9]")  # patterns in /dev; the last one is for macOS


class Terminals:
    """Detects input at any terminal, including ssh sessions.

    The kernel updates a terminal's access time when a program reads from it, at most every 8 s (tty_update_time in
    drivers/tty/tty_io.c). We compare a new access time with the wall clock once, and then track its age with the
    monotonic clock, so that clock changes have no effect.
    """

    def __init__(self, root: Path) -> None:
        """Watch the terminals in `root`/dev."""
        self._folder = root / "dev"
        # Terminal -> (access time, age of that access when first seen, monotonic time when first seen).
        self._accesses: dict[Path, tuple[float, float, float]] = {}

    def idle_seconds(self, now: float) -> float | None:
        """Return the seconds since the last terminal input, or None without terminals. `now` is the Unix time."""
        previous = self._accesses
        self._accesses = {}
        monotonic_now = time.perf_counter()
        for terminal in (path for pattern in TERMINALS for path in self._folder.glob(pattern)):
            with contextlib.suppress(OSError):  # closed meanwhile
                read_at = terminal.stat().st_atime
                record = previous.get(terminal)
                self._accesses[terminal] = (
                    record if record and record[0] == read_at else (read_at, max(0.0, now - read_at), monotonic_now)
                )
        return min((age_s + (monotonic_now - seen_at) for _, age_s, seen_at in self._accesses.values()), default=None)


def gnome_idle_seconds(call: Call) -> float | None:
    """Return the idle seconds according to GNOME, under X or Wayland. `call` is the session bus."""
    try:
        return float(call(MUTTER, "/org/gnome/Mutter/IdleMonitor/Core", f"{MUTTER}.GetIdletime")) / 1000
    except OSError:
        return None


def logind_idle_seconds(call: Call, now: float) -> float | None:
    """Return the idle seconds according to the idle hints that desktops send to logind.

    Sessions that have never sent a hint are ignored, because some desktops never do.

    Args:
        call: The system bus.
        now: The Unix time.
    """
    idle_times = []
    with contextlib.suppress(OSError):
        for _, _, _, _, path in call(LOGIND, "/org/freedesktop/login1", f"{LOGIND}.Manager.ListSessions"):
            with contextlib.suppress(OSError):  # the session has ended
                kind, is_idle, since_us = (
                    get(call, LOGIND, path, f"{LOGIND}.Session", name) for name in ("Type", "IdleHint", "IdleSinceHint")
                )
                if kind in ("x11", "wayland", "mir") and since_us:
                    # A desktop sets the hint only after several minutes without input, so add that delay.
                    idle_times.append(max(0.0, now - since_us / 1e6) + IDLE_AFTER_S if is_idle else IDLE_S_IN_USE)
    return min(idle_times, default=None)


class UserIdleMonitor:
    """Combines all sources to find the most recent user input."""

    def __init__(self, root: Path, runtime: Path, system: Call, session: Call) -> None:
        """Set up the sources.

        Args:
            root: The folder that contains dev and tmp.
            runtime: The user's runtime folder, which holds the desktop's sockets.
            system: The system bus.
            session: The session bus.
        """
        self._root = root
        self._system_bus = system
        self._session_bus = session
        self._terminals = Terminals(root)
        self._wayland = WaylandIdleMonitor(runtime, IDLE_AFTER_S)
        self.detects_desktop_input = False  # whether any source reports keyboard and mouse input

    def idle_seconds(self, now: float) -> float | None:
        """Return the seconds since the last input, or None if no source knows. `now` is the Unix time."""
        desktop = self._desktop_idle_seconds(now)
        self.detects_desktop_input = desktop is not None
        idle_times = [seconds for seconds in (self._terminals.idle_seconds(now), desktop) if seconds is not None]
        return min(idle_times, default=None)

    def _desktop_idle_seconds(self, now: float) -> float | None:
        """Query the most precise available source. logind's hint is last, since desktops may fail to clear it."""
        sources: tuple[Callable[[], float | None], ...] = (
            seconds_since_user_input,
            lambda: gnome_idle_seconds(self._session_bus),
            self._wayland.idle_seconds,
            # Under Wayland, the X server sees only what is typed into X programs.
            lambda: None if self._wayland.has_compositor else x11_idle_seconds(self._root / "tmp/.X11-unix"),
            lambda: logind_idle_seconds(self._system_bus, now),
        )
        for source in sources:
            idle_s = source()
            if idle_s is not None:
                return idle_s
        return None
