"""Accounts for the privacy budget: reuses an earlier release of a member's data, or allows and records a new one.

synthesis.py makes the releases. This module is the only path from real samples to anything that a private member sends.

The ledger (ledger.py) records all earlier releases.
"""

import hashlib
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import msgspec

from gossip.builtin.privacy import class_sums, ledger, rows
from gossip.builtin.privacy.gaussian import Budget, Mechanism
from gossip.builtin.privacy.ledger import Release
from gossip.builtin.privacy.synthesis import one_sample_per_group, synthesize
from gossip.data.sources.schema import ReadOptions
from gossip.data.sources.source import HELD_OUT_SHARE, Source
from gossip.errors import DataError

ACCURACY_LOSS_WARNING = 5.0  # warn if a release is expected to cost this many accuracy points
CANCEL_WINDOW_S = 10  # how long a user at a terminal has to cancel after a warning
UNREADABLE_SHARE_WARNING = 0.25  # a larger share of unreadable rows suggests a mistake in the schema
REUSE_ADVICE = "To use that release again, leave out --total-epsilon"
NO_REUSE_REASON = (
    "That release cannot be used again, since the samples, their classes, the schema, the swarm's columns, the "
    "backbone or the budget differ"
)


@dataclass(frozen=True, eq=False)
class Request:
    """The data that a member wants to release, and the options for it."""

    source: Source  # photos with a backbone, or a table with its cells; only samples of the swarm's classes
    classes: Sequence[str]
    budget: Budget
    path: str  # "" for data in memory
    options: ReadOptions
    original: Source  # the data as they were opened, with all their labels
    same_as: Mapping[str, str]  # maps each original label to the swarm's class, or to "" if it is left out
    is_founder: bool  # whether this member starts the swarm, and so releases a table's ranges and categories

    @property
    def group(self) -> str:
        """The group column if the user asked for a guarantee per group, or "" for a guarantee per sample."""
        return self.detected_group if self.options.has_explicit_group else ""

    @property
    def detected_group(self) -> str:
        """The group column, whether the user named it or it was inferred."""
        return self.source.schema.column_with("group") if self.source.schema else ""

    @cached_property
    def origin(self) -> bytes:
        """A hash of the data and how they are read, which identifies the data that a release was made from.

        This hash decides whether a release is reused, which other members can observe. It ignores the swarm's classes.
        Otherwise a swarm could add a class, and learn from the reuse whether this member has samples of that class.
        """
        fields = self.original.fields if self.original.schema else {}
        features = sorted(
            (title, msgspec.json.encode(field, order="sorted"))
            for title, field in fields.items()
            if field.role == "feature"
        )
        groups = sorted((item.group, item.label) for item in self.original.items if item.group)
        backbone = self.source.photos.backbone_sha256 if self.source.photos else ""
        parts = ledger.compute_fingerprint(self.original, "").whole, features, groups, self.group, backbone
        return hashlib.sha256(ascii(parts).encode()).digest()


class TotalGuarantee(NamedTuple):
    """The combined guarantee of all releases of a data set.

    It holds for each value of the column that `group` names, or for each sample if `group` is "".
    """

    epsilon: float
    delta: float
    group: str


def make_or_reuse_release(request: Request, notify: Callable[[str], object]) -> tuple[Release, TotalGuarantee]:
    """Make and record a release, or find an earlier release of the same data.

    With --total-epsilon the release is always new. If it were reused only for unchanged data, comparing two models
    would reveal whether the data had changed.

    Args:
        request: What to release.
        notify: Receives notes and warnings for the user.

    Returns:
        The release, and the combined guarantee of all releases of these data.

    Raises:
        DataError: If the budget is spent or cannot be recorded, or the table cannot be released.
    """
    budget = request.budget
    fingerprint = ledger.compute_fingerprint(request.source, request.path)
    with ledger.locked():
        earlier_releases: list[Release] = []
        other_releases: list[Release] = []
        for release in ledger.releases():
            has_same_groups = (request.group or release.group) and fingerprint.groups & release.data.groups
            is_earlier = has_same_groups or fingerprint.overlaps(release.data)
            (earlier_releases if is_earlier else other_releases).append(release)
        renamed_releases = ledger.find_renamed(request.source, other_releases)
        earlier_releases += renamed_releases
        coincidental_matches = sum(
            fingerprint.count_equal_samples(release.data)
            for release in other_releases
            if release not in renamed_releases
        )
        reusable_release = next(
            (release for release in earlier_releases if _is_reusable(release, request, fingerprint)), None
        )
        if reusable_release and budget.total is None:
            notify("these data were released before; that release is used again, which spends no privacy budget")
            _warn_of_new_classes(reusable_release, request, notify)
            return reusable_release, _compose_releases(earlier_releases)
        total = _compose_releases([*earlier_releases, request])
        if earlier_releases and total.epsilon > (budget.total or 0.0):
            reason = REUSE_ADVICE if reusable_release else NO_REUSE_REASON
            raise DataError(
                f"{request.path or 'the data'}: epsilon {_compose_releases(earlier_releases).epsilon:g} is spent on "
                f"these data, or on data that cannot be distinguished from them. {reason}. A new release would bring "
                f"the total to {total.epsilon:g}; to allow it, add --epsilon {budget.epsilon:g} --total-epsilon "
                f"{total.epsilon:g}"
            )
        if coincidental_matches:
            notify(
                f"rows that also occur in another released table: {coincidental_matches:,}. They count as different "
                "individuals; if they are the same, the epsilons of both releases add up for them"
            )
        if request.detected_group and not total.group:
            advice = (
                "an earlier release did not protect these groups"
                if request.group
                else f"add --group {request.detected_group}"
            )
            notify(f"warning: epsilon holds for each sample, not for each {request.detected_group}; {advice}")
        _warn_before_release(request, notify)
        return _make_release(request, fingerprint), total


