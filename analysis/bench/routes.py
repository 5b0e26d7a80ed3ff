"""Which route does a call at a meeting point take, and what does a punched or relayed link cost against a plain one?

python analysis/bench/routes.py [--calls 5] [--rounds 36]

First two homes call each other, behind each kind of router. Then one link of each route carries the same messages in
turn, over a 10 mbit/s connection with a round trip of 40 ms. CPU time is that of both nodes together, without the
meeting point's. Needs Linux, root and nftables.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

from homelab import Host, Internet, internet

from gossip.net.ledger import Ledger
from gossip.net.meeting.server import MeetingPoint
from gossip.net.security import KeyPair
from gossip.net.transport import ZmqTransport
from gossip.protocol.interface.wire_events import FramesReceived, LinkDown, LinkRefused, LinkUp

PAIRS = [
    ("masquerade", "masquerade", 4),
    ("rst", "rst", 4),
    ("double", "double", 4),
    ("masquerade", "random", 4),
    ("masquerade", "masquerade", 6),
    ("rst", "rst", 6),
]
POINT_PORT = 7701
MESSAGE_BYTES, MESSAGES, UNANSWERED_MAX = 62_500, 40, 6  # 2.5 MB a turn; enough under way to fill the connection


class Worker:
    """A transport in a process of its own. It answers every payload, and runs one command for each line of input."""

    def __init__(self) -> None:
        self.transport = ZmqTransport(KeyPair.new(), Ledger())
        self.transport.become_member(b"s" * 32, b"{}")

    def serve(self) -> None:
        lines: list[str] = []
        self.transport.watch(sys.stdin.fileno(), lambda: lines.append(sys.stdin.readline()))
        while "" not in lines:
            for event in self.transport.poll(1.0):
                if isinstance(event, FramesReceived):
                    self.transport.send(event.peer, [b"received"], "membership")
            while lines and lines[0]:
                name, *arguments = json.loads(lines.pop(0))
                print(json.dumps(getattr(self, name)(*arguments)), flush=True)
        self.transport.close()

    def wait(self, point: str) -> tuple[str, str]:
        """Wait at a meeting point, or listen if there is none. Returns the key and the address."""
        if point:
            self.transport.wait_at([point])
            if problem := self.transport.meeting_problem(10.0):
                raise RuntimeError(problem)
        else:
            self.transport.listen("tcp://0.0.0.0:0")
        return self.transport.key.hex(), self.transport.address

    def dial(self, key: str, address: str) -> tuple[str, float]:
        """The route, or why there is none, and the seconds that it took."""
        began = time.monotonic()
        self.transport.dial(bytes.fromhex(key), address)
        while True:
            for event in self.transport.poll(1.0):
                if isinstance(event, LinkUp | LinkRefused):
                    return event.route if isinstance(event, LinkUp) else event.reason, time.monotonic() - began

    def hang_up(self, key: str) -> None:
        self.transport.hang_up(bytes.fromhex(key))

    def send(self, key: str) -> float:
        """Send MESSAGES. Returns mbit/s of payload over their last three quarters, after TCP's slow start."""
        peer, body, sent = bytes.fromhex(key), bytes(MESSAGE_BYTES), 0
        answered_at: list[float] = []
        while len(answered_at) < MESSAGES:
            while sent < min(MESSAGES, len(answered_at) + UNANSWERED_MAX):
                self.transport.send(peer, [b"header", body], "exchange")
                sent += 1
            for event in self.transport.poll(1.0):
                if isinstance(event, LinkDown):
                    raise RuntimeError(event.reason)
                answered_at += [time.monotonic()] * isinstance(event, FramesReceived)
        timed = answered_at[MESSAGES // 4 :]
        return 8e-6 * MESSAGE_BYTES * (len(timed) - 1) / (timed[-1] - timed[0])

    def cpu_s(self) -> float:
        return time.process_time()


class Remote:
    """A process of this script on a host of the lab."""

    def __init__(self, stack: contextlib.ExitStack, host: Host, role: str = "worker") -> None:
        command = [*host.prefix, sys.executable, __file__, "--role", role]
        self._process = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(self._process.kill)

    def __call__(self, *command: str) -> Any:
        assert self._process.stdout is not None
        print(json.dumps(command), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())


@contextlib.contextmanager
def lab() -> Iterator[tuple[Internet, Host, contextlib.ExitStack]]:
    """The lab, the host of its meeting point, and the stack that ends its processes."""
    with internet() as net, contextlib.ExitStack() as stack:
        point = net.public_host(ip=(4, 6))
        Remote(stack, point, "point")("ready?")
        yield net, point, stack


def measure_calls(count: int) -> None:
    print(f"{'caller':12}{'callee':12}{'IP':4}{'median':>8}{'slowest':>9}  routes")
    with lab() as (net, host, stack):
        for *kinds, version in PAIRS:
            caller, callee = (Remote(stack, net.home(kind, ip=(version,)).machines[0]) for kind in kinds)
            key, address = callee("wait", f"{host.ip if version == 4 else f'[{host.ip6}]'}:{POINT_PORT}")
            calls = []
            for _ in range(count):
                calls.append(caller("dial", key, address))
                caller("hang_up", key)
                time.sleep(0.3)
            routes, seconds = zip(*calls, strict=True)
            shown = ", ".join(f"{times} {route}" for route, times in Counter(routes).items())
            times = f"{statistics.median(seconds):6.2f} s{max(seconds):7.2f} s"
            print(f"{kinds[0]:12}{kinds[1]:12}{version:<4}{times}  {shown}", flush=True)


def measure_cost(rounds: int) -> None:
    with lab() as (net, host, stack):
        here, there, links = net.public_host(), net.public_host(), {}
        here.configure(f"route add blackhole {there.ip}")  # so that the first punch fails
        for route in ("relayed", "punched", "dialed"):
            sender, receiver = Remote(stack, here), Remote(stack, there)
            key, address = receiver("wait", "" if route == "dialed" else f"{host.ip}:{POINT_PORT}")
            if (taken := sender("dial", key, address)[0]) != route:
                raise SystemExit(f"expected a {route} link, got: {taken}")
            if route == "relayed":
                here.configure(f"route delete blackhole {there.ip}")
            links[route] = sender, receiver, key
        here.run("tc", "qdisc", "add", "dev", "wan", "root", "tbf", "rate", "10mbit", "burst", "15k", "latency", "1s")
        ms_per_mb: dict[str, list[float]] = {route: [] for route in links}
        rates: dict[str, list[float]] = {route: [] for route in links}
        for turn in range(rounds):
            for route in [*links, *links][turn % 3 : turn % 3 + 3]:
                sender, receiver, key = links[route]
                before_s = sender("cpu_s") + receiver("cpu_s")
                rates[route].append(sender("send", key))
                spent_s = sender("cpu_s") + receiver("cpu_s") - before_s
                ms_per_mb[route].append(1e9 * spent_s / (MESSAGES * MESSAGE_BYTES))
    print(f"{'route':9}{'mbit/s':>7}{'CPU ms/MB':>11}  against dialed, mean of the rounds and its standard error")
    for route in reversed(links):
        more = [100 * (ours / plain - 1) for ours, plain in zip(ms_per_mb[route], ms_per_mb["dialed"], strict=True)]
        against = f"{statistics.mean(more):+.1f} % ± {statistics.stdev(more) / rounds**0.5:.1f}" if any(more) else ""
        print(f"{route:9}{statistics.median(rates[route]):7.2f}{statistics.median(ms_per_mb[route]):11.1f}  {against}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=5, help="for each pair of routers; 0 leaves them out")
    parser.add_argument("--rounds", type=int, default=36, help="of all three routes; fewer than 2 leaves them out")
    parser.add_argument("--role", choices=("worker", "point"), help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.role == "worker":
        Worker().serve()
    elif given.role == "point":
        with MeetingPoint(POINT_PORT):
            for _ in sys.stdin:
                print("true", flush=True)
    else:
        if given.calls > 0:
            measure_calls(given.calls)
        if given.rounds > 1:
            measure_cost(given.rounds)


if __name__ == "__main__":
    main()
