"""Divides a table's rows into training and test sets by a hash of their content, so that duplicates stay together.

Several participants may hold the same row. If one trained on it while another tested on it, the accuracy would be
inflated. The hash covers the encoded features without the label, so it does not depend on the file name or the order of
rows and columns.
"""

import hashlib
from collections import Counter

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.source import Source

# The number of rows used to estimate how often two unrelated rows are equal.
SAMPLED_ROWS = 2_000
# Hashing is not used if a row is expected to have this many coincidental duplicates, as in a table of yes/no answers.
CHANCE_DUPLICATES_MAX = 0.5
# Hashing is also not used if the copies of one row exceed both this fraction of the table and this count. Keeping them
# together would distort the sizes of the splits.
COPIES_SHARE_MAX = 0.05
COPIES_ALLOWED = 3


def held_out_by_content(source: Source, share: float, min_class_size: int) -> set[int] | None:
    """Choose the test rows of a table, keeping identical rows together.

    Args:
        source: The table. It receives a warning if it has too many duplicates to be explained by chance.
        share: The approximate fraction of rows to hold out.
        min_class_size: Classes of at least this size get training rows, and also test rows unless all their rows
            are identical.

    Returns:
        The held-out indices, or None if rows repeat so often that holding out all copies of a row would hide a common
        case from training. The caller then has to split the rows in another way.
    """
    count = len(source.items)
    if count < 2 or _expected_coincidental_duplicates(source) >= CHANCE_DUPLICATES_MAX:
        return None
    hashes = [int.from_bytes(hashlib.sha256(_row(source, index).tobytes()).digest()[:8]) for index in range(count)]
    copies = Counter(hashes)
    if len(copies) < 2 or max(copies.values()) > max(COPIES_ALLOWED, COPIES_SHARE_MAX * count):
        repeated = [item.name for item, row_hash in zip(source.items, hashes, strict=True) if copies[row_hash] > 1]
        source.diagnostics.add(
            "repeated rows that may be both trained on and held out, which inflates the accuracy", *repeated
        )
        return None
    held_out = {row_hash for row_hash in copies if row_hash < share * 2**64}
    large_classes = [
        [hashes[n] for n in rows] for rows in source.by_class(range(count)).values() if len(rows) >= min_class_size
    ]
    # Give each large class a test row, then a training row. Finally, make sure that neither split is empty.
    held_out |= {min(class_hashes) for class_hashes in large_classes}
    held_out -= {max(class_hashes) for class_hashes in large_classes if held_out.issuperset(class_hashes)}
    if len(held_out) == len(copies):
        held_out.remove(max(copies))
    held_out = held_out or {min(copies)}
    return {index for index, row_hash in enumerate(hashes) if row_hash in held_out}


def _expected_coincidental_duplicates(source: Source) -> float:
    """Estimate how many duplicates a row would have on average if the columns were independent."""
    count = len(source.items)
    indices = np.random.RandomState(0).permutation(count)[:SAMPLED_ROWS].tolist()
    expected = count - 1.0
    for column in np.stack([_row(source, index) for index in indices], axis=1):
        counts = np.unique(column, return_counts=True)[1]
        expected *= int(counts @ (counts - 1)) / (len(indices) * (len(indices) - 1))
    return expected


def _row(source: Source, index: int) -> NDArray[np.float32]:
    """Return a row as float32[features] with platform-independent bytes: little-endian, and 0.0 for -0.0."""
    # A table's rows are stored as images, so `pixels` returns the row's features.
    row = source.reader.pixels(index, source.reader.shape(index), "pad")
    return (row.ravel() + np.float32(0)).astype("<f4")
