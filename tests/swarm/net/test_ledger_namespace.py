"""Compares a node's traffic counters (its ledger) with the kernel's interface counters.

Two nodes run in separate network namespaces, joined by a veth pair.
"""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.root
IP = {"listen": "10.231.7.1", "dial": "10.231.7.2"}
MAC = {"listen": "02:00:00:00:00:01", "dial": "02:00:00:00:00:02"}
OTHER = {"listen": "dial", "dial": "listen"}
IN_FLIGHT_BYTES = 100  # the two counters are not read at once, so a heartbeat and its answer may pass in between


def ip(*args: str) -> None:
    subprocess.run(["ip", *args], check=True, capture_output=True, text=True)


@contextlib.contextmanager
def veth_namespaces() -> Iterator[dict[str, str]]:
    """Yield, by role, the names of two namespaces and of their veth interfaces, which carry no other traffic."""
    if os.geteuid() != 0:
        pytest.skip("needs root for network namespaces")
    names = {role: f"gsp{os.getpid() % 100_000}{role[0]}" for role in IP}
    try:
        for name in names.values():
            ip("netns", "add", name)
        ip("link", "add", names["listen"], "type", "veth", "peer", "name", names["dial"])
        for role, name in names.items():
            ip("link", "set", name, "netns", name)
            disable_ipv6 = f"net.ipv6.conf.{name}.disable_ipv6=1"  # no neighbour discovery in the counters
            ip("netns", "exec", name, "sysctl", "-qw", disable_ipv6)
            ip("-n", name, "addr", "add", f"{IP[role]}/24", "dev", name)
            ip("-n", name, "link", "set", name, "address", MAC[role], "up")
            ip("-n", name, "neigh", "add", IP[OTHER[role]], "lladdr", MAC[OTHER[role]], "dev", name)  # avoids ARP
        yield names
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"needs network namespaces and veth: {getattr(error, 'stderr', error)}")
    finally:
        for name in names.values():
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)


def start(role: str, name: str, traffic_s: float) -> subprocess.Popen[str]:
    here = Path(__file__).parent
    prefix = ["ip", "netns", "exec", name]
    script = str(here / "namespace_peer.py")
    process = subprocess.Popen(
        [*prefix, sys.executable, script, role, IP["listen"], name, str(traffic_s)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": f"{here}{os.pathsep}{here.parents[2]}"},
    )
    assert process.stdout is not None and process.stdout.readline() == "ready\n"
    return process


@pytest.mark.soak
@pytest.mark.parametrize("traffic_s", [0.0, 2.0])
def test_ledger_agrees_with_the_interface_within_two_percent(traffic_s: float) -> None:
    """The run without traffic checks the handshake and heartbeats, which are too small to show otherwise."""
    with veth_namespaces() as names, contextlib.ExitStack() as stack:
        peers = [stack.enter_context(start(role, names[role], traffic_s)) for role in IP]
        try:
            reports = [json.loads(peer.stdout.readline()) for peer in peers]  # type: ignore[union-attr]
        finally:
            for peer in peers:
                peer.kill()
    for report in reports:
        for direction in ("sent", "received"):
            counts = report[direction]
            assert counts["ledger"] == pytest.approx(counts["kernel"], rel=0.02, abs=IN_FLIGHT_BYTES), report
        assert report["totals"]["sent"]["heartbeat"][0] > 0
