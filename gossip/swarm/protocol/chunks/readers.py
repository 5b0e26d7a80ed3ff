"""Assigns each chunk of a data set to one live member, its *reader*, without a coordinator.

The method is weighted rendezvous hashing (Thaler and Ravishankar 1998; with weights: Schindelhauer and Schomaker 2005).
Each pair of a member's key and a chunk is hashed to a "waiting time", which is exponentially distributed with the
member's weight as the rate. The member with the shortest time becomes the chunk's reader.

Each member thus gets chunks in proportion to its weight, and nodes with the same member list compute the same
assignment. When a member joins or dies, only the chunks that it gains or loses are reassigned.
"""

import math
import statistics
from collections.abc import Iterable, Iterator, Mapping

from gossip.swarm.protocol.chunks.sets import to_bitset
from gossip.swarm.protocol.interface.chunk_events import AssignChunks
from gossip.swarm.protocol.interface.events import Effect, Emit
from gossip.swarm.protocol.members.member import is_alive_with_model
from gossip.swarm.protocol.members.membership import Membership

# A new speed is reported only if its log2 has changed by more than this, because each report reassigns chunks.
SPEED_TOLERANCE = 0.75
_MASK = 2**64 - 1


def speed_to_report(reported: int, samples_per_s: float) -> int:
    """Return the speed to report to peers: the rounded log2 of the samples per second, at least 1.

    Args:
        reported: The speed reported so far, or 0 for none. It is kept while it is within SPEED_TOLERANCE.
        samples_per_s: The measured throughput.
    """
    exact = math.log2(max(2.0, samples_per_s))
    return reported if reported and abs(exact - reported) <= SPEED_TOLERANCE else round(exact)


class ChunkAssignment:
    """Tracks which chunks are assigned to this node.

    Attributes:
        own: Bit set of the chunks whose reader is this node.
        wanted: Bit set of the chunks that this node needs: its training chunks and all held-out chunks.
    """

    def __init__(self, membership: Membership, count: int, train_chunk_count: int, are_divided: bool) -> None:
        """Start with no chunks assigned.

        Args:
            membership: The member table.
            count: The total number of chunks.
            train_chunk_count: The number of training chunks, which come before the held-out ones.
            are_divided: Whether members divide the training chunks. Otherwise every node trains on all of them.
        """
        self.own = self.wanted = 0
        self._membership = membership
        self._count = count
        self._train_chunk_count = train_chunk_count
        self._are_divided = are_divided
        self.readers = Readers(count)

    def update(self) -> list[Effect]:
        """Report our speed, and assign the chunks again if anything has changed."""
        status = self._membership.status
        key = self._membership.key
        speed = speed_to_report(status.speed, status.samples_per_s) if status.samples_per_s else status.speed
        if speed != status.speed:
            self._membership.set_status(speed=speed)
        speeds = {member.key: member.status.speed for member in self._membership.alive() if is_alive_with_model(member)}
        speeds[key] = speed
        median_speed = statistics.median_low([reported for reported in speeds.values() if reported] or [1])
        if not self.readers.set_weights({key: 2.0 ** (reported or median_speed) for key, reported in speeds.items()}):
            return []
        self.own = to_bitset(self.readers.chunks_assigned_to(key, range(self._count)))
        train_chunks = range(self._train_chunk_count)
        assigned = self.readers.chunks_assigned_to(key, train_chunks) if self._are_divided else train_chunks
        held_out = (1 << self._count) - (1 << self._train_chunk_count)  # bit set of all chunks after the training ones
        previously_wanted = self.wanted
        self.wanted = to_bitset(assigned) | held_out
        if previously_wanted == self.wanted:
            return []
        return [AssignChunks(tuple(assigned)), Emit("chunks_dealt", {"chunks": len(assigned), "readers": len(speeds)})]

    def likely_holders_of(self, chunk: int) -> tuple[bytes, bytes]:
        """Return the chunk's reader, and the member that would be the reader without this node (b"" if none)."""
        return self.readers.reader_of(chunk), self.readers.reader_without(chunk, self._membership.key)


class Readers:
    """Maps each of the chunks 0 to count - 1 to its reader."""

    def __init__(self, count: int) -> None:
        self._weights: dict[bytes, float] = {}
        # For each chunk: (the shortest waiting time, the key of the member with that time, which is the reader).
        self._winners: list[tuple[float, bytes]] = [(math.inf, b"")] * count

    def set_weights(self, weights: Mapping[bytes, float]) -> bool:
        """Reassign the chunks, given a positive weight for each living member. Return whether any weight changed."""
        changed = {key for key in {**self._weights, **weights} if self._weights.get(key) != weights.get(key)}
        if not changed:
            return False
        self._weights = dict(weights)
        changed_members = [key for key in weights if key in changed]
        for chunk, (wait, reader) in enumerate(self._winners):
            if reader in changed or not reader:
                self._winners[chunk] = min(self._waiting_times(weights, chunk), default=(math.inf, b""))
            else:
                self._winners[chunk] = min([(wait, reader), *self._waiting_times(changed_members, chunk)])
        return True

    def reader_of(self, chunk: int) -> bytes:
        """Return the key of the chunk's reader, or b"" if there are no members."""
        return self._winners[chunk][1]

    def reader_without(self, chunk: int, key: bytes) -> bytes:
        """Return the chunk's reader among all members except `key`, or b"" if there is no other member."""
        others = (other for other in self._weights if other != key)
        return min(self._waiting_times(others, chunk), default=(math.inf, b""))[1]

    def chunks_assigned_to(self, key: bytes, chunks: Iterable[int]) -> list[int]:
        """Return the `chunks` assigned to member `key`.

        If the member has no chunk, return the chunk for which its waiting time is shortest.
        """
        chunks = list(chunks)
        assigned_chunks = [chunk for chunk in chunks if self._winners[chunk][1] == key]
        return assigned_chunks or sorted(chunks, key=lambda chunk: next(self._waiting_times([key], chunk)))[:1]

    def _waiting_times(self, keys: Iterable[bytes], chunk: int) -> Iterator[tuple[float, bytes]]:
        return ((_exponential_hash(key, chunk) / self._weights.get(key, 1.0), key) for key in keys)


def _exponential_hash(key: bytes, chunk: int) -> float:
    """Hash a key and a chunk to an exponentially distributed number with mean 1 (SplitMix, Steele et al. 2014)."""
    z = (int.from_bytes(key[:8], "big") + chunk * 0x9E3779B97F4A7C15) & _MASK
    z = ((z ^ z >> 30) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ z >> 27) * 0x94D049BB133111EB) & _MASK
    return -math.log(((z ^ z >> 31) + 1) / 2**64)
