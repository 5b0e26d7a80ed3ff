"""Asks a Wayland compositor to say when nobody has used keyboard and mouse for a while: KDE, Sway, Hyprland and others.

Speaks as much of Wayland's wire format as ext-idle-notify-v1 needs: 32-bit words in the machine's order, an object, a
length and an opcode before each message.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import time
from pathlib import Path

from gossip.platforms.network import unix_socket

DISPLAY, REGISTRY, SYNCED, SEAT, NOTIFIER, NOTICE = range(1, 7)  # ids of our objects; the first one is given
NAMES = {"wl_seat": SEAT, "ext_idle_notifier_v1": NOTIFIER}
ANSWER_WITHIN_S = 0.3  # a later answer is read at a later call
# KWin's socket exists before KWin serves it. Somebody has just logged in then, so silence counts as use for so long.
START_S = 60.0
MESSAGES_BYTES_MAX = 1 << 16


Socket = tuple[Path, int]  # a path, and when it was made (ns): after the next login another compositor has that path


def _sockets(runtime: Path) -> list[Socket]:
    """Those of the user's compositors."""
    found = []
    for path in sorted(runtime.glob("wayland-[0-9]*")):
        with contextlib.suppress(OSError):  # deleted meanwhile
            if path.is_socket():
                found.append((path, path.stat().st_mtime_ns))
    return found


class _RefusedError(Exception):
    """The compositor has answered, and does not tell of idleness."""


class IdleNotice:
    """A connection on which the compositor tells of idleness; made as soon as there is one."""

    def __init__(self, runtime: Path, after_s: float) -> None:
        """runtime: the user's folder of sockets. after_s: how long without input counts as idle."""
        self._runtime, self._after_s = runtime, after_s
        self._socket: socket.socket | None = None
        self._refused: set[Socket] = set()  # compositors that do not tell

    @property
    def has_compositor(self) -> bool:
        """Whether one ran at the last call of `since_input`. A socket alone may be left over from a crash."""
        return self._socket is not None or bool(self._refused)

    def since_input(self) -> float | None:
        """Seconds, as far as is known: 0 or `after_s`. None where no compositor tells."""
        try:
            if self._socket is None and not self._connect():
                return None
            assert self._socket is not None
            with contextlib.suppress(BlockingIOError, TimeoutError):
                while True:
                    self._read()
            self._socket.setblocking(False)
        except (_RefusedError, struct.error):
            self._refused.add(self._display)
            self._close()
            return None
        except (OSError, EOFError):
            self._close()
            return None
        if not self._is_synced and time.perf_counter() > self._connected_at + START_S:
            return None
        return self._after_s if self._is_idle else 0.0

    def _connect(self) -> bool:
        """False where there is no compositor to ask. Raises OSError."""
        displays = _sockets(self._runtime)
        self._refused &= set(displays)
        for display in displays:
            if display not in self._refused and self._open(display[0]):
                self._display, self._connected_at = display, time.perf_counter()
                self._unread, self._is_idle, self._is_synced = b"", False, False
                self._names: dict[
                    int, tuple[int, str]
                ] = {}  # of the globals that we need: (name, interface), by our id
                self._send(DISPLAY, 1, REGISTRY)  # get_registry
                self._send(DISPLAY, 0, SYNCED)  # sync: answered once all globals are named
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
        """Once all globals are named. Raises _RefusedError, OSError."""
        assert self._socket is not None
        if len(self._names) < len(NAMES):
            raise _RefusedError
        for number, (name, interface) in self._names.items():
            self._send(REGISTRY, 0, name, interface, 1, number)  # bind
        self._send(NOTIFIER, 1, NOTICE, int(self._after_s * 1000), SEAT)  # get_idle_notification
        self._is_synced = True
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
        """Take what has come. Raises OSError, EOFError, _RefusedError."""
        assert self._socket is not None
        data = self._socket.recv(MESSAGES_BYTES_MAX)
        if not data:
            raise EOFError("the compositor has ended")
        self._unread += data
        while len(self._unread) >= 8:
            sender, word = struct.unpack_from("=II", self._unread)
            size = max(8, word >> 16)
            if len(self._unread) < size:
                return
            self._on_message(sender, word & 0xFFFF, self._unread[8:size])
            self._unread = self._unread[size:]

    def _on_message(self, sender: int, opcode: int, body: bytes) -> None:
        if sender == DISPLAY and opcode == 0:
            raise _RefusedError
        if sender == REGISTRY and opcode == 0:  # global: name, interface, version
            name, length = struct.unpack_from("=II", body)
            interface = body[8 : 7 + length].decode(errors="replace")
            if interface in NAMES:
                self._names.setdefault(NAMES[interface], (name, interface))
        elif sender == SYNCED:
            self._subscribe()
        elif sender == NOTICE:
            self._is_idle = opcode == 0  # idled, or else resumed

    def _close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
