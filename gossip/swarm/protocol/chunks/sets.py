"""Sets of chunk indices, stored as the bits of an integer. 100,000 chunks take 12.5 kB, and set operations are fast."""

import random
from collections.abc import Iterable, Iterator


def to_bitset(chunks: Iterable[int]) -> int:
    """Return the bit set that contains the given chunk indices."""
    chunks = list(chunks)
    bits = bytearray((max(chunks, default=-1) + 8) // 8)
    for chunk in chunks:
        bits[chunk // 8] |= 1 << chunk % 8
    return int.from_bytes(bits, "little")


def iter_chunks(chunks: int) -> Iterator[int]:
    """Yield the chunk indices in a bit set, in ascending order."""
    return (number for number, bit in enumerate(reversed(f"{chunks:b}")) if bit == "1")


def random_chunk(chunks: int, rng: random.Random) -> int:
    """Return a random chunk of a non-empty bit set.

    This picks a random index and returns the first chunk at or after it, so the choice is not uniform.
    """
    start = rng.randrange(chunks.bit_length())
    remaining = chunks >> start << start or chunks
    return (remaining & -remaining).bit_length() - 1  # index of the lowest set bit
