"""Asks other programs of this machine over D-Bus: methods that take texts, and their answers.

Speaks the little of the D-Bus specification that this needs, so that no library has to be installed. Knows nothing of
who is asked.
"""

from __future__ import annotations

import os
import re
import socket
import struct
import time
from collections.abc import Callable
from typing import Any

Ask = Callable[..., Any]
"""(service, path, "interface.method", *texts) -> the answer's first value. Raises OSError where nobody answers."""

ANSWER_WITHIN_S = 0.3  # those asked are on this machine; a guest that waits for them cannot make way meanwhile
SILENT_FOR_S = 60.0  # a bus that gave no answer in time is left alone for so long
MESSAGE_BYTES_MAX = 1 << 20
REPLY, ERROR = 2, 3
NO_AUTO_START = 2  # asks only who runs already
_NUMBERS = {"y": "B", "n": "h", "q": "H", "i": "i", "u": "I", "b": "I", "x": "q", "t": "Q", "d": "d", "h": "I"}


def system_bus() -> Bus:
    """The machine's: logind, NetworkManager."""
    return Bus(os.environ.get("DBUS_SYSTEM_BUS_ADDRESS") or "unix:path=/run/dbus/system_bus_socket")


def session_bus() -> Bus:
    """The user's: the desktop."""
    runtime = os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.getuid()}"
    return Bus(os.environ.get("DBUS_SESSION_BUS_ADDRESS") or f"unix:path={runtime}/bus")


def get(ask: Ask, service: str, path: str, interface: str, name: str) -> Any:
    """A property's value. Raises OSError."""
    return ask(service, path, "org.freedesktop.DBus.Properties.Get", interface, name)


