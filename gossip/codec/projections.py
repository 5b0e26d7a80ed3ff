"""Encodes projections of weight matrices on a few directions, which nodes average (rule/low_rank.py).

The projections are prepended to the offer and to its answer. x is the flat parameter vector:

    body      MARK, the projections' length as uint32, the projections, the codec's own body
    offer     HEADER, directions in 4 bits, projections of x in float32, projections of the momentum in 8 bits
    answer    the update of x in 8 bits, the update of the momentum in 8 bits

Momentum is optional, and factors of Adam's second moments may take its place (rule/factored_moments.py). Values in 8
bits follow a float32 scale for each direction. Directions have no scale: both sides normalise them.
Every length follows from the header and the receiver's own model.
"""

import math
import struct
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.body import Encoded, PartSize, malformed
from gossip.codec.interface import Vector
from gossip.kernels import low_rank as kernels
from gossip.kernels.blocks import MAGNITUDE_MAX

# Marks a body with projections. No other body starts with these bytes, which would declare a part of 2 GiB.
MARK = b"\xff\xff\xff\xff"
# Fields: index of the first tensor, number of tensors, rank, mixing weight of x, mixing weight of the momentum, and
# whether factors of the second moments follow.
HEADER = struct.Struct("<IHBee?")
BYTES_MAX = 1 << 17
RANK_MAX = 16
PARAMETERS_MAX = 1 << 22  # the limit on the parameters in one offer's tensors; projecting them takes about 10 ms
BLOCKS_SHARE = 0.75  # share of a body that blocks may fill, to leave BYTES_MAX for projections


class Tensor(NamedTuple):
    """A part of the flat vector as a matrix in C order, with a row for each output. A vector has one column."""

    start: int
    rows: int
    columns: int

    @classmethod
    def of(cls, start: int, shape: Sequence[int]) -> Tensor:
        """Describe an array of any shape as a matrix, by flattening all axes but the first."""
        return cls(start, math.prod(shape[:1]), math.prod(shape[1:]))

    def offer_bytes(self, rank: int) -> int:
        """Return an upper bound on this tensor's bytes in an offer or in its answer.

        Each direction takes half a byte per column, and its projections of x and of the momentum 4 + 1 bytes per row.
        """
        return min(rank, self.rows, self.columns) * (self.columns // 2 + 5 * self.rows + 9) + self.columns


class Group:
    """Consecutive tensors that one exchange projects.

    Attributes:
        span: Their slice of the flat vector.
        shapes: For the kernels, one row per tensor: its start within `span`, rows, columns and rank.
    """

    def __init__(self, tensors: Sequence[Tensor], first: int, count: int, rank: int) -> None:
        """Select `count` tensors from index `first`. Raises PeerError if they do not exist or exceed the limits."""
        group_tensors = tensors[first : first + count]
        if not (0 < count == len(group_tensors) and 0 < rank <= RANK_MAX):
            raise malformed(f"projections of rank {rank} for {count} tensors from {first} on, of {len(tensors)}")
        sizes = [tensor.rows * tensor.columns for tensor in group_tensors]
        if sum(sizes) > PARAMETERS_MAX or sum(tensor.offer_bytes(rank) for tensor in group_tensors) > BYTES_MAX:
            raise malformed(f"projections of rank {rank} for {sum(sizes)} parameters are too large")
        self.key = (first, count, rank)
        self.span = slice(group_tensors[0].start, group_tensors[-1].start + sizes[-1])
        self.shapes = np.array(
            [(start - self.span.start, *shape, min(rank, *shape)) for start, *shape in group_tensors], np.int64
        )
        # For each direction, the row count and the column count of its tensor. A tensor has `rank` directions.
        self._rows, self._columns = (np.repeat(self.shapes[:, axis], self.shapes[:, 3]) for axis in (1, 2))
        self.projections = int(self._rows.sum())  # number of values in all projections
        self.directions = int(self._columns.sum())  # number of values in all directions
        self.direction_bytes = (self.directions + 1) // 2
        self.rounded_bytes = 4 * self._rows.size + self.projections  # size of the projections in 8 bits, with scales
        self.factor_bytes = int(self.shapes[:, 1:3].sum())  # size of the second moments' row and column means

    def encode_directions(self, directions: Vector) -> bytes:
        nibbles = np.zeros(2 * self.direction_bytes, np.uint8)
        # Drop the scales, and shift the levels from -7..7 to 1..15.
        nibbles[: self.directions] = _quantise(directions, self._columns, 7)[1] + 8
        return (nibbles[::2] | nibbles[1::2] << 4).tobytes()

    def decode_directions(self, data: bytes) -> Vector:
        """Decode directions. The result is orthonormal or 0 for any input."""
        packed = np.frombuffer(data, np.uint8)
        values = np.empty(2 * len(data), np.float32)
        values[::2] = packed & 15
        values[1::2] = packed >> 4
        directions = values[: self.directions] - np.float32(8)
        kernels.orthonormalise(self.shapes, directions)
        return directions

    def encode_rounded(self, projections: Vector) -> bytes:
        """Encode projections in 8 bits, with a float32 scale for each direction."""
        scales, levels = _quantise(projections, self._rows, 127)
        return scales.astype("<f4").tobytes() + levels.tobytes()

    def decode_rounded(self, data: bytes) -> Vector:
        """Decode 8-bit projections. Raises PeerError if they are malformed."""
        if len(data) != self.rounded_bytes:
            raise malformed(f"projections: {len(data)} bytes, expected {self.rounded_bytes}")
        scales_end = 4 * self._rows.size
        return decode_floats(data[:scales_end]).repeat(self._rows) * np.frombuffer(data[scales_end:], np.int8)


def is_bounded(values: Vector) -> bool:
    """Return whether all values are finite and small enough to be sent."""
    return bool(np.abs(values).max() <= MAGNITUDE_MAX)


def decode_floats(data: bytes) -> Vector:
    """Decode float32 values. Raises PeerError if one is not finite or too large."""
    values = np.frombuffer(data, "<f4")
    if not is_bounded(values):
        raise malformed(f"projections: a number is not finite, or above {MAGNITUDE_MAX:g}")
    return values


def attach(projections: bytes, body: bytes) -> bytes:
    """Prepend projections, if there are any, to a codec's body."""
    return b"".join((MARK, len(projections).to_bytes(4, "little"), projections, body)) if projections else body


def attach_to(projections: bytes, encoded: Encoded) -> Encoded:
    """Prepend projections to an `Encoded` body, and add their size to its parts."""
    if not projections:
        return encoded
    part = PartSize("projections", len(projections), len(projections))
    return Encoded(attach(projections, encoded.body), (*encoded.parts, part))


def detach(body: bytes) -> tuple[bytes, bytes]:
    """Split a body into its projections and the codec's body. If the length field is wrong, decoding them fails."""
    if body[:4] != MARK:
        return b"", body
    end = 8 + int.from_bytes(body[4:8], "little")
    return bytes(body[8:end]), body[end:]


def _quantise(values: Vector, lengths: NDArray[np.int64], level_max: int) -> tuple[Vector, NDArray[np.int8]]:
    """Quantise consecutive segments of these lengths. Return a scale for each, and levels up to +-level_max."""
    peaks: Vector = np.maximum.reduceat(np.abs(values), lengths.cumsum() - lengths)
    scales = peaks / np.float32(level_max) + np.float32(1e-30)
    return scales, np.rint(values / scales.repeat(lengths)).astype(np.int8)
