"""Queries an X server for the time since the last input, through its MIT-SCREEN-SAVER extension."""

import contextlib
import io
import os
import re
import socket
import struct
from pathlib import Path

from gossip.platforms.network import unix_socket

ANSWER_WITHIN_S = 0.3
REPLY = 1  # the first byte of a reply; 0 marks an error, and higher values mark events
COOKIE = b"MIT-MAGIC-COOKIE-1"  # the name of the authentication protocol


def x11_idle_seconds(folder: Path) -> float | None:
    """Return the idle seconds from the first X server that reports them, or None. $DISPLAY is tried first.

    Args:
        folder: The folder with the servers' sockets, one per display.
    """
    match = re.fullmatch(r"(?:unix)?:(\d+)(?:\.\d+)?", os.environ.get("DISPLAY", ""))
    preferred_name = f"X{match[1]}" if match else ""
    for display in sorted(folder.glob("X[0-9]*"), key=lambda path: (path.name != preferred_name, path.name)):
        with contextlib.suppress(OSError, EOFError, struct.error), unix_socket() as server:
            server.settimeout(ANSWER_WITHIN_S)
            server.connect(str(display))
            idle_s = _query_idle_time(server, cookie_for(display.name[1:].encode(), _authority()))
            if idle_s is not None:
                return idle_s
    return None


def cookie_for(display: bytes, authority: bytes) -> bytes:
    """Return a display's authentication cookie, or b"" if there is none.

    Args:
        display: The display number.
        authority: The content of ~/.Xauthority, a sequence of (family, address, number, name, data) records.
    """
    file = io.BytesIO(authority)
    while file.read(2):  # skip the 2-byte family; each remaining field has a 2-byte length prefix
        _, number, name, data = (file.read(int.from_bytes(file.read(2), "big")) for _ in range(4))
        if name == COOKIE and number in (display, b"") and data:
            return data
    return b""


def _authority() -> bytes:
    try:
        return Path(os.environ.get("XAUTHORITY") or Path.home() / ".Xauthority").read_bytes()
    except OSError:
        return b""


def _query_idle_time(server: socket.socket, cookie: bytes) -> float | None:
    """Query the idle seconds in little-endian X11: connection setup, QueryExtension, then QueryInfo."""
    name = COOKIE if cookie else b""
    padded = name + bytes(-len(name) % 4) + cookie + bytes(-len(cookie) % 4)
    # Connection setup: "l" selects little-endian, and the protocol version is 11.0.
    server.sendall(struct.pack("<BxHHHHxx", ord("l"), 11, 0, len(name), len(cookie)) + padded)
    setup_status, _, size = struct.unpack("<B5sH", _receive(server, 8))
    setup = _receive(server, 4 * size)
    if setup_status != 1:  # 1 means success
        return None
    vendor_bytes, formats = struct.unpack_from("<16xH3xB", setup)
    # The screens follow a 32-byte header, the vendor name padded to 4 bytes, and 8 bytes per pixmap format.
    first_screen = 32 + -(-vendor_bytes // 4) * 4 + 8 * formats
    (root,) = struct.unpack_from("<I", setup, first_screen)  # the first screen's root window
    extension = b"MIT-SCREEN-SAVER"
    # Request 98 is QueryExtension. Request lengths are counted in 4-byte words.
    reply = _request(server, struct.pack("<BxHHxx", 98, 2 + len(extension) // 4, len(extension)) + extension)
    is_present = reply[8]
    opcode = reply[9]
    if not is_present:
        return None
    # The extension's request 1 is QueryInfo, which is 2 words long.
    reply = _request(server, struct.pack("<BBHI", opcode, 1, 2, root))
    return float(struct.unpack_from("<16xI", reply)[0]) / 1000  # ms since the last input


def _request(server: socket.socket, data: bytes) -> bytes:
    """Send a request and return its 32-byte reply. Raises EOFError if the server reports an error."""
    server.sendall(data)
    while True:
        reply = _receive(server, 32)
        if reply[0] == REPLY:
            return reply
        if reply[0] == 0:
            raise EOFError("the X server refuses the connection")


def _receive(server: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        part = server.recv(count - len(data))
        if not part:
            raise EOFError("the X server has closed the connection")
        data += part
    return data
