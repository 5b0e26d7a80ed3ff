"""A first-fit memory planner: arrays whose lifetimes do not overlap share memory."""

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class Lifetime:
    """An array of `size` elements at `offset`, needed from time `first_use` to time `last_use` inclusive."""

    size: int
    first_use: int
    last_use: int
    offset: int = -1


def assign_offsets(lifetimes: Iterable[Lifetime], begin: int) -> int:
    """Assign an offset of at least `begin` to every array, largest first. Return the end of the memory used."""
    placed: list[Lifetime] = []
    for array in sorted(lifetimes, key=lambda lifetime: -lifetime.size):
        overlapping = [
            other for other in placed if other.first_use <= array.last_use and array.first_use <= other.last_use
        ]
        array.offset = begin
        for other in sorted(overlapping, key=lambda other: other.offset):
            if array.offset + array.size <= other.offset:
                break
            array.offset = max(array.offset, other.offset + other.size)
        placed.append(array)
    return max((lifetime.offset + lifetime.size for lifetime in placed), default=begin)
