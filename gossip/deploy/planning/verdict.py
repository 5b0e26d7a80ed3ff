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
class _Bandwidth:
    """The measured and required bandwidth of a host's connection, or of the path between two hosts."""

    name: str
    verb: str
    measured: float  # bytes per second, as measured
    required: float  # bytes per second that the experiment would use

    @property
    def share(self) -> float:
        return self.measured / max(self.required, 1e-9)


def verdict(swarm: MeasuredSwarm) -> list[str]:
    """Return one sentence about the machines, one about their links, and one more where some cannot connect."""
    return [
        sentence
        for sentence in (_machine_verdict(swarm), _bandwidth_verdict(swarm), _connectivity_verdict(swarm))
        if sentence
    ]


def mbits(bytes_per_s: float) -> str:
    """Format a rate in mbit/s, with at least two significant digits."""
    rate = 8e-6 * bytes_per_s
    if rate < 1:
        return f"{rate:.2g}"
    return f"{rate:.1f}" if rate < 100 else f"{rate:,.0f}"


def _machine_verdict(swarm: MeasuredSwarm) -> str:
    speed = {host.host: host.steps_per_s / host.slots for host in swarm.timed_hosts}
    if len(speed) < 2:
        return ""
    findings = []
    median_speed = statistics.median_high(speed.values())
    slowest = min(speed, key=lambda name: speed[name])
    if speed[slowest] < SLOW * median_speed:
        share = next(host.steps_per_s for host in swarm.timed_hosts if host.host == slowest)
        share /= sum(host.steps_per_s for host in swarm.timed_hosts)
        findings.append(
            f"{slowest} is slow: {speed[slowest]:,.0f} steps/s a node, where {median_speed:,.0f} are usual; "
            f"it adds {share:.0%} of all steps"
        )
    steps_per_money = {host.host: host.steps_per_money for host in swarm.timed_hosts if host.steps_per_money}
    if len(steps_per_money) > 1:
        cheapest, costliest = (choose(steps_per_money, key=lambda name: steps_per_money[name]) for choose in (max, min))
        times = steps_per_money[cheapest] / steps_per_money[costliest]
        if times > EXPENSIVE:
            findings.append(
                f"{costliest} is expensive: a step there costs {times:.1f} times what it costs on {cheapest}"
            )
    if findings:
        return "; ".join(findings) + "."
    return f"No host is slow or expensive: {min(speed.values()):,.0f} to {max(speed.values()):,.0f} steps/s a node."


def _bandwidth_verdict(swarm: MeasuredSwarm) -> str:
    links = list(_host_bandwidths(swarm))
    paths = list(_path_bandwidths(swarm))
    if not paths:
        return ""
    slow_links = [link for link in links if link.share < 1]  # a slow link slows every path over it
    bottleneck = min(slow_links or paths, key=lambda path: path.share)
    figures = f"{bottleneck.name} {bottleneck.verb} {mbits(bottleneck.measured)} mbit/s"
    if bottleneck.share < 1:
        return (
            f"The bottleneck: {figures}, where this experiment would use {mbits(bottleneck.required)}; "
            "its nodes exchange less often."
        )
    return f"No connection is too slow: {figures}, and this experiment uses {mbits(bottleneck.required)} of them."


def _host_bandwidths(swarm: MeasuredSwarm) -> Iterator[_Bandwidth]:
    """Yield each host's upload and download bandwidth, with what all its nodes need.

    Yields nothing for two hosts, because it takes a third to tell whose connection is slow.
    """
    if len(swarm.bandwidths()[0]) < 3:
        return
    for rates, verb in zip(swarm.bandwidths(), ("sends", "receives"), strict=True):
        for host in swarm.timed_hosts:
            if host.host in rates:
                yield _Bandwidth(host.host, verb, rates[host.host], host.slots * host.wanted_bytes_per_s)


def _path_bandwidths(swarm: MeasuredSwarm) -> Iterator[_Bandwidth]:
    """Yield the bandwidth of each host-to-host path, assuming that a node exchanges equally with all peers."""
    hosts = {host.host: host for host in swarm.timed_hosts}
    for link in swarm.links:
        if link.bytes_per_s is not None and link.sender in hosts and link.receiver in hosts:
            sender = hosts[link.sender]
            receiver = hosts[link.receiver]
            traffic_share = sender.slots * receiver.slots / max(1, swarm.nodes - 1)
            name = f"{link.sender} to {link.receiver}"
            yield _Bandwidth(name, "carries", link.bytes_per_s, traffic_share * sender.wanted_bytes_per_s)


def _connectivity_verdict(swarm: MeasuredSwarm) -> str:
    is_open = {(link.sender, link.receiver): link.round_trip_s is not None for link in swarm.links}
    closed = [path for path in is_open if path[0] < path[1] and not (is_open[path] or is_open.get(path[::-1], False))]
    if not closed:
        return ""
    names = ", ".join(" and ".join(path) for path in closed[:SHOWN_MAX])
    more = f" and {len(closed) - SHOWN_MAX} more pairs" if len(closed) > SHOWN_MAX else ""
    return f"Neither can dial the other, so they exchange only if introduced: {names}{more}."
