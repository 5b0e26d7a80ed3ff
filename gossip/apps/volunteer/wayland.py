"""Gets idle notifications from a Wayland compositor, such as KDE's, Sway or Hyprland.

Implements only the part of the wire format that ext-idle-notify-v1 needs. Messages consist of 32-bit words in native
byte order, and begin with an object id, a length and an opcode.
"""

import contextlib
import socket
import struct
import time
from pathlib import Path

from gossip.platforms.network import unix_socket

# The ids of the Wayland objects that this client uses. The protocol requires DISPLAY to be 1.
DISPLAY, REGISTRY, SYNC_CALLBACK, SEAT, NOTIFIER, IDLE_NOTIFICATION = range(1, 7)
INTERFACE_IDS = {"wl_seat": SEAT, "ext_idle_notifier_v1": NOTIFIER}
ANSWER_WITHIN_S = 0.3  # the socket timeout; a reply that takes longer is read during a later call
# Just after login, KDE's compositor (KWin) has created its socket but does not respond yet. A user who has just logged
# in is active, so an unresponsive compositor counts as user activity for this many seconds.
STARTUP_GRACE_S = 60.0
MESSAGES_BYTES_MAX = 1 << 16


Socket = tuple[Path, int]  # the path and its creation time in ns, since the next login reuses the path


def _sockets(runtime: Path) -> list[Socket]:
    """Return the sockets of the user's compositors."""
    sockets = []
    for path in sorted(runtime.glob("wayland-[0-9]*")):
        with contextlib.suppress(OSError):  # deleted meanwhile
            if path.is_socket():
                sockets.append((path, path.stat().st_mtime_ns))
    return sockets


class _UnsupportedError(Exception):
    """The compositor does not support idle notifications."""


class WaylandIdleMonitor:
    """A subscription to the compositor's idle notifications. Connects as soon as a compositor runs."""

    def __init__(self, runtime: Path, after_s: float) -> None:
        """Look for compositors in the folder `runtime`. The user counts as idle after `after_s` without input."""
        self._runtime = runtime
        self._after_s = after_s
        self._socket: socket.socket | None = None
        self._unsupported_compositors: set[Socket] = set()  # they send no idle notifications

    @property
    def has_compositor(self) -> bool:
        """Whether a compositor was running at the last `idle_seconds`. A crash can leave a dead socket behind."""
        return self._socket is not None or bool(self._unsupported_compositors)

    def idle_seconds(self) -> float | None:
        """Return `after_s` if the user is idle, 0 if active, and None if no compositor reports it."""
        try:
            if self._socket is None and not self._connect():
                return None
            assert self._socket is not None
            with contextlib.suppress(BlockingIOError, TimeoutError):
                while True:
                    self._read()
            self._socket.setblocking(False)
        except _UnsupportedError, struct.error:
            self._unsupported_compositors.add(self._display)
            self._close()
            return None
        except OSError, EOFError:
            self._close()
            return None
        if not self._is_subscribed and time.perf_counter() > self._connected_at + STARTUP_GRACE_S:
            return None
        return self._after_s if self._is_idle else 0.0

    def _connect(self) -> bool:
        """Connect to a compositor, and return whether there was one. May raise OSError."""
        displays = _sockets(self._runtime)
        self._unsupported_compositors &= set(displays)
        for display in displays:
            if display not in self._unsupported_compositors and self._open(display[0]):
                self._display = display
                self._connected_at = time.perf_counter()
                self._unread = b""
                self._is_idle = False
                self._is_subscribed = False
                # Our object id -> (name, interface) of each global that we need.
                self._globals: dict[int, tuple[int, str]] = {}
                self._send(DISPLAY, 1, REGISTRY)  # get_registry
                self._send(DISPLAY, 0, SYNC_CALLBACK)  # sync: the reply follows the announcements of all globals
                return True
        return False

    def _open(self, path: Path) -> bool:
        self._socket = unix_socket()
        self._socket.settimeout(ANSWER_WITHIN_S)
        try:
            self._socket.connect(str(path))
        except OSError:
            self._close()
        return self._socket is not None

    def _subscribe(self) -> None:
        """Request idle notifications, once all globals are announced. Raises _UnsupportedError or OSError."""
        assert self._socket is not None
        if len(self._globals) < len(INTERFACE_IDS):
            raise _UnsupportedError
        for object_id, (name, interface) in self._globals.items():
            self._send(REGISTRY, 0, name, interface, 1, object_id)  # bind
        self._send(NOTIFIER, 1, IDLE_NOTIFICATION, int(self._after_s * 1000), SEAT)  # get_idle_notification
        self._is_subscribed = True
        self._socket.setblocking(False)

    def _send(self, target: int, opcode: int, *values: int | str) -> None:
        assert self._socket is not None
        body = b""
        for value in values:
            if isinstance(value, str):
                data = value.encode() + b"\0"
                body += struct.pack("=I", len(data)) + data + bytes(-len(data) % 4)
            else:
                body += struct.pack("=I", value)
        self._socket.sendall(struct.pack("=II", target, (8 + len(body)) << 16 | opcode) + body)

    def _read(self) -> None:
        """Receive and handle the pending messages. Raises OSError, EOFError or _UnsupportedError."""
        assert self._socket is not None
        data = self._socket.recv(MESSAGES_BYTES_MAX)
        if not data:
            raise EOFError("the compositor has ended")
        self._unread += data
        while len(self._unread) >= 8:
            sender, size_and_opcode = struct.unpack_from("=II", self._unread)
            size = max(8, size_and_opcode >> 16)
            if len(self._unread) < size:
                return
            self._on_message(sender, size_and_opcode & 0xFFFF, self._unread[8:size])
            self._unread = self._unread[size:]

    def _on_message(self, sender: int, opcode: int, body: bytes) -> None:
        # Event 0 of the display is wl_display.error.
        if sender == DISPLAY and opcode == 0:
            raise _UnsupportedError
        if sender == REGISTRY and opcode == 0:  # global: name, interface, version
            name, length = struct.unpack_from("=II", body)
            interface = body[8 : 7 + length].decode(errors="replace")
            if interface in INTERFACE_IDS:
                self._globals.setdefault(INTERFACE_IDS[interface], (name, interface))
        elif sender == SYNC_CALLBACK:
            self._subscribe()
        elif sender == IDLE_NOTIFICATION:
            self._is_idle = opcode == 0  # event 0 is "idled" and event 1 is "resumed"

    def _close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
