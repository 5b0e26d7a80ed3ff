"""Measures how soon nodes behind home routers (NAT) connect, and whether a reachable node carries their traffic.

For each kind of router, two nodes behind such routers start a swarm. They use --open-port if the router supports port
mapping, and a meeting point (--meet) otherwise. A row has the route of their link (direct, hole-punched or relayed),
and the seconds to the joiner's first exchange: both from its launch, which includes starting Python, and from its event
`started`, when its first link is already open. Then one reachable node trains with six nodes behind routers. A node's
share is the bytes that its sockets sent and received, divided by the bytes that all nodes sent: 2/7 if the load is
even, and 1 if all traffic passes through that node.

Routers are Linux in network namespaces, 40 ms apart. Needs root, nftables and miniupnpd.

    python analysis/bench/homes.py [--json] [--cases masquerade ipv6 ...] [--tries 3] [--seconds 60]
"""

from __future__ import annotations

import statistics
import time
from collections import Counter
from typing import Any

import _paths  # noqa: F401

from harness.cli import ArgumentParser, Option, print_result, run_script
from harness.live.homelab import Host, internet
from harness.live.lab import GLYPHS_SPEC, TIMEOUT_S, Lab, counter_rate, events_since
from harness.live.processes import GossipProcess, wait_until

# The kinds of router, as defined in harness/live/homelab.py. "masquerade" is ordinary Linux NAT. The others add port
# mapping ("upnp"), answer unsolicited SYNs with RST ("rst"), sit behind a second NAT ("double"), or choose random ports
# ("random"). "ipv6" is "masquerade" on an IPv6-only network.
CASES = ("upnp", "masquerade", "rst", "double", "random", "ipv6")
SIX_ROUTER_KINDS = ("masquerade", "rst", "double") * 2
SPEC = GLYPHS_SPEC | {"data.shards": 7, "train.samples": 10**9, "train.steps_per_s": 20}


def start_swarm(lab: Lab, hosts: list[Host], *options: str) -> list[GossipProcess]:
    """Start one node per host as a user would, without --listen. Only the first node gets `options`."""
    first = lab.start("first", "node", lab.spec(SPEC), "--run-dir", "first", *options, host=hosts[0])
    first.wait_for("training", TIMEOUT_S)
    join = ("node", "--join", first.ticket(), "--run-dir")
    return [first, *(lab.start(host.name, *join, host.name, host=host) for host in hosts[1:])]


def first_exchange_at(node: GossipProcess) -> float:
    events = wait_until(lambda: node.all("exchange_mixed") + node.all("exchange_answered"), 120, "an exchange")
    return min(event["t"] for event in events)


def connect_two_homes(case: str) -> tuple[str, float, float]:
    """Connect two nodes behind routers of one kind.

    Returns:
        The link's route, and the seconds to the first exchange from the joiner's launch and from its `started` event.
    """
    kind, ip = ("masquerade", [6]) if case == "ipv6" else (case, [4])
    with internet() as net, Lab() as lab:
        options = ["--open-port"]
        if kind != "upnp":
            meeting_host = net.public_host(ip)
            options = [
                "--meet",
                f"{meeting_host.ip or f'[{meeting_host.ip6}]'}:{lab.meeting_point(host=meeting_host)[1]}",
            ]
        _, joiner = start_swarm(lab, [net.home(kind, ip=ip).machines[0] for _ in range(2)], *options)
        exchanged_at = first_exchange_at(joiner)
        return (
            joiner.all("link_up")[-1]["route"],
            exchanged_at - joiner.began_at,
            exchanged_at - joiner.all("started")[0]["t"],
        )


def measure_case(case: str, tries: int) -> dict[str, Any]:
    routes, from_command, from_started = zip(*(connect_two_homes(case) for _ in range(tries)), strict=True)
    return {
        "case": case,
        "routes": dict(Counter(routes)),
        "from_command_s_p50": round(statistics.median(from_command), 1),
        "from_started_s_p50": round(statistics.median(from_started), 1),
        "from_started_s_max": round(max(from_started), 1),
    }


def measure_traffic_shares(seconds: float) -> dict[str, Any]:
    """Return each of seven nodes' share of the traffic, during `seconds` after all have made their first exchange.

    "shares_reachable_first" lists all shares, beginning with that of the reachable node.
    """
    with internet() as net, Lab() as lab:
        nodes = start_swarm(lab, [net.public_host(), *(net.home(kind).machines[0] for kind in SIX_ROUTER_KINDS)])
        start_time = max(map(first_exchange_at, nodes))
        time.sleep(seconds)
        statuses = [events_since(node, "status", start_time) for node in nodes]
    total = sum(counter_rate(node_statuses, "bytes_sent") for node_statuses in statuses)
    node_shares = [
        round((counter_rate(node_statuses, "bytes_sent") + counter_rate(node_statuses, "bytes_received")) / total, 3)
        for node_statuses in statuses
    ]
    return {
        "share_max": max(node_shares),
        "shares_reachable_first": node_shares,
        "links": [node_statuses[-1]["links"] for node_statuses in statuses],
    }


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        cases=Option(list(CASES), nargs="*", choices=CASES),
        tries=Option(3, "repetitions of each case", choices=range(1, 101), metavar="N"),
        seconds=Option(60.0, "how long the seven nodes' bytes are counted"),
        json=False,
    )
    args = parser.parse_args()
    if args.seconds < 10:
        parser.error(f"--seconds {args.seconds:g}: expected at least 10, so that each node reports several times")
    rows = [measure_case(case, args.tries) for case in args.cases]
    traffic_shares = measure_traffic_shares(args.seconds)
    # "seven" holds the traffic shares of the seven-node swarm.
    print_result({"rows": rows, "seven": traffic_shares}, args.json, [*rows, traffic_shares])


if __name__ == "__main__":
    run_script(main)
