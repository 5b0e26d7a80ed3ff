"""Keeps the privacy ledger: an on-disk record of the privacy budget that this user has spent on each data set.

Making a release spends privacy budget. The ledger stores each release with a fingerprint of the real data. A release
can then be reused, and a second release of the same data is detected.

The files are kept outside the cache, because users delete caches. They hold hashes of real samples, so they must be
kept secret.
"""

import contextlib
import hashlib
import math
import os
import zlib
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import combinations, product
from pathlib import Path
from typing import Literal

import msgspec

from gossip.builtin.privacy.gaussian import Budget, gdp_epsilon
from gossip.data.sources.column import normalise_category
from gossip.data.sources.groups import ID_WORDS, INDIVIDUAL_WORDS, group_ids
from gossip.data.sources.numerals import parse_numeric_column
from gossip.data.sources.scaling import Column
from gossip.data.sources.source import Source
from gossip.data.sources.table import title_words
from gossip.errors import DataError, cause
from gossip.platforms.files import open_descriptor
from gossip.platforms.folders import user_state
from gossip.platforms.locks import Lock
from gossip.util.atomic_files import write_atomically

# A column with this many distinct values, paired with the labels, is distinctive enough to recognise a table.
DISTINCT_VALUES_MIN = 20
# A key is a pair of columns that identifies rows. Pairs are formed among this many columns with the most distinct
# values.
KEY_CANDIDATE_COLUMNS = 5
# A pair of columns is a key if its number of distinct values is at least this fraction of the number of rows.
KEY_DISTINCT_SHARE_MIN = 0.9
# Unrelated tables may have this many equal rows by coincidence. The tolerance grows by the same number for each row
# that is repeated within a table, because repeats show that coincidences are common.
CHANCE_MATCHES = 4
# The tolerance is capped at this fraction of the rows. Otherwise a table with many repeats, such as a yes/no survey,
# would tolerate any overlap.
CHANCE_MATCH_SHARE_MAX = 0.1
# A column's pattern says which of its rows are equal. It identifies a table if it takes this many bytes when
# compressed, as that of 100 random answers does. Sorted and periodic columns, which unrelated tables share, take fewer.
PATTERN_BYTES_MIN = 64
PATTERN_RUN_SHARE_MAX = 0.9  # a column is sorted or nearly constant if more of its cells repeat the cell above
RENAMING_TRIALS = 200_000  # pairs of a row and an earlier class name that are tried to recognise renamed classes


class Fingerprint(msgspec.Struct, frozen=True):
    """Hashes by which data are recognised under other names, in another order, or in part."""

    whole: bytes  # hash of all labelled samples, their split, and the column names or the backbone
    # Hashes of the path and of entire columns. Two data sets that share any of them describe the same individuals.
    marks: frozenset[bytes]
    samples: frozenset[bytes]  # a hash of each sample
    by_chance: int  # how many samples an unrelated data set may have in common by coincidence
    keys: list[frozenset[bytes]]  # the hashed values of each pair of columns that identifies rows
    # The following fields are absent from the records of version 0.5.0.
    rows: dict[bytes, int] = {}  # how often each row occurs, hashed with its column names
    titles: frozenset[bytes] = frozenset()  # hashes of the column names
    groups: frozenset[bytes] = frozenset()  # hashes of the identifiers of patients or objects
    # The following field is absent from the records of version 0.6.0.
    patterns: frozenset[bytes] = frozenset()  # hashes of the columns' patterns, which no renaming changes

    def count_equal_samples(self, other: Fingerprint) -> int:
        """Count the samples that both data sets have, with repeats."""
        return max((Counter(self.rows) & Counter(other.rows)).total(), len(self.samples & other.samples))

    def overlaps(self, other: Fingerprint) -> bool:
        """Return whether both data sets may describe the same individuals. If in doubt, return True."""
        if self.marks & other.marks:
            return True
        if len(self.patterns & other.patterns) > 1 and _mostly_shared(self.patterns, other.patterns):
            return True
        pairs = [(self.samples, other.samples), *product(self.keys, other.keys)]
        if any(_mostly_shared(hashes, other_hashes) for hashes, other_hashes in pairs):
            return True
        # Without keys, rows cannot be matched after a column is added or removed. To be safe, assume an overlap if most
        # column names agree.
        if not (self.keys and other.keys) and self.titles != other.titles and _mostly_shared(self.titles, other.titles):
            return True
        row_count, other_row_count = (sum(data.rows.values()) or len(data.samples) for data in (self, other))
        for hashes, other_hashes in product(self.keys, other.keys):
            repeats = max(0, row_count - len(hashes), other_row_count - len(other_hashes))
            if len(hashes & other_hashes) > CHANCE_MATCHES * (CHANCE_MATCHES + repeats):
                return True
        rows = min(row_count, other_row_count)
        return self.count_equal_samples(other) > min(
            max(self.by_chance, other.by_chance), CHANCE_MATCH_SHARE_MAX * rows
        )


