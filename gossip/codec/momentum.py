"""Encodes the optimizer state that nodes may send with their parameters: SGD's momentum or Adam's second moments.

Both kinds are called *moments* here. A message body is a sequence of parts (body.py), and covers some blocks.

Momentum takes the last four parts of a body, and at most 65 bytes per block. Second moments take two parts: an empty
marker, and then 8 bytes per block. A body without moments simply ends earlier, so no flag is needed. The length of each
part follows from the number of blocks.
"""

import struct
from dataclasses import dataclass

import numpy as np

from gossip.codec.bits import take_array, take_range_codes
from gossip.codec.body import Part, Reader
from gossip.kernels.momentum import BLOCK_BYTES

KEY = struct.Struct("<Q")
MOMENTUM_BLOCK_BYTES = 1 + 2 * BLOCK_BYTES
GROUPS = 8  # groups of consecutive values in a block; each has one mean of its second moments


@dataclass(frozen=True, slots=True)
class Momentum:
    """n blocks of one node's momentum, as `gossip.kernels.momentum.quantise` writes them."""

    key: int  # uint64, seed of the random numbers that both sides draw
    codes: np.ndarray  # uint8[n], 0..RANGE_CODE_MAX, the scales; 0: this block has no momentum
    signs: np.ndarray  # uint8[n * BLOCK_BYTES], a bit per coordinate
    magnitude_bits: np.ndarray  # uint8[n * BLOCK_BYTES], a bit per coordinate, set for the larger of the two magnitudes

    def only(self, mask: np.ndarray) -> Momentum:
        """Return the momentum of the blocks selected by `mask`, bool[n]."""
        signs, magnitude_bits = (
            plane.reshape(-1, BLOCK_BYTES).compress(mask, 0).ravel() for plane in (self.signs, self.magnitude_bits)
        )
        return Momentum(self.key, self.codes[mask], signs, magnitude_bits)


@dataclass(frozen=True, slots=True)
class SquareMeans:
    """n blocks of one node's second moments, as `gossip.swarm.mixing.second_moments` writes them."""

    codes: np.ndarray  # uint8[n, GROUPS], 0..RANGE_CODE_MAX: each group's mean, on a logarithmic scale

    def only(self, mask: np.ndarray) -> SquareMeans:
        """Return the means of the blocks selected by `mask`, bool[n]."""
        return SquareMeans(self.codes[mask])


BlockMoments = Momentum | SquareMeans


def momentum_parts(momentum: BlockMoments | None) -> tuple[Part, ...]:
    """Encode moments as the last parts of a body. Return no parts for None."""
    if momentum is None:
        return ()
    if isinstance(momentum, SquareMeans):
        return Part("square_means", b"", is_incompressible=True), Part("square_means", momentum.codes.tobytes())
    return (
        Part("momentum_key", KEY.pack(momentum.key), is_incompressible=True),
        Part("momentum_scales", momentum.codes.tobytes()),
        Part("momentum_signs", momentum.signs.tobytes(), is_incompressible=True),
        # "outer" refers to the larger of the two magnitudes. Only one bit in twelve is set, so lz4 shrinks this part.
        Part("momentum_outer", momentum.magnitude_bits.tobytes()),
    )


def take_momentum(reader: Reader, blocks: int) -> BlockMoments | None:
    """Read the moments of `blocks` blocks from the end of a body, or return None if it has none. Raises PeerError."""
    if blocks == 0 or not reader.has_more:
        return None
    if reader.next_part_bytes == 0:
        reader.take("square_means", 0)
        return SquareMeans(
            take_range_codes(reader, blocks * GROUPS, code_min=0, kind="square_means").reshape(-1, GROUPS)
        )
    (key,) = KEY.unpack(reader.take("momentum_key", KEY.size))
    codes = take_range_codes(reader, blocks, code_min=0, kind="momentum_scales")
    signs = take_array(reader, "momentum_signs", blocks * BLOCK_BYTES, "u1")
    magnitude_bits = take_array(reader, "momentum_outer", blocks * BLOCK_BYTES, "u1")
    return Momentum(key, codes, signs, magnitude_bits)
