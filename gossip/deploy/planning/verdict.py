"""Says which measured machine is slow or expensive, and which link is too slow for the experiment."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from dataclasses import dataclass

from gossip.deploy.planning.measured import MeasuredSwarm

SLOW = 0.5  # a host is slow if its nodes reach less than this fraction of the median step rate
EXPENSIVE = 1.5  # a host is expensive if a step costs more than this many times what it costs on the cheapest
SHOWN_MAX = 3  # the most unconnected pairs that are listed by name


@dataclass(frozen=True, slots=True)
class _Way:
    """The measured and required bandwidth of a host's connection, or of the path between two hosts."""

    name: str
    verb: str
    carries: float  # bytes per second, as measured
    wanted: float  # bytes per second, as the experiment would use

    @property
    def share(self) -> float:
        return self.carries / max(self.wanted, 1e-9)


def verdict(swarm: MeasuredSwarm) -> list[str]:
    """Return one sentence about the machines, one about their links, and one more where some cannot connect."""
    return [sentence for sentence in (_of_machines(swarm), _of_links(swarm), _of_closed_pairs(swarm)) if sentence]


def mbits(bytes_per_s: float) -> str:
    """Format a rate in mbit/s, with at least two significant digits."""
    rate = 8e-6 * bytes_per_s
    if rate < 1:
        return f"{rate:.2g}"
    return f"{rate:.1f}" if rate < 100 else f"{rate:,.0f}"


def _of_machines(swarm: MeasuredSwarm) -> str:
    speed = {host.host: host.steps_per_s / host.slots for host in swarm.timed}
    if len(speed) < 2:
        return ""
    found = []
    usual = statistics.median_high(speed.values())
    slowest = min(speed, key=lambda name: speed[name])
    if speed[slowest] < SLOW * usual:
        share = next(host.steps_per_s for host in swarm.timed if host.host == slowest)
        share /= sum(host.steps_per_s for host in swarm.timed)
        found.append(
            f"{slowest} is slow: {speed[slowest]:,.0f} steps/s a node, where {usual:,.0f} are usual; "
            f"it adds {share:.0%} of all steps"
        )
    bought = {host.host: host.steps_per_money for host in swarm.timed if host.steps_per_money}
    if len(bought) > 1:
        cheapest, costliest = (choose(bought, key=lambda name: bought[name]) for choose in (max, min))
        times = bought[cheapest] / bought[costliest]
        if times > EXPENSIVE:
            found.append(f"{costliest} is expensive: a step there costs {times:.1f} times what it costs on {cheapest}")
    if found:
        return "; ".join(found) + "."
    return f"No host is slow or expensive: {min(speed.values()):,.0f} to {max(speed.values()):,.0f} steps/s a node."


def _of_links(swarm: MeasuredSwarm) -> str:
    links = list(_links(swarm))
    ways = list(_ways(swarm))
    if not ways:
        return ""
    short_links = [link for link in links if link.share < 1]  # a slow link slows every path over it
    shortest = min(short_links or ways, key=lambda way: way.share)
    figures = f"{shortest.name} {shortest.verb} {mbits(shortest.carries)} mbit/s"
    if shortest.share < 1:
        return (
            f"The bottleneck: {figures}, where this experiment would use {mbits(shortest.wanted)}; "
            "its nodes exchange less often."
        )
    return f"No connection is too slow: {figures}, and this experiment uses {mbits(shortest.wanted)} of them."


def _links(swarm: MeasuredSwarm) -> Iterator[_Way]:
    """Yield each host's upload and download bandwidth, with what all its nodes need.

    Yields nothing for two hosts, because it takes a third to tell whose connection is slow.
    """
    if len(swarm.bandwidths()[0]) < 3:
        return
    for carried, verb in zip(swarm.bandwidths(), ("sends", "receives"), strict=True):
        for host in swarm.timed:
            if host.host in carried:
                yield _Way(host.host, verb, carried[host.host], host.slots * host.wanted_bytes_per_s)


def _ways(swarm: MeasuredSwarm) -> Iterator[_Way]:
    """Yield the bandwidth of each host-to-host path, assuming that a node exchanges equally with all peers."""
    hosts = {host.host: host for host in swarm.timed}
    for link in swarm.links:
        if link.bytes_per_s is not None and link.sender in hosts and link.receiver in hosts:
            sender = hosts[link.sender]
            receiver = hosts[link.receiver]
            part = sender.slots * receiver.slots / max(1, swarm.nodes - 1)
            name = f"{link.sender} to {link.receiver}"
            yield _Way(name, "carries", link.bytes_per_s, part * sender.wanted_bytes_per_s)


def _of_closed_pairs(swarm: MeasuredSwarm) -> str:
    is_open = {(link.sender, link.receiver): link.round_trip_s is not None for link in swarm.links}
    closed = [way for way in is_open if way[0] < way[1] and not (is_open[way] or is_open.get(way[::-1], False))]
    if not closed:
        return ""
    names = ", ".join(" and ".join(way) for way in closed[:SHOWN_MAX])
    more = f" and {len(closed) - SHOWN_MAX} more pairs" if len(closed) > SHOWN_MAX else ""
    return f"Neither can dial the other, so they exchange only if introduced: {names}{more}."
