"""When a person last used this machine: judged by input, never by CPU load.

Each question is one function: seconds since the last input, or None where its source cannot tell. Desktops know about
keyboard and mouse, but none of these sources is there on every machine.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from gossip.apps.volunteer.dbus import Call, get
from gossip.apps.volunteer.wayland import IdleNotice
from gossip.apps.volunteer.x11 import since_x_input
from gossip.platforms.desktop import since_system_input

IDLE_AFTER_S = 300.0  # without input: as long as desktops wait before they turn off the screen
LOGIND = "org.freedesktop.login1"
MUTTER = "org.gnome.Mutter.IdleMonitor"
IN_USE = 0.0
TERMINALS = ("pts/[0-9]*", "tty[1-9]*", "ttys[0-9][0-9][0-9]")  # in /dev; the last are those of macOS


class Terminals:
    """Input at any terminal, ssh included.

    The kernel notes when a program has last read from a terminal: at once after 8 s of silence, then every 8 s
    (tty_update_time in drivers/tty/tty_io.c). That is a time of day, so it is compared with the wall clock only when it
    is new, and ages by the monotonic clock from then on.
    """

    def __init__(self, root: Path) -> None:
        """root: where dev is."""
        self._folder = root / "dev"
        self._seen: dict[Path, tuple[float, float, float]] = {}  # (access time, its age when first seen, when that was)

    def since_input(self, now: float) -> float | None:
        """now: unix seconds."""
        before, self._seen, at = self._seen, {}, time.perf_counter()
        for terminal in (path for pattern in TERMINALS for path in self._folder.glob(pattern)):
            with contextlib.suppress(OSError):  # closed meanwhile
                read_at, known = terminal.stat().st_atime, before.get(terminal)
                self._seen[terminal] = (
                    known if known and known[0] == read_at else (read_at, max(0.0, now - read_at), at)
                )
        return min((age_s + (at - seen_at) for _, age_s, seen_at in self._seen.values()), default=None)


def since_gnome_input(call: Call) -> float | None:
    """Under GNOME, with X and with Wayland. call: the user's bus."""
    try:
        return float(call(MUTTER, "/org/gnome/Mutter/IdleMonitor/Core", f"{MUTTER}.GetIdletime")) / 1000
    except OSError:
        return None


def since_idle_hint(call: Call, now: float) -> float | None:
    """On all desktops of this machine that tell logind when nobody is there. call: the system's bus. now: unix seconds.

    A desktop that has never said so says nothing: some never do.
    """
    found = []
    with contextlib.suppress(OSError):
        for _, _, _, _, path in call(LOGIND, "/org/freedesktop/login1", f"{LOGIND}.Manager.ListSessions"):
            with contextlib.suppress(OSError):  # the session has ended
                kind, is_idle, since_us = (
                    get(call, LOGIND, path, f"{LOGIND}.Session", name) for name in ("Type", "IdleHint", "IdleSinceHint")
                )
                if kind in ("x11", "wayland", "mir") and since_us:
                    # It has called itself idle only after some minutes without input.
                    found.append(max(0.0, now - since_us / 1e6) + IDLE_AFTER_S if is_idle else IN_USE)
    return min(found, default=None)


class Presence:
    """Asks all sources, and takes the latest input."""

    def __init__(self, root: Path, runtime: Path, system: Call, session: Call) -> None:
        """root: where dev and tmp are. runtime: the user's folder of sockets. system, session: the two buses."""
        self._root, self._system, self._session = root, system, session
        self._terminals = Terminals(root)
        self._notice = IdleNotice(runtime, IDLE_AFTER_S)
        self.sees_desktop = False  # whether any source reports keyboard and mouse input

    def since_input(self, now: float) -> float | None:
        """Seconds; None where nothing here can tell. now: unix seconds."""
        desktop = self._since_desktop_input(now)
        self.sees_desktop = desktop is not None
        known = [each for each in (self._terminals.since_input(now), desktop) if each is not None]
        return min(known, default=None)

    def _since_desktop_input(self, now: float) -> float | None:
        """By the most exact source that answers: the hint comes last, since a desktop may forget to take it back."""
        sources: tuple[Callable[[], float | None], ...] = (
            since_system_input,
            lambda: since_gnome_input(self._session),
            self._notice.since_input,
            # Under Wayland, the X server sees only what is typed into X programs.
            lambda: None if self._notice.has_compositor else since_x_input(self._root / "tmp/.X11-unix"),
            lambda: since_idle_hint(self._system, now),
        )
        return next((found for source in sources if (found := source()) is not None), None)
