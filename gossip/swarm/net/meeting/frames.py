"""Defines and encodes the frames that a node and a meeting point exchange.

A frame is one byte for its kind, one for the length of its body, and the body. Later versions may append to a body.
Relay connections use the same port, and are recognised by their first byte (opening.py). Frames are not encrypted: they
hold only public keys, addresses and one-time tokens. This module does no I/O.
"""

import ipaddress
import struct
from collections.abc import Iterator
from dataclasses import astuple, dataclass

from gossip.errors import PeerError

MAGIC = b"gsmt\x01"  # the last byte is the version
BODY_BYTES_MAX = 128
TOKEN_BYTES = 16
NO_ADDRESS = bytes(18)
# Codes of a Refusal.
NOT_THERE = 1  # the callee is not registered
BUSY = 2
NO_RELAY = 3


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame that a node sends."""

    magic: bytes = MAGIC


@dataclass(frozen=True, slots=True)
class Challenge:
    """The answer to Hello.

    Attributes:
        key: An X25519 public key that the meeting point has generated for this connection.
        observed_address: The node's packed address, as the meeting point observes it.
    """

    magic: bytes
    key: bytes
    observed_address: bytes


@dataclass(frozen=True, slots=True)
class Register:
    """A node's request to receive the calls for `key`. `proof` shows that it owns the key (proof.py)."""

    key: bytes
    proof: bytes


@dataclass(frozen=True, slots=True)
class Accepted:
    """The answer to Register."""


@dataclass(frozen=True, slots=True)
class Call:
    """A node's request to be introduced to another node.

    Attributes:
        number: A positive request id, which the answer repeats.
        caller: The public key that the caller claims to have. The CURVE handshake verifies it later.
        callee: The public key of the node to reach.
    """

    number: int
    caller: bytes
    callee: bytes


@dataclass(frozen=True, slots=True)
class Introduction:
    """Tells each end of a call about the other end.

    Attributes:
        number: The call's request id; 0 for the callee.
        token: A one-time relay token, different for each end.
        peer: The other end's public key.
        peer_address: The other end's packed address; NO_ADDRESS if it uses another IP version.
    """

    number: int
    token: bytes
    peer: bytes
    peer_address: bytes


@dataclass(frozen=True, slots=True)
class Refusal:
    """The answer to a Call or RelayRequest that fails. `number` is that request's id."""

    number: int
    code: int


@dataclass(frozen=True, slots=True)
class RelayRequest:
    """The caller's request for a relay, sent when the direct connection has failed. `number` is the request's id."""

    number: int
    token: bytes


@dataclass(frozen=True, slots=True)
class RelayOffer:
    """Tells each end of a call to open a relay connection with this token."""

    token: bytes


@dataclass(frozen=True, slots=True)
class KeepAlive:
    """Keeps an idle connection open. The node sends it, and the meeting point echoes it."""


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
    """Splits a byte stream into frames. It buffers at most one incomplete frame."""

    def __init__(self) -> None:
        self._unread = bytearray()

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Append `data` to the stream, and yield the frames that it completes.

        Raises:
            PeerError: MALFORMED or OVERSIZED. The stream cannot be parsed any further.
        """
        unread = self._unread
        unread += data
        while unread:
            if unread[0] not in _BY_KIND:
                raise PeerError("MALFORMED", f"unknown kind of frame: {unread[0]}")
            if len(unread) < 2:
                return
            (frame_type, layout) = _BY_KIND[unread[0]]
            length = unread[1]
            if not layout.size <= length <= BODY_BYTES_MAX:
                code = "OVERSIZED" if length > BODY_BYTES_MAX else "MALFORMED"
                raise PeerError(code, f"{length} bytes for a {frame_type.__name__} frame, expected {layout.size}")
            if len(unread) < 2 + length:
                return
            fields = layout.unpack_from(unread, 2)
            del unread[: 2 + length]
            yield frame_type(*fields)


def pack_address(ip: ipaddress.IPv4Address | ipaddress.IPv6Address, port: int) -> bytes:
    """Pack an IP address and a port into 18 bytes. IPv4 is mapped into IPv6 (RFC 4291, section 2.5.5.2)."""
    return (bytes(10) + b"\xff\xff" + ip.packed)[-16:] + port.to_bytes(2)


def unpack_address(packed: bytes) -> str:
    """Unpack an address to IP:PORT. Return "" if no TCP connection can come from it, as for NO_ADDRESS."""
    ip6 = ipaddress.IPv6Address(packed[:16])
    port = int.from_bytes(packed[16:])
    ip = ip6.ipv4_mapped or ip6
    if not port or ip.is_unspecified or ip.is_multicast:
        return ""
    return f"{ip}:{port}" if ip.version == 4 else f"[{ip}]:{port}"
