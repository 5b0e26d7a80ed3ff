"""Says which measured machine is slow or expensive, and which link is too slow for the experiment."""

import statistics
from collections.abc import Iterator
from dataclasses import dataclass

from gossip.deploy.planning.measured import MeasuredSwarm

SLOW_HOST_RATIO = 0.5  # a host is slow if its nodes reach less than this fraction of the median step rate
# A host is expensive if its cost per step exceeds the cheapest host's by more than this factor.
EXPENSIVE_HOST_RATIO = 1.5
PAIRS_SHOWN_MAX = 3  # the most unconnected pairs that are listed by name


@dataclass(frozen=True, slots=True)
class _Bandwidth:
    """The measured and required bandwidth of a host's connection, or of the path between two hosts."""

    name: str
    verb: str  # "sends", "receives" or "carries"; follows `name` in the report
    measured: float  # bytes per second, as measured
    required: float  # bytes per second that the experiment would use

    @property
    def supply_ratio(self) -> float:
        """The measured bandwidth divided by the required bandwidth. Below 1, the connection is too slow."""
        return self.measured / max(self.required, 1e-9)


def verdict(swarm: MeasuredSwarm) -> list[str]:
    """Return up to three sentences: on the hosts' speed and cost, on bandwidth, and on hosts that cannot connect."""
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
    # Steps per second of one node, by host name. `slots` is the number of nodes on a host.
    speed = {host.host: host.steps_per_s / host.slots for host in swarm.timed_hosts}
    if len(speed) < 2:
        return ""
    findings = []
    median_speed = statistics.median_high(speed.values())
    slowest = min(speed, key=lambda name: speed[name])
    if speed[slowest] < SLOW_HOST_RATIO * median_speed:
        step_fraction = next(host.steps_per_s for host in swarm.timed_hosts if host.host == slowest)
        step_fraction /= sum(host.steps_per_s for host in swarm.timed_hosts)
        findings.append(
            f"{slowest} is slow: {speed[slowest]:,.0f} steps/s per node, against a median of {median_speed:,.0f}; "
            f"it adds {step_fraction:.0%} of all steps"
        )
    cost_efficiency = {host.host: host.steps_per_money for host in swarm.timed_hosts if host.steps_per_money}
    can_compare_costs = len(cost_efficiency) > 1
    if can_compare_costs:
        cheapest = max(cost_efficiency, key=lambda name: cost_efficiency[name])
        costliest = min(cost_efficiency, key=lambda name: cost_efficiency[name])
        cost_ratio = cost_efficiency[cheapest] / cost_efficiency[costliest]
        if cost_ratio > EXPENSIVE_HOST_RATIO:
            findings.append(
                f"{costliest} is expensive: a step there costs {cost_ratio:.1f} times what it costs on {cheapest}"
            )
    if findings:
        return "; ".join(findings) + "."
    criteria = "slow or expensive" if can_compare_costs else "slow"
    return f"No host is {criteria}: {min(speed.values()):,.0f} to {max(speed.values()):,.0f} steps/s per node."


def _bandwidth_verdict(swarm: MeasuredSwarm) -> str:
    host_connections = list(_host_bandwidths(swarm))
    paths = list(_path_bandwidths(swarm))
    if not paths:
        return ""
    # Blame a host's own connection first, because it slows down every path to or from that host.
    slow_connections = [link for link in host_connections if link.supply_ratio < 1]
    bottleneck = min(slow_connections or paths, key=lambda path: path.supply_ratio)
    description = f"{bottleneck.name} {bottleneck.verb} {mbits(bottleneck.measured)} mbit/s"
    if bottleneck.supply_ratio < 1:
        return (
            f"The bottleneck: {description}, but this experiment would use {mbits(bottleneck.required)}; "
            "its nodes exchange less often."
        )
    return f"No connection is too slow: {description}, and this experiment needs {mbits(bottleneck.required)} mbit/s."


def _host_bandwidths(swarm: MeasuredSwarm) -> Iterator[_Bandwidth]:
    """Yield each host's upload and download bandwidth, together with the bandwidth that its nodes need.

    Yields nothing for fewer than three hosts: if the only path is slow, either host could be the cause.
    """
    if len(swarm.bandwidths()[0]) < 3:  # the number of hosts whose upload was measured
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
    """Name the pairs of hosts in which neither can connect to the other, or return "" if there are none.

    Such hosts can communicate only if a third node introduces them to each other for NAT hole punching.
    """
    can_connect = {(link.sender, link.receiver): link.round_trip_s is not None for link in swarm.links}
    # A path is (sender, receiver). Comparing the two names counts each pair of hosts only once.
    unconnected_pairs = [
        path
        for path in can_connect
        if path[0] < path[1] and not (can_connect[path] or can_connect.get(path[::-1], False))
    ]
    if not unconnected_pairs:
        return ""
    names = ", ".join(" and ".join(path) for path in unconnected_pairs[:PAIRS_SHOWN_MAX])
    more = (
        f" and {len(unconnected_pairs) - PAIRS_SHOWN_MAX} more pairs"
        if len(unconnected_pairs) > PAIRS_SHOWN_MAX
        else ""
    )
    return f"These hosts cannot connect to each other without NAT hole punching: {names}{more}."
