"""Ranks the contributors to a run by the work that other nodes confirm.

Each member writes a report on how much work its peers did. A member is credited only from other members' reports. "Our
nodes" are the user's own nodes, whose run folders are read. Each report is weighted by the number of exchanges that our
nodes completed with its author. Our nodes together count as one reporter, whose weight equals the largest weight of any
member. A member's credit is the lower weighted median of the reports: the largest amount that more than half of the
total weight confirms. If our nodes never met a member, they count as reporting zero work for it.

Fake identities that confirm each other's work get no credit: our nodes have hardly exchanged with them, so their
reports have almost no weight. A single liar cannot raise another member's credit either, because its weight never
exceeds the weight of our nodes. The weighting does not stop several long-standing members that lie together, or a
member that exchanges without training. `gossip audit` detects these cases.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from gossip.swarm.protocol.interface.messages import Thanks
from gossip.swarm.thanks.record import Record


class Work(NamedTuple):
    """The amount of work that a report attributes to a member."""

    exchanges: int = 0
    samples: int = 0
    seconds: int = 0


@dataclass(frozen=True, slots=True)
class Contributor:
    """A contributor to a run, and the work that other members confirm."""

    key: bytes
    name: str  # the user's display name, or ""
    work: Work
    is_own: bool  # whether this is one of our nodes, whose run folders were read


def rank_contributors(
    records: Iterable[Record], unsound: Collection[bytes] = (), audited: Mapping[bytes, int] | None = None
) -> list[Contributor]:
    """Return the contributors to a run, in descending order of samples trained.

    Args:
        records: The thanks.json contents of our own nodes in one swarm.
        unsound: The members that failed an audit. Their work and their reports are ignored.
        audited: The number of verified samples of each member that passed an audit.
    """
    records = list(records)
    audited = audited or {}
    own_keys = {record.key for record in records}
    reports = _latest_reports(records, unsound)
    observed_work = _merge_reports(
        [_reported_work(report) for reporter, report in reports.items() if reporter in own_keys]
    )
    own_weight = max((work.exchanges for work in observed_work.values()), default=1)
    peer_reports = [
        (observed_work.get(reporter, Work()).exchanges, _reported_work(report))
        for reporter, report in reports.items()
        if reporter not in own_keys
    ]
    contributors = []
    for member in dict.fromkeys(
        [*observed_work, *(key for _, work_by_member in peer_reports for key in work_by_member), *audited]
    ):
        if member in unsound:
            continue
        claims = [
            (weight, work_by_member[member])
            for weight, work_by_member in peer_reports
            if weight and member in work_by_member
        ]
        if own_keys != {member}:  # a node must not confirm its own work
            claims.append((own_weight, observed_work.get(member, Work())))
        samples = lower_median((weight, work.samples) for weight, work in claims)
        seconds = lower_median((weight, work.seconds) for weight, work in claims)
        # Cap each reported number of exchanges at the reporter's weight. An honest reporter has probably exchanged with
        # this member about as often as with our nodes.
        exchanges = sum(min(weight, work.exchanges) for weight, work in claims)
        work = Work(exchanges, max(samples, audited.get(member, 0)), seconds)
        if work.samples:
            contributors.append(
                Contributor(member, _display_name(member, reports, observed_work), work, member in own_keys)
            )
    return sorted(contributors, key=lambda contributor: (-contributor.work.samples, contributor.key))


def lower_median(weighted: Iterable[tuple[int, int]]) -> int:
    """Return the lower weighted median of (weight, value) pairs, or 0 if there are none.

    This is the highest value that more than half of the total weight reaches.
    """
    weighted = sorted(weighted, key=lambda item: -item[1])
    half = sum(weight for weight, _ in weighted) / 2
    cumulative_weight = 0
    for weight, value in weighted:
        cumulative_weight += weight
        if cumulative_weight > half:
            return value
    return 0


def _latest_reports(records: list[Record], unsound: Collection[bytes]) -> dict[bytes, Thanks]:
    """Return each member's latest report, which is the one with the most exchanges, since counts only grow.

    The report of one of our own nodes is always taken from that node's record.
    """
    reports: dict[bytes, Thanks] = {}
    own_keys = {record.key for record in records}
    for record in records:
        for member, report in record.verified_reports().items():
            is_later = member not in reports or _total_exchanges(report) > _total_exchanges(reports[member])
            if member == record.key or (member not in own_keys and member not in unsound and is_later):
                reports[member] = report
    return reports


def _total_exchanges(report: Thanks) -> int:
    # `helpers` lists the author's peers, each as (key, name, exchanges, samples, seconds).
    return sum(exchanges for _, _, exchanges, *_ in report.helpers)


def _reported_work(report: Thanks) -> dict[bytes, Work]:
    return {key: Work(*counts) for key, _, *counts in report.helpers}


def _merge_reports(claims: list[dict[bytes, Work]]) -> dict[bytes, Work]:
    """Merge the reports of our own nodes: add up the exchanges, and take the maximum of samples and seconds."""
    merged_work: dict[bytes, Work] = {}
    for work_by_member in claims:
        for member, work in work_by_member.items():
            previous = merged_work.get(member, Work())
            merged_work[member] = Work(
                previous.exchanges + work.exchanges,
                max(previous.samples, work.samples),
                max(previous.seconds, work.seconds),
            )
    return merged_work


def _display_name(member: bytes, reports: Mapping[bytes, Thanks], observed_work: Mapping[bytes, Work]) -> str:
    """Return a member's name from its own report, or else from the reporter that we have exchanged with most."""
    if member in reports:
        return reports[member].name
    reporters = sorted(reports, key=lambda reporter: -observed_work.get(reporter, Work()).exchanges)
    names = (name for reporter in reporters for key, name, *_ in reports[reporter].helpers if key == member)
    return next(filter(None, names), "")