class Bus:
    """A connection that is made when something is asked, and again after it broke. Calling it is an `Ask`."""

    def __init__(self, address: str) -> None:
        found = re.search(r"unix:(?:[^;]*,)?(path|abstract)=([^,;]+)", address)
        self._place = found and ("\0" if found[1] == "abstract" else "") + found[2]
        self._socket: socket.socket | None = None
        self._serial = 0
        self._again_at = 0.0

    def __call__(self, service: str, path: str, method: str, *texts: str) -> Any:
        if time.monotonic() < self._again_at:
            raise TimeoutError("no answer over D-Bus a moment ago")
        try:
            if self._socket is None:
                self._socket = self._connect()
                self._call("org.freedesktop.DBus", "/org/freedesktop/DBus", "org.freedesktop.DBus.Hello")
            return self._call(service, path, method, *texts)
        except (TimeoutError, EOFError, struct.error, LookupError, ValueError, RecursionError) as error:
            self.close()
            self._again_at = time.monotonic() + SILENT_FOR_S
            raise OSError(f"no answer over D-Bus: {error}") from error
        except (ConnectionError, FileNotFoundError):
            self.close()
            raise

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _connect(self) -> socket.socket:
        if not self._place:
            raise FileNotFoundError("no D-Bus on this machine")
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.settimeout(ANSWER_WITHIN_S)
            connection.connect(self._place)
            connection.sendall(b"\0AUTH EXTERNAL " + str(os.getuid()).encode().hex().encode() + b"\r\n")
            if not connection.recv(1024).startswith(b"OK"):
                raise ConnectionRefusedError("D-Bus does not let this user in")
            connection.sendall(b"BEGIN\r\n")
        except OSError:
            connection.close()
            raise
        return connection

    def _call(self, service: str, path: str, method: str, *texts: str) -> Any:
        assert self._socket is not None
        self._serial += 1
        self._socket.sendall(message(self._serial, service, path, method, *texts))
        while True:
            head = self._receive(16)
            order = "<" if head[:1] == b"l" else ">"
            body_bytes, _, fields_bytes = struct.unpack_from(f"{order}III", head, 4)
            fields_end = -(-fields_bytes // 8) * 8
            if body_bytes + fields_end > MESSAGE_BYTES_MAX:
                raise ValueError(f"a message of {body_bytes + fields_end} bytes")
            data = head + self._receive(fields_end + body_bytes)
            fields = dict(Reader(data, order, 12).value("a(yv)"))
            if head[1] in (REPLY, ERROR) and fields.get(5) == self._serial:
                values = Reader(data[16 + fields_end :], order).values(fields.get(8, ""))
                if head[1] == ERROR:
                    raise OSError(f"{fields.get(4, 'an error')}: {' '.join(map(str, values))}")
                return values[0] if values else None

    def _receive(self, count: int) -> bytes:
        assert self._socket is not None
        data = b""
        while len(data) < count:
            part = self._socket.recv(count - len(data))
            if not part:
                raise EOFError("the connection was closed")
            data += part
        return data


def message(serial: int, service: str, path: str, method: str, *texts: str) -> bytes:
    """A method call in bytes. Each value begins at a multiple of its size, texts at one of 4."""
    interface, _, member = method.rpartition(".")
    fields, body = bytearray(), bytearray()
    for code, kind, value in ((1, b"o", path), (2, b"s", interface), (3, b"s", member), (6, b"s", service)):
        fields += bytes(-len(fields) % 8) + bytes((code, 1)) + kind + b"\0" + _text(value)
    if texts:
        fields += bytes(-len(fields) % 8) + bytes((8, 1)) + b"g\0" + bytes((len(texts),)) + b"s" * len(texts) + b"\0"
    for text in texts:
        body += bytes(-len(body) % 4) + _text(text)
    head = struct.pack("<cBBBIII", b"l", 1, NO_AUTO_START, 1, len(body), serial, len(fields))
    return head + fields + bytes(-len(fields) % 8) + body


def _text(value: str) -> bytes:
    data = value.encode()
    return struct.pack("<I", len(data)) + data + b"\0"


class Reader:
    """Reads values of any type, by their signature."""

    def __init__(self, data: bytes, order: str, at: int = 0) -> None:
        """order: "<" or ">", of the bytes in a number."""
        self._data, self._order, self._at = data, order, at

    def values(self, signature: str) -> list[Any]:
        found = []
        while signature:
            length = _length(signature)
            found.append(self.value(signature[:length]))
            signature = signature[length:]
        return found

    def value(self, kind: str) -> Any:
        """kind: the signature of one value."""
        match kind[0]:
            case "s" | "o":
                return self._text(self._number("I"))
            case "g":
                return self._text(self._number("B"))
            case "v":
                return self.value(self.value("g"))
            case "(" | "{":
                self._align(8)
                return tuple(self.values(kind[1:-1]))
            case "a":
                size = self._number("I")
                self._align(8 if kind[1] in "({xtd" else 1)  # also where the array is empty
                end, items = self._at + size, []
                while self._at < end:
                    items.append(self.value(kind[1:]))
                return dict(items) if kind[1] == "{" else items
            case "b":
                return bool(self._number("I"))
            case _:
                return self._number(_NUMBERS[kind])

    def _align(self, size: int) -> None:
        self._at += -self._at % size

    def _number(self, code: str) -> Any:
        size = struct.calcsize(f"={code}")
        self._align(size)
        (number,) = struct.unpack_from(self._order + code, self._data, self._at)
        self._at += size
        return number

    def _text(self, length: int) -> str:
        text = self._data[self._at : self._at + length].decode()
        self._at += length + 1  # a NUL follows
        return text


def _length(signature: str) -> int:
    """How long the first type of a signature is: "a{sv}" in "a{sv}u"."""
    if signature[0] == "a":
        return 1 + _length(signature[1:])
    depth = 0
    for at, letter in enumerate(signature):
        depth += (letter in "({") - (letter in ")}")
        if depth == 0:
            return at + 1
    raise ValueError(f"signature {signature!r}")