def _mostly_shared(hashes: frozenset[bytes], other_hashes: frozenset[bytes]) -> bool:
    """Return whether more than half of the smaller set is also in the other set."""
    return 2 * len(hashes & other_hashes) > min(len(hashes), len(other_hashes))


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """Synthetic samples and the budget spent on them. `features` is little-endian float32[len(labels), d]."""

    format: Literal[1] = 1
    data: Fingerprint
    budget: Budget
    columns: tuple[Column, ...]
    has_own_columns: bool  # whether `columns` were estimated from these data, and not taken from the swarm
    features: bytes
    labels: list[str]  # empty if the release failed after it had drawn noise
    # The following fields are absent from the records of version 0.5.0.
    origin: bytes = b""  # hash of the source data with all their classes, and of the options that they were read with
    same_as: dict[str, str] = {}  # maps each label in the data to the swarm's class
    group: str = ""  # if set, the guarantee covers all rows that share a value in this column, such as a patient ID


def compute_fingerprint(source: Source, path: str) -> Fingerprint:
    """Compute the fingerprint of photos, or of a table with its cells. `path` is "" for data in memory."""
    identifying_hashes = {_hash(path)} if path else set()
    named_rows: list[bytes] = []
    titles: list[str] = []
    patterns: set[bytes] = set()
    if source.cells is None:
        layout = [source.photos.backbone_sha256 if source.photos else ""]
        content_hashes = samples = [_hash_photo(source, number) for number in range(len(source.items))]
        chance_matches = 0
        keys = []
    else:
        cells = {title: _normalise_cells(texts) for title, texts in source.cells().items()}
        layout = sorted(cells)
        content_hashes = [_hash(row) for row in zip(*(cells[title] for title in layout), strict=True)]
        labels = _normalise_cells([item.label for item in source.items])
        rows = zip(*cells.values(), labels, strict=True)
        samples = [_hash(sorted(row)) for row in rows]  # sorted, so the choice of label column does not matter
        titles = [normalise_category(title) for title in (*cells, source.label)]
        named_rows = [_hash(sorted(zip(titles, row, strict=True))) for row in zip(*cells.values(), labels, strict=True)]
        varied_columns = sorted(
            (column for column in cells.values() if _count_distinct_if_varied(column) >= DISTINCT_VALUES_MIN),
            key=_count_distinct_if_varied,
        )
        identifying_hashes |= {_hash(sorted(zip(column, labels, strict=True))) for column in varied_columns}
        pairs = (
            zip(*column_pair, strict=True) for column_pair in combinations(varied_columns[-KEY_CANDIDATE_COLUMNS:], 2)
        )
        keys = [frozenset(_hash(sorted(values)) for values in pair) for pair in pairs]
        keys = [key for key in keys if len(key) >= KEY_DISTINCT_SHARE_MIN * len(labels)]
        patterns = {*map(_hash_pattern, (*cells.values(), labels))} - {b""}
        chance_matches = CHANCE_MATCHES * (1 + sum(count > 1 for count in Counter(samples).values()))
    labelled_hashes = sorted(
        (digest, item.label, bool(item.is_held_out)) for digest, item in zip(content_hashes, source.items, strict=True)
    )
    return Fingerprint(
        _hash((layout, labelled_hashes)),
        frozenset(identifying_hashes),
        frozenset(samples) - {b""},
        chance_matches,
        keys,
        dict(Counter(named_rows)),
        frozenset(map(_hash, titles)),
        frozenset(map(_hash, _identifiers(source))),
        frozenset(patterns),
    )


def _hash_pattern(cells: Sequence[str]) -> bytes:
    """Hash each cell's distance from the previous equal cell. Return b"" if other tables may share that pattern."""
    last_rows: dict[str, int] = {}
    distances = array("I")
    for row, cell in enumerate(cells):
        distances.append(row - last_rows.get(cell, row))
        last_rows[cell] = row
    if 2 * len(last_rows) > len(cells) or distances.count(1) > PATTERN_RUN_SHARE_MAX * len(cells):
        return b""
    return _hash(distances.tolist()) if len(zlib.compress(distances.tobytes(), 9)) >= PATTERN_BYTES_MIN else b""


