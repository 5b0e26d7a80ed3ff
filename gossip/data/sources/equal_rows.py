"""Holds out a member's rows by their content, so that a row is on the same side wherever and however often it occurs.

Otherwise one member trains on rows with which another tests the model, and the accuracy is too high. Rows are compared
as the model reads them, without their labels, so neither a file's name nor the order of its rows or columns matters.
"""

from __future__ import annotations

import hashlib
from collections import Counter

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.source import Source

SAMPLED = 2_000  # rows from which the chance of equal ones is estimated
BY_CHANCE_FROM = 0.5  # other rows that a row equals by chance, on average
COPIES_SHARE, COPIES_LEAST = 0.05, 3  # a row with more copies than both is too much of a table to keep on one side


def held_out_by_content(source: Source, share: float, class_least: int) -> set[int] | None:
    """The numbers of about this share of a table's items. Equal rows are all among them, or none is.

    A class of `class_least` items or more is trained on, and tested if it has different rows.
    None where the table has too few different rows: the model would never see some common cases. If chance does not
    explain that, it is added to the source's oddities.
    """
    count = len(source.items)
    if count < 2 or _equal_by_chance(source) >= BY_CHANCE_FROM:
        return None
    draws = [int.from_bytes(hashlib.sha256(_row(source, number).tobytes()).digest()[:8]) for number in range(count)]
    copies = Counter(draws)
    if len(copies) < 2 or max(copies.values()) > max(COPIES_LEAST, COPIES_SHARE * count):
        repeated = [item.name for item, draw in zip(source.items, draws, strict=True) if copies[draw] > 1]
        source.odd.add("repeated rows that may be both trained on and held out, which inflates the accuracy", *repeated)
        return None
    held_out = {draw for draw in copies if draw < share * 2**64}
    large = [[draws[n] for n in each] for each in source.by_class(range(count)).values() if len(each) >= class_least]
    held_out |= {min(each) for each in large}
    held_out -= {max(each) for each in large if held_out.issuperset(each)}
    if len(held_out) == len(copies):
        held_out.remove(max(copies))
    held_out = held_out or {min(copies)}
    return {number for number, draw in enumerate(draws) if draw in held_out}


def _equal_by_chance(source: Source) -> float:
    """How many other rows a row would equal on average if the columns were independent."""
    count = len(source.items)
    numbers = np.random.RandomState(0).permutation(count)[:SAMPLED].tolist()
    expected = count - 1.0
    for column in np.stack([_row(source, number) for number in numbers], axis=1):
        counts = np.unique(column, return_counts=True)[1]
        expected *= int(counts @ (counts - 1)) / (len(numbers) * (len(numbers) - 1))
    return expected


def _row(source: Source, number: int) -> NDArray[np.float32]:
    """float32[features], with the same bytes on every machine: little-endian, and 0.0 for -0.0."""
    row = source.reader.pixels(number, source.reader.shape(number), "pad")
    return (row.ravel() + np.float32(0)).astype("<f4")
