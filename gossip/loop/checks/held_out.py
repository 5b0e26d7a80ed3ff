"""Refuses a member that would train on rows which another member holds out, as after a split without a seed.

Each member publishes the checksums of a few rows that its program holds besides its training data. A newcomer looks
for them in its own training data. Members with the same training rows never find any, whatever their order, their
paths and their augmentation. Data that merely differ are not refused either.
"""

import math
import time
from collections.abc import Iterator, Sized
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.errors import SpecError
from gossip.loop.checks.rows import Rows, checksums, is_distinct, is_subset, program_data, rows_of, unwrapped
from gossip.loop.streams.bulletin import Bulletin

# So many rows are published, and so many must be found, or more if the data have duplicates. Even a split in halves
# is then noticed in 99 % of the cases.
PUBLISHED_ROWS, FOUND_ROWS_MIN = 16, 3
CHANCE_FACTOR = 3  # times the rows that would be found as duplicates
KEY_BYTES = 3
PART_BYTES = 1 + PUBLISHED_ROWS * KEY_BYTES  # a part names its kind of keys, and lists them
CONTENT, RESCALED, INDEX = range(3)
# Rows of which more are also training rows are not held out, or are too alike to be told apart.
SHARED_SHARE_MAX = 0.1
CANDIDATES_MAX = 24  # of a program's datasets and arrays
LEVELS, RESCALED_COLUMNS = 1021, 12  # few enough that rounding seldom changes a rescaled row
WAIT_S = 3.0  # for the rows of a first member that has started at the same time
NOTHING = b"\xff"

Keys = NDArray[np.uint32]


def check_held_out_rows(bulletin: Bulletin, training: Any, is_joiner: bool) -> None:
    """Compare a dataset with the rows that the peers hold out, and publish some of this program's.

    Raises:
        SpecError: If it contains a peer's held-out rows.
    """
    bulletin.refresh()
    training = unwrapped(training)
    others = [data for data in islice(program_data(), CANDIDATES_MAX) if data is not training]
    kinds = _keys(training, others) if others else iter(())
    splits = {kind: _Split(keys, other_keys) for kind, keys, other_keys in kinds if is_distinct(keys)}
    published = b"".join(split.encode(kind) for kind, split in splits.items()) or NOTHING
    if not is_joiner:
        bulletin.post(held_out=published)
    deadline = time.perf_counter() + (WAIT_S if is_joiner and published != NOTHING else 0.0)
    while time.perf_counter() < deadline and not any(peer.held_out or peer.step for peer in bulletin.peers):
        if not bulletin.peers:
            break
        time.sleep(0.05)
    for peer in bulletin.peers:
        for start in range(0, len(peer.held_out) - PART_BYTES + 1, PART_BYTES):
            kind, listed = peer.held_out[start], peer.held_out[start + 1 : start + PART_BYTES]
            theirs = {int.from_bytes(listed[at : at + KEY_BYTES]) for at in range(0, len(listed), KEY_BYTES)}
            if kind in splits and (found := splits[kind].count_leaked(theirs)):
                raise SpecError(
                    f"this member would train on rows that another member holds out ({found} of {len(theirs)} that "
                    "were compared), so validation would look better than it is. Expected the same data and the same "
                    "split on all members: give the split a seed, sort the list of files before it, and start all "
                    "members again with --fresh. If the data are meant to differ, pass --own-data"
                )
    bulletin.post(held_out=published)


class _Split:
    """The keys of the training rows, and of the datasets that have hardly any row in common with these."""

    def __init__(self, training: Keys, others: list[Keys]) -> None:
        self._training = training
        # A dataset that has most of the training rows is the one from which they are drawn.
        others = [keys for keys in others if len(keys) and np.isin(training, keys).mean() < 0.5]
        shares = [float(np.isin(keys, training).mean()) for keys in others]
        self._held_out = [keys for keys, share in zip(others, shares, strict=True) if share <= SHARED_SHARE_MAX]
        self._duplicate_share = max((share for share in shares if share <= SHARED_SHARE_MAX), default=SHARED_SHARE_MAX)

    def encode(self, kind: int) -> bytes:
        """Return a part with keys of each held-out dataset in turn, since a test set may not come from the split."""
        parts = [np.setdiff1d(keys, self._training) for keys in self._held_out]
        keys = list(dict.fromkeys(int(part[at]) for at in range(PUBLISHED_ROWS) for part in parts if at < len(part)))
        if len(keys) < FOUND_ROWS_MIN:
            return b""
        return bytes([kind]) + b"".join(keys[at % len(keys)].to_bytes(KEY_BYTES) for at in range(PUBLISHED_ROWS))

    def count_leaked(self, keys: set[int]) -> int:
        """Return how many of a peer's held-out rows are training rows here, or 0 if chance explains them."""
        found = int(np.isin(list(keys), self._training).sum())
        return found if found >= FOUND_ROWS_MIN + math.ceil(CHANCE_FACTOR * self._duplicate_share * len(keys)) else 0


def _keys(training: Any, others: list[Any]) -> Iterator[tuple[int, Keys, list[Keys]]]:
    """Yield up to two kinds of keys, each with those of the training data and of the datasets that are like them."""
    if (rows := rows_of(training)) is None:
        if is_subset(training) and isinstance(training.dataset, Sized):
            base, indices = _root_indices(training)
            # Without its siblings, the rest of the dataset may simply be unused.
            subsets = map(_root_indices, filter(is_subset, others))
            siblings = [part for root, part in subsets if type(root) is type(base) and len(root) == len(base)]
            yield INDEX, _short(indices), [_short(part) for part in siblings]
        return
    alike = [other for other in map(rows_of, others) if other is not None and other.shape[1:] == rows.shape[1:]]
    alike = [other for other in alike if len(other)]
    yield CONTENT, _short(checksums(rows)), [_short(checksums(other)) for other in alike]
    if rows.ndim == 2 and alike:
        first, *rest = _rescaled(rows, alike)
        yield RESCALED, first, rest


def _root_indices(data: Any) -> tuple[Any, NDArray[Any]]:
    indices = np.asarray(data.indices, int)
    while is_subset(data := unwrapped(data.dataset)):
        indices = np.asarray(data.indices, int)[indices]
    return data, indices


def _rescaled(training: Rows, others: list[Rows]) -> list[Keys]:
    """Return keys that stay the same if features are standardised with the statistics of the training rows.

    Each column is mapped to its range over all parts of the split, which does not depend on the split.
    """
    with np.errstate(all="ignore"):
        parts = [part[:, :: 1 + part.shape[1] // (RESCALED_COLUMNS + 1)].astype(float) for part in (training, *others)]
        mean, spread = parts[0].mean(0), parts[0].std(0) + 1e-30
        # Leave out copies from before the scaling.
        errors = [np.median(abs(part.mean(0) - mean) / spread + abs(part.std(0) / spread - 1)) for part in parts[1:]]
        parts = [parts[0], *(part for part, error in zip(parts[1:], errors, strict=True) if error < 0.75)]
        low, high = np.min([part.min(0) for part in parts], 0), np.max([part.max(0) for part in parts], 0)
        # The offset keeps round numbers away from the borders between levels.
        levels = [np.nan_to_num((part - low) / (high - low) * LEVELS + 0.37).astype(np.int16) for part in parts]
    return [_short(checksums(part)) for part in levels]


def _short(keys: NDArray[Any]) -> Keys:
    """Spread the keys over KEY_BYTES, so that the lowest ones are a random sample."""
    return ((keys.astype(np.uint64) * 0x9E3779B1 + 0x7F4A7C) % 256**KEY_BYTES).astype(np.uint32)
