"""Encodes and parses the preamble of a relay connection: a marker and a one-time token.

The relay server (the meeting point) removes the preamble from the stream, and sends no reply.

Two writers share the connection: libzmq writes the signature of its wire protocol (ZMTP), and our code writes the
preamble. Either may arrive first. libzmq sends nothing more until the peer answers.

libzmq's SOCKS5 client could send the token instead, but is not safe with an untrusted proxy: in version 4.3.5, a
fragmented reply overruns its buffer. This module does no I/O.
"""

from gossip.errors import PeerError
from gossip.swarm.net.meeting.frames import TOKEN_BYTES

_MARKER = b"\x80gsmt"
_PREAMBLE_BYTES = len(_MARKER) + TOKEN_BYTES
# The first byte and the length of the ZMTP signature (ZeroMQ RFC 23).
_SIGNATURE = 0xFF
_SIGNATURE_BYTES = 10
_BUFFERED_BYTES_MAX = 64  # a whole ZMTP greeting
FIRST_BYTES = (_MARKER[0], _SIGNATURE)  # no control frame begins with one of these


def relay_preamble(token: str) -> bytes:
    """Return the bytes that a node writes into a new relay connection. `token` is in hexadecimal."""
    return _MARKER + bytes.fromhex(token)


class PreambleReader:
    """Extracts the token from a relay connection, and buffers its other bytes until the peer connects."""

    def __init__(self) -> None:
        self.buffered = b""  # bytes to forward once the peer connects
        self._has_token = False

    def feed(self, data: bytes) -> bytes:
        """Append `data` to the stream. Return the token if `data` completes it, else b"".

        Raises:
            PeerError: MALFORMED if there is no token; OVERSIZED if too much arrives before the peer connects.
        """
        self.buffered += data
        token = b"" if self._has_token else self._extract_token()
        if len(self.buffered) > _BUFFERED_BYTES_MAX:
            raise PeerError("OVERSIZED", "too much data before the peer has connected")
        return token

    def _extract_token(self) -> bytes:
        start = _SIGNATURE_BYTES if self.buffered.startswith(bytes([_SIGNATURE])) else 0
        preamble = self.buffered[start : start + _PREAMBLE_BYTES]
        if not _MARKER.startswith(preamble[: len(_MARKER)]):
            raise PeerError("MALFORMED", "a relay connection without a token")
        if len(preamble) < _PREAMBLE_BYTES:
            return b""
        self.buffered = self.buffered[:start] + self.buffered[start + _PREAMBLE_BYTES :]
        self._has_token = True
        return preamble[len(_MARKER) :]
