"""A first-fit memory planner: arrays whose lifetimes do not overlap share memory."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class Lifetime:
    """An array of `numbers` elements, needed from time `birth` to time `death` inclusive. `at` is its position."""

    numbers: int
    birth: int
    death: int
    at: int = -1


def place(lifetimes: Iterable[Lifetime], begin: int) -> int:
    """Assign an offset of at least `begin` to every array, largest first. Return the end of the memory used."""
    placed: list[Lifetime] = []
    for new in sorted(lifetimes, key=lambda lifetime: -lifetime.numbers):
        living = [other for other in placed if other.birth <= new.death and new.birth <= other.death]
        new.at = begin
        for other in sorted(living, key=lambda other: other.at):
            if new.at + new.numbers <= other.at:
                break
            new.at = max(new.at, other.at + other.numbers)
        placed.append(new)
    return max((lifetime.at + lifetime.numbers for lifetime in placed), default=begin)