def find_renamed(source: Source, releases: Sequence[Release]) -> list[Release]:
    """Return the releases that overlap a table once its classes have the names that they had then.

    A row's hash includes its class. So each class is given the earlier name under which most of its rows are known.
    """
    if source.cells is None or not releases:
        return []
    columns = [_normalise_cells(texts) for texts in source.cells().values()]
    found = []
    for release in releases:
        names = sorted({*release.labels, *release.same_as.values()} - {""})
        if not names:
            continue
        hits: dict[str, Counter[str]] = {label: Counter() for label in source.classes}
        spellings = dict(zip(names, _normalise_cells(names), strict=True))
        for row in source.evenly_spaced_indices(1 + RENAMING_TRIALS // len(names)):
            cells = [column[row] for column in columns]
            known = [name for name in names if _hash(sorted([*cells, spellings[name]])) in release.data.samples]
            hits[source.items[row].label].update(known)
        earlier_names = {label: max(counts, key=counts.__getitem__, default=label) for label, counts in hits.items()}
        if any(label != name for label, name in earlier_names.items()):
            items = [item._replace(label=earlier_names[item.label]) for item in source.items]
            if compute_fingerprint(replace(source, items=items), "").overlaps(release.data):
                found.append(release)
    return found


def _identifiers(source: Source) -> set[str]:
    """Return all values that may identify a patient or object, including columns that --group could name later."""
    identifiers = {item.group for item in source.items}
    for title, texts in source.cells().items() if source.cells else ():
        words = title_words(title)
        if source.fields[title].role == "ignore" or (words and words[-1] in ID_WORDS | INDIVIDUAL_WORDS):
            identifiers.update(group_ids(texts))
    return identifiers - {""}


def _count_distinct_if_varied(cells: Sequence[str]) -> int:
    """Return the number of distinct values, or 0 if one of them fills a quarter of the column."""
    counts = Counter(cells)
    return len(counts) if 4 * max(counts.values()) < len(cells) else 0


def has_releases() -> bool:
    """Return whether this user has ever made a release on this machine."""
    with contextlib.suppress(OSError, RuntimeError):  # RuntimeError: there is no home folder
        return any(ledger_folder().glob("*.release"))
    return False


def was_released(source: Source, path: str) -> bool:
    """Return whether the ledger has a release of these data, under any name, or of a part of them. Raises DataError."""
    fingerprint, known = compute_fingerprint(source, path), list(releases())
    return any(fingerprint.overlaps(release.data) for release in known) or bool(find_renamed(source, known))


def _hash_photo(source: Source, number: int) -> bytes:
    try:
        return hashlib.sha256(source.reader.content(number)).digest()[:8]
    except DataError:  # an unreadable photo is left out, and reported when the data are prepared
        return b""


def _normalise_cells(cells: Sequence[str]) -> list[str]:
    """Normalise the cells, so that different spellings of a word or number get the same hash."""
    numbers = parse_numeric_column(cells)
    return [*map(normalise_category, cells)] if numbers is None else [f"{number:.10g}" for number in numbers.tolist()]


def _hash(value: object) -> bytes:
    return hashlib.sha256(ascii(value).encode()).digest()[:8]


def compose_budgets(budgets: Sequence[Budget]) -> tuple[float, float]:
    """Return the (epsilon, delta) for a sample that is in all these releases. Epsilon is rounded up to three digits."""
    if len(budgets) == 1:
        return budgets[0].epsilon, budgets[0].delta
    category_delta = sum(budget.category_delta for budget in budgets)
    delta = max(2 * category_delta, *(budget.delta for budget in budgets))
    epsilon = gdp_epsilon(math.hypot(*(budget.mu for budget in budgets)), delta - category_delta)
    scale = 10.0 ** (2 - math.floor(math.log10(epsilon)))
    return math.ceil(epsilon * scale) / scale, delta


def ledger_folder() -> Path:
    return user_state() / "privacy"


@contextlib.contextmanager
def locked() -> Iterator[None]:
    """Lock the ledger. Hold the lock from reading the releases until a new one is recorded. Raises DataError."""
    folder = ledger_folder()
    try:
        folder.mkdir(0o700, parents=True, exist_ok=True)
        lock = Lock(open_descriptor(folder / "lock", os.O_RDWR | os.O_CREAT, 0o600), wait=True)
    except OSError as error:
        raise _unwritable_error(error) from error
    try:
        yield
    finally:
        lock.release()


def _unwritable_error(error: OSError) -> DataError:
    return DataError(
        f"{ledger_folder()}: the privacy budget cannot be recorded ({cause(error)}), so nothing is released; make the "
        "folder writable"
    )


def releases() -> Iterator[Release]:
    """Yield all recorded releases, the newest first. Raises DataError."""
    try:
        for path in sorted(ledger_folder().glob("*.release"), key=lambda path: (-path.stat().st_mtime_ns, path)):
            yield msgspec.msgpack.decode(path.read_bytes(), type=Release)
    except msgspec.DecodeError as error:
        raise DataError(
            f"{path}: damaged or of a later version, so the spent privacy budget is unknown; restore it, or "
            "delete it and keep your own record of the epsilon that it spent"
        ) from error
    except OSError as error:
        raise DataError(
            f"{error.filename or ledger_folder()}: cannot be read ({cause(error)}), so the spent privacy budget is "
            "unknown; make it readable"
        ) from error


def record(release: Release) -> None:
    """Write a release into the ledger, readable only by this user. Raises DataError if it cannot be written."""
    content = msgspec.msgpack.encode(release)
    path = ledger_folder() / f"{hashlib.sha256(content).hexdigest()[:16]}.release"
    try:
        write_atomically(path, content, mode=0o600)
    except OSError as error:
        raise _unwritable_error(error) from error
