"""Turns real samples into differentially private synthetic samples, using the Gaussian mechanism.

Photos go through class_sums.py and tables through rows.py. The budget is checked and recorded by release.py.

A `Source` is an opened data set: one `Item` (name, label, split) per sample, and a reader for the samples.
"""

import contextlib
import hashlib
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from gossip.builtin.privacy import class_sums, rows
from gossip.builtin.privacy.columns import private_columns
from gossip.builtin.privacy.gaussian import Mechanism
from gossip.data.sources.features import compute_named_features
from gossip.data.sources.groups import is_held_out
from gossip.data.sources.scaling import Column, scale_rows
from gossip.data.sources.source import HELD_OUT_SHARE, Pixels, Selection, Source
from gossip.errors import DataError

COLUMNS_SHARE = 0.2  # share of the budget spent on a table's ranges and category values
# The maximum number of features of a table.
FEATURES_MAX = 1_024
# The maximum number of entries in all covariance matrices, counted as classes * features**2.
COVARIANCES_MAX = 30_000_000


def one_sample_per_group(source: Source) -> Source:
    """Keep one sample of each group, so that the per-sample privacy guarantee covers entire groups.

    The sample is chosen by a hash of its content. Keeping k samples per group would need k times as much noise, which
    would cancel the benefit of the additional samples.
    """
    cells = source.cells() if source.cells else {}
    # Hash only the feature columns. An ignored column may be a row number, which depends on the other groups' rows.
    features = [texts for title, texts in cells.items() if source.fields[title].role == "feature"]

    def digest(index: int) -> bytes:
        item = source.items[index]
        content = [texts[index] for texts in features] or item.name
        return hashlib.sha256(ascii((content, item.label)).encode()).digest()

    by_group = {source.items[index].group: index for index in sorted(range(len(source.items)), key=digest)}
    chosen_indices = sorted(index for group, index in by_group.items() if group)
    if not chosen_indices:
        raise DataError("--group: that column is empty; expected an identifier in each row")
    chosen_cells = {title: [texts[index] for index in chosen_indices] for title, texts in cells.items()}
    items = [source.items[index] for index in chosen_indices]
    reader = Selection([source.reader] * len(chosen_indices), chosen_indices)
    return replace(source, items=items, reader=reader, cells=chosen_cells.copy if cells else None)


def synthesize(
    source: Source, classes: Sequence[str], mechanism: Mechanism, category_delta: float = 0.0
) -> tuple[tuple[Column, ...], class_sums.Samples]:
    """Make synthetic samples from the training split of a source.

    Args:
        source: Photos with a backbone, or a table with its cells.
        classes: The model's classes.
        mechanism: Adds the noise. Its whole budget is spent.
        category_delta: If positive, a table's ranges and category values are estimated privately too, with this delta.

    Returns:
        The table's features (none for photos), and the synthetic samples.

    Raises:
        DataError: If the table has no features, or too many.
    """
    if source.photos:
        return (), class_sums.synthetic_features(_training_samples(source, classes), len(classes), mechanism)
    if category_delta:
        source = encode_with_columns(
            source, private_columns(source, mechanism.split_off(COLUMNS_SHARE), category_delta)
        )
    features_max = min(FEATURES_MAX, math.isqrt(COVARIANCES_MAX // len(classes)))
    if len(source.columns) > features_max:
        raise DataError(f"--epsilon: the table has {len(source.columns):,} features; expected at most {features_max:,}")
    real = _training_samples(source, classes)
    random = np.random.default_rng(0)  # a fixed seed is safe: it only draws from statistics that are already noised
    return source.columns, rows.synthetic_rows(
        real, len(classes), mechanism.split_off(mechanism.remaining_share), random
    )


def encode_with_columns(source: Source, columns: tuple[Column, ...]) -> Source:
    """Encode a table with the features in `columns`. Raises DataError if there are none."""
    assert source.cells is not None
    if not columns:
        raise DataError("--epsilon: no category in the table is frequent enough to be released; add more rows")
    table = compute_named_features(
        [name for name, _, _ in columns], source.cells(), "the table", source.fields, row_by_row=True
    )
    return replace(source, columns=columns, reader=Pixels(scale_rows(table, columns)))


def with_split(source: Source) -> Source:
    """Hold out a fifth of the samples, chosen by a hash of their group or content, unless the data have a split."""
    if source.schema:
        has_split = source.schema.has_split
    else:
        has_split = len({bool(item.is_held_out) for item in source.items}) > 1
    if has_split:
        return source
    items = []
    occurrences = Counter[tuple[bytes, str]]()
    reader = source.reader
    for index, item in enumerate(source.items):
        if item.group:
            items.append(item._replace(is_held_out=is_held_out(item.group, HELD_OUT_SHARE)))
            continue
        content = b""
        with contextlib.suppress(DataError):
            content = reader.content(index) if source.photos else _features(source, index).tobytes()
        digest = hashlib.sha256(content).digest()
        copies = occurrences[digest, item.label]
        occurrences[digest, item.label] += 1
        # Hash each copy of a row differently, so that a frequent row occurs in both splits.
        if copies:
            digest = hashlib.sha256(digest + copies.to_bytes(8)).digest()
        items.append(item._replace(is_held_out=int.from_bytes(digest[:4]) < HELD_OUT_SHARE * 2**32))
    return replace(source, items=items)


def _features(source: Source, index: int) -> np.ndarray:
    return source.reader.pixels(index, source.reader.shape(index), "pad").ravel()


def _training_samples(source: Source, classes: Sequence[str]) -> class_sums.Samples:
    """Return the features and labels of the samples that are not held out."""
    features = []
    labels = []
    label_by_name = {name: label for label, name in enumerate(classes)}
    for index, item in enumerate(with_split(source).items):
        if not item.is_held_out:
            with contextlib.suppress(DataError):  # an unreadable sample is reported when the data are prepared
                features.append(_features(source, index))
                labels.append(label_by_name[item.label])
    return np.array(features, np.float64).reshape(-1, math.prod(source.reader.shape(0))), np.array(labels, np.intp)
