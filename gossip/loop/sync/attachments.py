"""Copies named values exactly from one member to another, beside the vector that members average.

A member offers a snapshot: a list of entries, and their bytes. Both travel as fragments with reserved indices. A peer
reads the list, and asks only for the pieces that hold what it lacks.
"""

import hashlib
import math
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Protocol

import msgspec

from gossip.loop.model.fingerprint import FrozenTensor
from gossip.swarm.protocol.interface.messages import ATTACHMENT_PIECES_MAX, BODY_BYTES_MAX

PIECE_BYTES = 1 << 17  # about as large as a fragment of the model
BYTES_MAX = ATTACHMENT_PIECES_MAX * PIECE_BYTES
KEPT_S = 10.0  # a snapshot counts as in use for this long after a request


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """Describes one tensor of a snapshot. It may come from a peer."""

    dtype: str
    shape: tuple[int, ...]
    digest: bytes
    size: Annotated[int, msgspec.Meta(ge=0, le=BYTES_MAX)]  # in bytes
    has_changed: bool = False  # whether training has changed it
    sketch: FrozenTensor | None = None  # of constant floats, which may differ by rounding
    start: Annotated[int, msgspec.Meta(ge=0, le=BYTES_MAX)] = 0  # of its bytes in the snapshot

    @property
    def pieces(self) -> range:
        return range(self.start // PIECE_BYTES, math.ceil((self.start + self.size) / PIECE_BYTES))


Values = dict[str, tuple[Entry, bytes]]  # by name


def digest_of(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:16]


class Snapshot(msgspec.Struct, frozen=True):
    """Entries with their bytes. Equal tensors, such as the masks of all layers, are stored once."""

    entries: dict[str, Entry] = {}
    data: bytes = b""

    @classmethod
    def of(cls, values: Values) -> Snapshot:
        parts = {entry.digest: data for entry, data in values.values()}
        starts, end = {}, 0
        for digest, data in parts.items():
            starts[digest], end = end, end + len(data)
        entries = {name: msgspec.structs.replace(e, start=starts[e.digest]) for name, (e, _) in values.items()}
        return cls(entries, b"".join(parts.values()))

    def values(self, names: Iterable[str]) -> Values:
        """Return those of these values whose bytes match their digests."""
        parts = {name: self.data[(e := self.entries[name]).start : e.start + e.size] for name in names}
        return {n: (self.entries[n], data) for n, data in parts.items() if digest_of(data) == self.entries[n].digest}


class Offer:
    """The snapshot that a member serves. The user's thread replaces it, and the node's threads read it."""

    def __init__(self) -> None:
        self.snapshot: Snapshot | None = None  # None while the member may still have to take the swarm's values
        self._asked_at = -math.inf

    @property
    def is_in_use(self) -> bool:
        return time.perf_counter() < self._asked_at + KEPT_S

    def read(self, number: int) -> bytes:
        """Return the entries for 0, and otherwise the piece `number - 1`. Without a snapshot, return b""."""
        if (snapshot := self.snapshot) is None:
            return b""
        self._asked_at = time.perf_counter()
        if number:
            return snapshot.data[(number - 1) * PIECE_BYTES : number * PIECE_BYTES]
        body = msgspec.msgpack.encode(snapshot.entries)
        return body if len(body) <= BODY_BYTES_MAX else msgspec.msgpack.encode({})


class Fetch(Protocol):
    def __call__(self, numbers: Iterable[int], /) -> Mapping[int, bytes]:
        """Return what a peer's `Offer.read` gives for these numbers, as far as it arrives."""


def download_values(fetch: Fetch, is_wanted: Callable[[str, Entry], bool]) -> tuple[dict[str, Entry], Values] | None:
    """Return a peer's entries and the wanted values, or None if they are not to be had, or have changed meanwhile."""
    try:
        entries = msgspec.msgpack.decode(fetch([0]).get(0, b""), type=dict[str, Entry])
    except msgspec.DecodeError, ValueError:
        return None
    wanted = [
        name for name, entry in entries.items() if entry.start + entry.size <= BYTES_MAX and is_wanted(name, entry)
    ]
    pieces = {piece for name in wanted for piece in entries[name].pieces}
    bodies = fetch(piece + 1 for piece in sorted(pieces)) if pieces else {}
    values = {}
    for name in wanted:
        entry = entries[name]
        data = b"".join(bodies.get(piece + 1, b"") for piece in entry.pieces)[entry.start % PIECE_BYTES :][: entry.size]
        if digest_of(data) != entry.digest:
            return None
        values[name] = entry, data
    return entries, values
