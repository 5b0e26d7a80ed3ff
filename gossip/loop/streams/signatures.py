"""Tells from a stream's first batches whether two members read it in the same order.

Random augmentation changes the inputs but not the labels, so one equal part of the batches is enough.
"""

import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy as np

SIGNED_ITEMS = 2  # a part that is the same in both, such as a mask, says nothing about the order
LEAVES_MAX = 6
VALUES_MAX = 4096  # of each array


def checksums(item: Any) -> list[tuple[int, bool]]:
    """Return a checksum of each of a batch's first parts, and whether that part has one value for each sample."""
    return [(zlib.crc32(data), is_flat) for data, is_flat in islice(_leaves(item), 4 * LEAVES_MAX)]


def signature(first: Sequence[tuple[int, bool]], second: Sequence[tuple[int, bool]]) -> bytes:
    """Combine the checksums of two batches. Labels count even if both have the same, since data may be sorted."""
    parts = [(one + 3 * other) % 2**16 for (one, is_flat), (other, _) in zip(first, second) if is_flat or one != other]  # noqa: B905
    return b"".join(part.to_bytes(2) for part in parts[-LEAVES_MAX:])


def is_same_order(one: bytes, other: bytes) -> bool:
    """Return False only if both signatures are known, and have no part in common."""
    ours, theirs = ({data[at : at + 2] for at in range(0, len(data), 2)} for data in (one, other))
    return not (ours and theirs and ours.isdisjoint(theirs))


def _leaves(item: Any) -> Iterator[tuple[bytes, bool]]:
    if isinstance(item, Mapping):
        item = list(item.values())
    if isinstance(item, int | float | str):
        item = [item]
    if isinstance(item, list | tuple):
        if item and all(isinstance(part, int | float | str) for part in item):
            # Only the names of files, since their folders may differ between machines.
            yield ascii([str(part).replace("\\", "/").rpartition("/")[2] for part in item]).encode(), True
        else:
            for part in item:
                yield from _leaves(part)
    elif hasattr(item, "shape"):
        with suppress(TypeError, ValueError, RuntimeError):  # sparse and ragged tensors, and arrays of objects
            flat: Any = item.detach().flatten() if hasattr(item, "detach") else np.asarray(item).ravel()
            flat = flat[:: 1 + len(flat) // VALUES_MAX]
            values = np.asarray(flat.float().cpu() if hasattr(flat, "cpu") else flat, np.float32)
            # Machines may differ in the last bits.
            yield (values.view(np.uint32) >> 8).tobytes(), len(item.shape) < 2
