"""Do nodes behind home routers find each other, how soon, and does a reachable node carry their traffic?

For each kind of router, two such homes start a swarm with two commands: with --open-port where the router maps ports,
else with --meet. A row has the route of their link, and the seconds to the joiner's first exchange: from its command,
which includes starting Python, and from its event `started`, by which its first link is open. Then one reachable node
trains with six homes. A node's share is the bytes that its sockets sent and received, of all bytes sent: 2/7 if all
are equal, and 1 for a server.

Routers are Linux in network namespaces, 40 ms apart. Needs root, nftables and miniupnpd.

    python analysis/bench/homes.py [--json] [--cases masquerade ipv6 ...] [--tries 3] [--seconds 60]
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from homelab import NO_PROXIES, Host, Internet, internet
from lending import GOSSIP, Person, wait_until
from netlab import NoMachinesError

from gossip.observe import Event, read_events

CASES = ("upnp", "masquerade", "rst", "double", "random", "ipv6")
SIX_HOMES = ("masquerade", "rst", "double") * 2
JOIN = "gossip node --join "
SPEC = """name = "homes"
seed = 1
[data]
recipe = "glyphs"
partition = "iid"
shards = 7
[model]
preset = "mlp"
[train]
samples = 1_000_000_000
batch = 32
learning_rate = 0.03
steps_per_s = 20
"""


class Lab:
    """People at the hosts of one lab."""

    def __init__(self, net: Internet, stack: contextlib.ExitStack, folder: Path) -> None:
        self.net, self._stack, self._folder = net, stack, folder

    def run(self, host: Host, *words: str) -> Person:
        person = Person(self._stack, self._folder / host.name, host.prefix, **NO_PROXIES)
        (person.home / "spec.toml").write_text(SPEC, encoding="utf-8")
        person.start("gossip", *GOSSIP, *words)
        return person

    def found(self, host: Host, *options: str) -> tuple[Person, str]:
        """The first node of a swarm, and its ticket."""
        first = self.run(host, "node", "spec.toml", "--run-dir", "run", *options)
        wait_until(lambda: JOIN in first.output("gossip"), "a ticket")
        return first, first.output("gossip").partition(JOIN)[2].split()[0]

    def join(self, host: Host, ticket: str) -> Person:
        return self.run(host, "node", "--join", ticket, "--run-dir", "run")


@contextlib.contextmanager
def new_lab() -> Iterator[Lab]:
    with tempfile.TemporaryDirectory() as folder, internet() as net, contextlib.ExitStack() as stack:
        yield Lab(net, stack, Path(folder))


def events_of(person: Person, *names: str) -> list[Event]:
    path = person.home / "run/events.jsonl"
    return [event for event in read_events(path) if event["event"] in names] if path.exists() else []


def first_exchange(person: Person) -> Event:
    wait_until(lambda: events_of(person, "exchange_mixed", "exchange_answered"), "an exchange", 120.0)
    return events_of(person, "exchange_mixed", "exchange_answered")[0]


def two_homes(case: str) -> tuple[str, float, float]:
    """The route, and the seconds to the first exchange from the joiner's command and from its `started`."""
    kind, ip = ("masquerade", [6]) if case == "ipv6" else (case, [4])
    with new_lab() as lab:
        ours, theirs = (lab.net.home(kind, ip=ip).machines[0] for _ in range(2))
        options = ["--open-port"]
        if kind != "upnp":
            point = lab.net.public_host(ip)
            lab.run(point, "meet", "--port", "7701")
            wait_until(lambda: ":7701 " in point.run("ss", "-Hltn"), "the meeting point")
            options = ["--meet", f"{point.ip or f'[{point.ip6}]'}:7701"]
        first, ticket = lab.found(ours, *options)
        wait_until(lambda: events_of(first, "training"), "the first node")
        began, joiner = time.time(), lab.join(theirs, ticket)
        at = first_exchange(joiner)["t"]
        return events_of(joiner, "link_up")[-1]["route"], at - began, at - events_of(joiner, "started")[0]["t"]


def row_of(case: str, tries: int) -> dict[str, Any]:
    routes, from_command, from_started = zip(*(two_homes(case) for _ in range(tries)), strict=True)
    return {
        "case": case,
        "routes": {route: routes.count(route) for route in sorted(set(routes))},
        "from_command_s_p50": round(statistics.median(from_command), 1),
        "from_started_s_p50": round(statistics.median(from_started), 1),
        "from_started_s_max": round(max(from_started), 1),
    }


def shares(seconds: float) -> dict[str, Any]:
    """Of the bytes in the `seconds` after all have made their first exchange."""
    with new_lab() as lab:
        first, ticket = lab.found(lab.net.public_host())
        nodes = [first, *(lab.join(lab.net.home(kind).machines[0], ticket) for kind in SIX_HOMES)]
        for node in nodes:
            first_exchange(node)
        began = time.time()
        time.sleep(seconds)
        reports = [[event for event in events_of(node, "status") if event["t"] >= began] for node in nodes]
    sent, received = (
        [(last[key] - one[key]) / (last["t"] - one["t"]) for one, *_, last in reports]
        for key in ("bytes_sent", "bytes_received")
    )
    each = [round((up + down) / sum(sent), 3) for up, down in zip(sent, received, strict=True)]
    return {"share_max": max(each), "shares_reachable_first": each, "links": [own[-1]["links"] for own in reports]}


def line_of(row: dict[str, Any]) -> str:
    return "  ".join(f"{name} {value}" for name, value in row.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--cases", nargs="*", choices=CASES, default=list(CASES))
    parser.add_argument("--tries", type=int, choices=range(1, 101), default=3, metavar="N", help="of each case")
    parser.add_argument("--seconds", type=float, default=60.0, help="for which the seven nodes' bytes are counted")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.seconds < 10:
        parser.error(f"--seconds {options.seconds:g}: expected at least 10, so that each node reports several times")
    try:
        rows = [row_of(case, options.tries) for case in options.cases]
        seven = shares(options.seconds)
    except NoMachinesError as error:
        raise SystemExit(str(error)) from error
    print(json.dumps({"rows": rows, "seven": seven}) if options.json else "\n".join(map(line_of, [*rows, seven])))


if __name__ == "__main__":
    main()
