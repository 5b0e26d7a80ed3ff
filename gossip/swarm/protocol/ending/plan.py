"""The plan of a final mean: how the model is cut into slices, who averages each, and with how many bits.

Any member may propose a plan, and all adopt the one with the highest rank. Fully connected members propose the same.
"""

import math
import zlib
from dataclasses import dataclass, replace

from gossip.swarm.protocol.interface.messages import SHORT_KEY_BYTES, MeanState, SliceRequest

FINE_BITS, COARSE_BITS = 8, 4  # per value
FINE_TIME_SHARE = 0.01  # the fine bits are used unless they lengthen the run by more than this share
# Slices are so small that all which a member may have to send at once take this long, and delay its probes no more.
QUEUE_S = 2.0
SLICE_VALUES_MIN = 2_048  # 1 kB at the coarse bits. In a smaller slice, headers would be more than a fifth.


@dataclass(frozen=True, slots=True)
class Plan:
    """A plan. With `attempt` 0, it only states the bits and the size of slices that a member's link can take."""

    attempt: int = 0  # a plan that replaces a failed one has a higher number
    owners: bytes = b""  # their concatenated key prefixes. With n of them, owner i averages the slices i, i + n, ...
    slice_blocks: int = SliceRequest.BLOCKS_MAX  # the largest slice
    bits: int = FINE_BITS
    digest: bytes = b""  # of the mean, once a member has all of it

    @classmethod
    def of(cls, state: MeanState) -> Plan:
        return cls(state.attempt, state.owners, state.slice_blocks, state.bits, state.digest)

    @classmethod
    def for_link(cls, bytes_per_s: float, blocks: int, block_size: float, peers: int, run_s: float) -> Plan:
        """Return the wishes of a member with this upload rate, which sends the model about twice."""
        block_bytes_per_bit = block_size / 8
        fine_s = 2 * blocks * block_bytes_per_bit * (FINE_BITS - COARSE_BITS) / bytes_per_s
        plan = cls(bits=FINE_BITS if fine_s <= FINE_TIME_SHARE * run_s else COARSE_BITS)
        size = QUEUE_S * bytes_per_s / (2 * max(1, peers) * plan.window * plan.bits * block_bytes_per_bit)
        # A power of two, so that members with similar links have the same wish.
        size = 2 ** math.floor(math.log2(min(plan.slice_blocks, max(1.0, SLICE_VALUES_MIN / block_size, size))))
        return replace(plan, slice_blocks=size)

    @property
    def rank(self) -> tuple[int, int, int, int, bytes, bytes]:
        return self.attempt, -self.bits, -self.slice_blocks, len(self.owners), self.owners, self.digest

    @property
    def tag(self) -> int:
        """A number above 0 that identifies the plan in requests, whether or not its digest is known."""
        return zlib.crc32(f"{self.attempt} {self.slice_blocks} {self.bits}".encode() + self.owners) or 1

    @property
    def owner_count(self) -> int:
        return len(self.owners) // SHORT_KEY_BYTES

    @property
    def window(self) -> int:
        """How many slices of one owner may be requested from a peer at once."""
        return 1 if self.bits < FINE_BITS else 2

    def owner(self, number: int) -> bytes:
        return self.owners[number * SHORT_KEY_BYTES : (number + 1) * SHORT_KEY_BYTES]

    def slices(self, blocks: int) -> int:
        """Return the number of slices of a model. If it has enough blocks, all owners have equally many."""
        owners = max(1, self.owner_count)
        return min(blocks, owners * math.ceil(blocks / self.slice_blocks / owners))

    def within(self, wishes: Plan) -> Plan:
        """Return this plan with no more bits and no larger slices than `wishes` has."""
        return replace(self, slice_blocks=min(self.slice_blocks, wishes.slice_blocks), bits=min(self.bits, wishes.bits))