def _is_reusable(release: Release, request: Request, fingerprint: ledger.Fingerprint) -> bool:
    """Return whether a recorded release has the data, budget, columns and classes that the request needs."""
    source = request.source
    has_matching_columns = (
        release.has_own_columns if request.is_founder and source.cells else release.columns == source.columns
    )
    if not has_matching_columns or release.budget != replace(request.budget, total=None):
        return False
    if set(release.labels).isdisjoint(request.classes):
        return False
    if not release.origin:  # recorded by version 0.5.0, which had no schemas, groups or number formats
        is_read_differently = request.options.schema or request.detected_group or source.formats
        return release.data.whole == fingerprint.whole and not is_read_differently
    return release.origin == request.origin and all(
        request.same_as.get(label, "") == (name if name in request.classes else "")
        for label, name in release.same_as.items()
        if name
    )


def _warn_of_new_classes(release: Release, request: Request, notify: Callable[[str], object]) -> None:
    missing_classes = [name for label, name in request.same_as.items() if name and release.same_as.get(label) == ""]
    if missing_classes:
        notify(
            f"warning: that release lacks the classes {', '.join(missing_classes)}; --total-epsilon makes a new "
            "release that includes them"
        )


def _compose_releases(releases: Sequence[Release | Request]) -> TotalGuarantee:
    """Compose releases. Unless all protect the same groups, the total holds only for single samples."""
    if len({release.group for release in releases}) == 1:
        return TotalGuarantee(*ledger.compose_budgets([release.budget for release in releases]), releases[0].group)
    # A per-group release uses one sample of each group. An added sample may replace that sample, which doubles the
    # sensitivity and so the Gaussian-DP parameter mu. Since mu**2 adds up, such a release is counted four times.
    budgets = [release.budget for release in releases for _ in range(4 if release.group else 1)]
    return TotalGuarantee(*ledger.compose_budgets(budgets), "")


def _make_release(request: Request, fingerprint: ledger.Fingerprint) -> Release:
    """Make the synthetic samples, and record the release.

    A failure after noise was drawn is recorded as a release too, since the error reveals something about the data.
    """
    mechanism = Mechanism(request.budget.mu)
    release = Release(
        data=fingerprint,
        budget=replace(request.budget, total=None),
        columns=(),
        has_own_columns=request.is_founder and not request.source.photos,
        features=b"",
        labels=[],
        origin=request.origin,
        same_as=dict(request.same_as),
        group=request.group,
    )
    category_delta = request.budget.category_delta if release.has_own_columns else 0.0
    source = one_sample_per_group(request.source) if request.group else request.source
    try:
        columns, (features, labels) = synthesize(source, request.classes, mechanism, category_delta)
    except DataError as error:
        if mechanism.remaining_share == 1:
            raise
        ledger.record(release)
        raise DataError(f"{error}. This attempt counts as a release") from error
    names = [request.classes[label] for label in labels]
    release = msgspec.structs.replace(release, columns=columns, features=features.astype("<f4").tobytes(), labels=names)
    ledger.record(release)
    return release


def _warn_before_release(request: Request, notify: Callable[[str], object]) -> None:
    """Warn if the release will cost much accuracy, or if delta is too large for so many samples."""
    source = one_sample_per_group(request.source) if request.group else request.source
    budget = request.budget
    unit = "groups" if request.group else "samples"
    if request.group:
        share = len(source.items) / len(request.source.items)
        notify(f"the release uses one sample per {request.group}, which is {100 * share:.0f} % of all samples")
    count = len(source.items)
    mu = (1 - HELD_OUT_SHARE) * budget.mu
    counts = [*Counter(item.label for item in source.items).values()]
    if source.photos:
        accuracy_loss = class_sums.expected_accuracy_loss(counts, mu)
    else:
        accuracy_loss = rows.expected_accuracy_loss(counts, len(source.columns), len(request.classes), mu)
    if accuracy_loss >= ACCURACY_LOSS_WARNING:
        notify(
            f"warning: {count:,} {unit} are few for --epsilon {budget.epsilon:g}: on these alone, expect to lose "
            f"roughly {accuracy_loss:.0f} points of accuracy. More {unit}, other members with the same classes, or "
            "a larger epsilon lower the cost"
        )
    data_warnings = source.diagnostics.warnings_affecting_more_than(UNREADABLE_SHARE_WARNING)
    for line in data_warnings:
        notify(f"warning: {line}")
    if (data_warnings or accuracy_loss >= ACCURACY_LOSS_WARNING) and sys.stdout.isatty():
        notify(f"the release follows in {CANCEL_WINDOW_S} s; until then, Ctrl-C spends no privacy budget")
        time.sleep(CANCEL_WINDOW_S)
    if budget.delta * count >= 1:
        notify(
            f"warning: --delta {budget.delta:g} is too large for {count:,} samples; choose one below {1 / count:.1g}"
        )
