"""Asks a Wayland compositor to say when nobody has used keyboard and mouse for a while: KDE, Sway, Hyprland and others.

Speaks as much of Wayland's wire format as ext-idle-notify-v1 needs: 32-bit words in the machine's order, an object, a
length and an opcode before each message.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from pathlib import Path

DISPLAY, REGISTRY, SYNCED, SEAT, NOTIFIER, NOTICE = range(1, 7)  # ids of our objects; the first one is given
NAMES = {"wl_seat": SEAT, "ext_idle_notifier_v1": NOTIFIER}
ANSWER_WITHIN_S = 0.3
MESSAGES_BYTES_MAX = 1 << 16


def displays(runtime: Path) -> list[Path]:
    """The sockets of the user's compositors."""
    return sorted(path for path in runtime.glob("wayland-[0-9]*") if path.is_socket())


class IdleNotice:
    """A connection on which the compositor tells of idleness; made as soon as there is one."""

    def __init__(self, runtime: Path, after_s: float) -> None:
        """runtime: the user's folder of sockets. after_s: how long without input counts as idle."""
        self._runtime, self._after_s = runtime, after_s
        self._socket: socket.socket | None = None
        self._refused: set[str] = set()  # compositors that do not tell

    def since_input(self) -> float | None:
        """Seconds, as far as is known: 0 or `after_s`. None where no compositor tells."""
        try:
            if self._socket is None and not self._connect():
                return None
            assert self._socket is not None
            self._socket.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                while True:
                    self._read()
        except (OSError, EOFError, struct.error):
            self._close()
            return None
        return self._after_s if self._is_idle else 0.0

    def _connect(self) -> bool:
        """False where there is no compositor to ask. Raises OSError, EOFError."""
        display = next((path for path in displays(self._runtime) if path.name not in self._refused), None)
        if display is None:
            return False
        self._refused.add(display.name)  # until it has answered
        self._unread, self._is_idle, self._is_synced = b"", False, False
        self._names: dict[int, tuple[int, str]] = {}  # of the globals that we need: (name, interface), by our id
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(ANSWER_WITHIN_S)
        self._socket.connect(str(display))
        self._send(DISPLAY, 1, REGISTRY)  # get_registry
        self._send(DISPLAY, 0, SYNCED)  # sync: answered once all globals are named
        while not self._is_synced:
            self._read()
        if len(self._names) < len(NAMES):
            raise EOFError("it does not tell of idleness")
        for number, (name, interface) in self._names.items():
            self._send(REGISTRY, 0, name, interface, 1, number)  # bind
        self._send(NOTIFIER, 1, NOTICE, int(self._after_s * 1000), SEAT)  # get_idle_notification
        self._refused.remove(display.name)
        return True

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
        """Take what has come. Raises BlockingIOError, EOFError."""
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
            raise EOFError("the compositor refuses")
        if sender == REGISTRY and opcode == 0:  # global: name, interface, version
            name, length = struct.unpack_from("=II", body)
            interface = body[8 : 7 + length].decode(errors="replace")
            if interface in NAMES:
                self._names.setdefault(NAMES[interface], (name, interface))
        elif sender == SYNCED:
            self._is_synced = True
        elif sender == NOTICE:
            self._is_idle = opcode == 0  # idled, or else resumed

    def _close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
