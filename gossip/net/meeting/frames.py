"""What a node and a meeting point say to each other, and its form in bytes.

A frame is one byte for its kind, one for the length of its body, and the body. Later versions may append to a body.
A relay connection to the same port begins with another byte (opening.py). Frames are not encrypted: they hold
public keys, addresses and one-time tokens. Knows bytes, no sockets.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Iterator
from dataclasses import astuple, dataclass

from gossip.errors import PeerError

MAGIC = b"gsmt\x01"  # the last byte is the version
BODY_BYTES_MAX = 128
TOKEN_BYTES = 16
NO_PLACE = bytes(18)
NOT_THERE, BUSY, NO_RELAY = 1, 2, 3  # codes of a Refusal


@dataclass(frozen=True, slots=True)
class Hello:
    """From the node, first."""

    magic: bytes = MAGIC


@dataclass(frozen=True, slots=True)
class Challenge:
    """The answer to Hello. key: an X25519 key that the point has made for this connection. seen: the node's place."""

    magic: bytes
    key: bytes
    seen: bytes


@dataclass(frozen=True, slots=True)
class Register:
    """From the node: calls for `key` are to come here. proof: see proof.py."""

    key: bytes
    proof: bytes


@dataclass(frozen=True, slots=True)
class Accepted:
    """The answer to Register."""


@dataclass(frozen=True, slots=True)
class Call:
    """From the node. number: above 0; the answer repeats it. caller: a claim, which CURVE checks later."""

    number: int
    caller: bytes
    callee: bytes


@dataclass(frozen=True, slots=True)
class Introduction:
    """To both ends of a call, each with a token of its own. number: 0 for the callee.

    place: of the other end; NO_PLACE if it uses another IP version.
    """

    number: int
    token: bytes
    peer: bytes
    place: bytes


@dataclass(frozen=True, slots=True)
class Refusal:
    """The answer to a Call or RelayRequest that fails."""

    number: int
    code: int


@dataclass(frozen=True, slots=True)
class RelayRequest:
    """From the caller, when it gives up the direct link."""

    number: int
    token: bytes


@dataclass(frozen=True, slots=True)
class RelayOffer:
    """To both ends of a call: open a relay connection with this token."""

    token: bytes


@dataclass(frozen=True, slots=True)
class KeepAlive:
    """From the node, and back."""


Frame = Hello | Challenge | Register | Accepted | Call | Introduction | Refusal | RelayRequest | RelayOffer | KeepAlive

_LAYOUTS: dict[type[Frame], tuple[int, struct.Struct]] = {
    Hello: (0x81, struct.Struct("!5s")),
    Challenge: (0x82, struct.Struct("!5s32s18s")),
    Register: (0x83, struct.Struct("!32s32s")),
    Accepted: (0x84, struct.Struct("!")),
    Call: (0x85, struct.Struct("!I32s32s")),
    Introduction: (0x86, struct.Struct("!I16s32s18s")),
    Refusal: (0x87, struct.Struct("!IB")),
    RelayRequest: (0x88, struct.Struct("!I16s")),
    RelayOffer: (0x89, struct.Struct("!16s")),
    KeepAlive: (0x8A, struct.Struct("!")),
}
_BY_KIND = {kind: (frame_type, layout) for frame_type, (kind, layout) in _LAYOUTS.items()}


def encode(frame: Frame) -> bytes:
    kind, layout = _LAYOUTS[type(frame)]
    return bytes((kind, layout.size)) + layout.pack(*astuple(frame))


class Parser:
    """Cuts a stream into frames. Between two feeds it keeps less than one frame."""

    def __init__(self) -> None:
        self._unread = bytearray()

    def feed(self, data: bytes) -> Iterator[Frame]:
        """The frames that `data` completes. Raises PeerError (MALFORMED, OVERSIZED), after which the stream is lost."""
        unread = self._unread
        unread += data
        while unread:
            if unread[0] not in _BY_KIND:
                raise PeerError("MALFORMED", f"no frame is of kind {unread[0]}")
            if len(unread) < 2:
                return
            (frame_type, layout), length = _BY_KIND[unread[0]], unread[1]
            if not layout.size <= length <= BODY_BYTES_MAX:
                code = "OVERSIZED" if length > BODY_BYTES_MAX else "MALFORMED"
                raise PeerError(code, f"{length} bytes for a {frame_type.__name__}, which has {layout.size}")
            if len(unread) < 2 + length:
                return
            fields = layout.unpack_from(unread, 2)
            del unread[: 2 + length]
            yield frame_type(*fields)


def place_of(ip: ipaddress.IPv4Address | ipaddress.IPv6Address, port: int) -> bytes:
    """An IP address and a port in 18 bytes. IPv4 is mapped into IPv6 (RFC 4291, section 2.5.5.2)."""
    return (bytes(10) + b"\xff\xff" + ip.packed)[-16:] + port.to_bytes(2)


def address_of(place: bytes) -> str:
    """IP:PORT of a place; "" for one that no TCP connection can come from, such as NO_PLACE."""
    ip6, port = ipaddress.IPv6Address(place[:16]), int.from_bytes(place[16:])
    ip = ip6.ipv4_mapped or ip6
    if not port or ip.is_unspecified or ip.is_multicast:
        return ""
    return f"{ip}:{port}" if ip.version == 4 else f"[{ip}]:{port}"
