"""Makes the release of a member's data, or finds the one that was made before. Only this leads from real samples to
what a private member sends.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from gossip.data.sources.features import of_new_rows, with_decimal_mark
from gossip.data.sources.preparing import HELD_OUT
from gossip.data.sources.scaling import Column, scaled
from gossip.data.sources.source import Pixels, Source
from gossip.errors import DataError
from gossip.privacy import class_sums, ledger, rows
from gossip.privacy.columns import private_columns
from gossip.privacy.gaussian import Budget, Mechanism
from gossip.privacy.ledger import Release

COLUMNS_SHARE = 0.2
WARNED_FROM, WARNING_S = 5.0, 10  # points of accuracy; the time to think again, at a terminal
FEATURES_MAX, COVARIANCES_MAX = 1_024, 30_000_000  # of a table; the latter is classes times features squared


def released(
    source: Source, classes: Sequence[str], budget: Budget, path: str, say: Callable[[str], object], *, begins: bool
) -> tuple[Release, tuple[float, float]]:
    """The release, and (epsilon, delta) of all releases of these data together. Raises DataError.

    source: photos with a backbone, or a table with its cells. path: its origin. say: gets warnings.
    begins: a table's columns are released too; otherwise they are the swarm's already.
    """
    data, begins = ledger.fingerprint_of(source, path), begins and not source.photos
    with ledger.locked():
        related = [each for each in ledger.releases() if data.overlaps(each.data) or data.samples & each.data.samples]
        earlier = [each for each in related if data.overlaps(each.data)]
        spent = [each.budget for each in earlier]
        for each in earlier:
            fits = each.has_own_columns if begins else each.columns == source.columns
            if fits and each.data.whole == data.whole and each.budget == replace(budget, total=None):
                say("these data were released before; that release is used again, which spends nothing")
                return each, ledger.total_of(spent)
        total = ledger.total_of([*spent, budget])
        if earlier and total[0] > (budget.total or 0.0):
            raise DataError(
                f"{path or 'the data'}: epsilon {ledger.total_of(spent)[0]:g} is spent on these data, or on some of "
                "them. That release cannot be used again, since the samples, their classes, the swarm's columns, the "
                f"backbone or the budget differ. Another one would bring the total to {total[0]:g}; to allow it, add "
                f"--epsilon {budget.epsilon:g} --total-epsilon {total[0]:g}"
            )
        if equal := {row for each in related if each not in earlier for row in data.samples & each.data.samples}:
            say(
                f"rows that equal one in another released table: {len(equal):,}. They count as other cases; if they "
                f"are the same, their epsilon is up to {ledger.total_of([budget, *(e.budget for e in related)])[0]:g}"
            )
        _warn(source, len(classes), budget, say)
        columns, (features, labels) = synthesize(source, classes, Mechanism(budget.mu), budget.words_delta * begins)
        release = Release(
            data=data,
            budget=replace(budget, total=None),
            columns=columns,
            has_own_columns=begins,
            features=features.astype("<f4").tobytes(),
            labels=[classes[label] for label in labels],
        )
        ledger.record(release)
    return release, total


def synthesize(
    source: Source, classes: Sequence[str], mechanism: Mechanism, words_delta: float = 0.0
) -> tuple[tuple[Column, ...], class_sums.Samples]:
    """(columns, synthetic samples). words_delta: if not 0, a table gets private columns. Raises DataError."""
    if source.photos:
        return (), class_sums.synthetic_features(_trained_on(source, classes), len(classes), mechanism)
    if words_delta:
        source = in_columns(source, private_columns(source, mechanism.part(COLUMNS_SHARE), words_delta))
    most = min(FEATURES_MAX, math.isqrt(COVARIANCES_MAX // len(classes)))
    if len(source.columns) > most:
        raise DataError(f"--epsilon: the table has {len(source.columns):,} features; expected at most {most:,}")
    real, random = _trained_on(source, classes), np.random.default_rng(0)  # it only draws from what is noised already
    return source.columns, rows.synthetic_rows(real, len(classes), mechanism.part(mechanism.left), random)


def in_columns(source: Source, columns: tuple[Column, ...]) -> Source:
    """A table with these features in place of its own. Raises DataError."""
    assert source.cells is not None
    if not columns:
        raise DataError("--epsilon: no word of the table is frequent enough to be released; bring more rows")
    table = of_new_rows(
        [name for name, _, _ in columns], with_decimal_mark(source.columns, source.cells()), "the table"
    )
    return replace(source, columns=columns, reader=Pixels(scaled(table, columns)))


def with_split(source: Source) -> Source:
    """Holds out a fifth of the samples, each by its own content. A given split stays: that there is one is public."""
    if len({bool(item.is_held_out) for item in source.items}) > 1:
        return source
    items, seen, reader = [], Counter[tuple[bytes, str]](), source.reader
    for number, item in enumerate(source.items):
        content = b""
        with contextlib.suppress(DataError):
            content = reader.content(number) if source.photos else _features(source, number).tobytes()
        digest = hashlib.sha256(content).digest()
        copies = seen[digest, item.label]
        seen[digest, item.label] += 1
        if copies:  # a frequent row must be on both sides
            digest = hashlib.sha256(digest + copies.to_bytes(8)).digest()
        items.append(item._replace(is_held_out=int.from_bytes(digest[:4]) < HELD_OUT * 2**32))
    return replace(source, items=items)


def _features(source: Source, number: int) -> np.ndarray:
    return source.reader.pixels(number, source.reader.shape(number), "pad").ravel()


def _trained_on(source: Source, classes: Sequence[str]) -> class_sums.Samples:
    features, labels, label_of = [], [], {name: label for label, name in enumerate(classes)}
    for number, item in enumerate(with_split(source).items):
        if not item.is_held_out:
            with contextlib.suppress(DataError):  # named when the data are prepared
                features.append(_features(source, number))
                labels.append(label_of[item.label])
    return np.array(features, np.float64).reshape(-1, math.prod(source.reader.shape(0))), np.array(labels, np.intp)


def _warn(source: Source, classes: int, budget: Budget, say: Callable[[str], object]) -> None:
    count, mu = len(source.items), (1 - HELD_OUT) * budget.mu
    counts = [*Counter(item.label for item in source.items).values()]
    if source.photos:
        cost = class_sums.expected_cost(counts, mu)
    else:
        cost = rows.expected_cost(counts, len(source.columns), classes, mu)
    if cost >= WARNED_FROM:
        say(
            f"warning: {count:,} samples are few for --epsilon {budget.epsilon:g}: on these alone, expect to lose "
            f"roughly {cost:.0f} points of accuracy. More samples, other members with the same classes, or a larger "
            "epsilon lower the cost"
        )
        if sys.stdout.isatty():
            say(f"the release follows in {WARNING_S} s; until then, Ctrl-C spends nothing")
            time.sleep(WARNING_S)
    if budget.delta * count >= 1:
        say(
            f"warning: --delta {budget.delta:g} promises little for {count:,} samples; choose one below {1 / count:.1g}"
        )
