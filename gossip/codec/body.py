"""The body of a payload: a few parts in a fixed order, each raw or compressed by lz4, at most 1 MiB in all.

Each part begins with its length on the wire (31 bits, little-endian) and whether it is compressed (top bit). Its size
after decompression is not in that header. The receiver computes the size it expects, and any other one raises
PeerError("DECODE_FAILED"). So no peer can make us allocate more memory than our own model implies.
"""

import struct
from dataclasses import dataclass
from typing import NamedTuple

import lz4.block

from gossip.errors import PeerError
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX, DEFAULT_CODEC, RULE_NAME_CHARS_MAX

PART_HEADER = struct.Struct("<I")
LZ4_FLAG = 1 << 31
_EMPTY_PART = PART_HEADER.pack(0)


class PartSize(NamedTuple):
    """Size of one part before and after compression, for the traffic statistics in `gossip.swarm.net.ledger`."""

    kind: str
    raw_bytes: int
    wire_bytes: int


@dataclass(frozen=True, slots=True)
class Encoded:
    """A body ready to be sent, and the sizes of its parts."""

    body: bytes
    parts: tuple[PartSize, ...]


class Part(NamedTuple):
    """A part to be encoded. Set `is_incompressible` if its bits are uniformly random, to skip compression."""

    kind: str
    raw: bytes
    is_incompressible: bool = False


def join(*parts: Part) -> Encoded:
    """Join parts into a body. A part that lz4 does not shrink is stored raw."""
    buffers: list[bytes] = []
    sizes: list[PartSize] = []
    for kind, raw, is_incompressible in parts:
        packed = raw if is_incompressible else lz4.block.compress(raw, store_size=False)
        is_smaller = len(packed) < len(raw)
        stored = packed if is_smaller else raw
        buffers += (PART_HEADER.pack(len(stored) | (LZ4_FLAG if is_smaller else 0)), stored)
        sizes.append(PartSize(kind, len(raw), len(stored)))
    return Encoded(b"".join(buffers), tuple(sizes))


def name_parts(codec: str) -> tuple[Part, Part]:
    """Return the two parts with which a body declares its codec: an empty part as a marker, and then the name.

    Bodies of the default codec omit both parts, and never start with an empty part.
    """
    return Part("codec", b"", is_incompressible=True), Part("codec", codec.encode("ascii"), is_incompressible=True)


class Reader:
    """Reads the parts of a peer's body, in order. Every method raises PeerError("DECODE_FAILED")."""

    def __init__(self, body: bytes, max_bytes: int = BODY_BYTES_MAX) -> None:
        if len(body) > max_bytes:
            raise malformed(f"a body of {len(body)} bytes, expected at most {max_bytes}")
        self._remaining = memoryview(body)

    def expect_codec(self, expected: str = DEFAULT_CODEC) -> Reader:
        """Read the name of the body's codec, and raise unless it is the expected one. Returns this reader."""
        name = DEFAULT_CODEC
        if self._remaining[: PART_HEADER.size] == _EMPTY_PART:
            self.take("codec", 0)
            name = self.take("codec", min(self.next_part_bytes, RULE_NAME_CHARS_MAX)).decode("ascii", "replace")
        if name != expected:
            raise malformed(f"a body of codec {name!r}, expected {expected!r}")
        return self

    def take(self, kind: str, raw_bytes: int) -> bytearray:
        """Return a writable copy of the next part, which must have exactly raw_bytes after decompression."""
        if len(self._remaining) < PART_HEADER.size:
            raise malformed(f"{kind}: the body ends before it")
        (header,) = PART_HEADER.unpack_from(self._remaining)
        length = header & ~LZ4_FLAG
        stored = self._remaining[PART_HEADER.size : PART_HEADER.size + length]
        if len(stored) < length:
            raise malformed(f"{kind}: {length} bytes announced, {len(stored)} left in the body")
        self._remaining = self._remaining[PART_HEADER.size + length :]
        if header & LZ4_FLAG:
            return _decompress(kind, stored, raw_bytes)
        if length != raw_bytes:
            raise malformed(f"{kind}: {length} raw bytes, expected {raw_bytes}")
        return bytearray(stored)

    @property
    def next_part_bytes(self) -> int:
        """Length of the next part on the wire, as its header says; 0 if none follows."""
        return (
            PART_HEADER.unpack_from(self._remaining)[0] & ~LZ4_FLAG if len(self._remaining) >= PART_HEADER.size else 0
        )

    @property
    def has_more(self) -> bool:
        """Whether any bytes are left."""
        return len(self._remaining) > 0

    def end(self) -> None:
        """Raise if anything follows the last part."""
        if self._remaining:
            raise malformed(f"{len(self._remaining)} bytes after the last part")


def _decompress(kind: str, stored: memoryview, raw_bytes: int) -> bytearray:
    if not 0 < len(stored) < raw_bytes:
        raise malformed(f"{kind}: {len(stored)} bytes of lz4 for {raw_bytes}, expected 1 to {raw_bytes - 1}")
    try:
        raw = lz4.block.decompress(stored, uncompressed_size=raw_bytes, return_bytearray=True)
    except lz4.block.LZ4BlockError as error:
        raise malformed(f"{kind}: not lz4 of {raw_bytes} bytes ({error})") from error
    if len(raw) != raw_bytes:
        raise malformed(f"{kind}: unpacks to {len(raw)} bytes, expected {raw_bytes}")
    return raw


def malformed(text: str) -> PeerError:
    """Return the error for a malformed message. It is the only error that decoding raises."""
    return PeerError("DECODE_FAILED", text)
