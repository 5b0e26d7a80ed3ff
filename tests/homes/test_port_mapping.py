"""Tests that a real miniupnpd maps, renews and removes a port with each protocol.

The router kinds are "masquerade" (ordinary NAT), "upnp" (NAT with port mapping) and "double-upnp" (such a router behind
a second NAT). `home.outside` is a home's public IP address, and `home.requests()` counts its port-mapping requests.
"""

import contextlib
import subprocess
import sys
from collections.abc import Iterator

import pytest
from home_lab import internet

from harness.live.homelab import Host, Internet
from harness.live.processes import wait_until

pytestmark = [pytest.mark.root, pytest.mark.xdist_group("port_mapping")]

# Listens on port 7700, and keeps it mapped until its input ends. Prints each outside address, or the error.
MAPPER = """
import socket, sys
from gossip.errors import NetworkError
from gossip.swarm.net.port_mapping.mapping import PortMapping, Timing
server = socket.create_server(("", 7700))
mapping = PortMapping(7700, print, timing=Timing(renewal_s_max=0.2, open_s=60, close_s=60))
try:
    print(mapping.open(), mapping.protocol)
except NetworkError as error:
    print(error)
sys.stdin.read()
mapping.close()
"""
CALLER = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 30)"


@pytest.fixture(scope="module")
def net() -> Iterator[Internet]:
    with internet(round_trip_s=0) as lab:
        yield lab


@contextlib.contextmanager
def mapper(machine: Host) -> Iterator[Iterator[str]]:
    """Run MAPPER on `machine`, and yield an iterator over its output lines."""
    command = [*machine.prefix, sys.executable, "-u", "-c", MAPPER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield (line.strip() for line in process.stdout)
        process.communicate(timeout=60)
    assert process.returncode == 0


@pytest.mark.parametrize("protocol", ["PCP", "NAT-PMP", "UPnP"])
def test_two_machines_on_one_lan_get_separate_ports(net: Internet, protocol: str) -> None:
    """Both machines ask for port 7700. The first learns of the router's new address when it renews its mapping."""
    home = net.home("upnp", machines=2, protocols=[protocol.lower()])
    caller = net.public_host()
    # PCP and NAT-PMP share UDP port 5351, and differ in the version number in their first byte.
    for other, version in (("PCP", 2), ("NAT-PMP", 0)):
        if other != protocol:  # reject instead of drop, to avoid waiting for a timeout
            home.router.run("nft", f"insert rule inet router to_router udp dport 5351 @th,64,8 {version} reject")
    with mapper(home.machines[0]) as first:
        assert next(first) == f"{home.outside}:7700 {protocol}"
        with mapper(home.machines[1]) as second:
            port = next(second).removeprefix(f"{home.outside}:").removesuffix(f" {protocol}")
            # Poll, because a mapping briefly disappears while miniupnpd renews it by NAT-PMP.
            wait_until(lambda: sorted(home.mapped_ports()) == sorted([7700, int(port)]), 10.0, "both are mapped")
            caller.run(sys.executable, "-c", CALLER, home.outside, port)
        wait_until(lambda: home.mapped_ports() == [7700], 10.0, "only the first mapping remains")

        network = home.outside.rpartition(".")[0]
        home.router.configure(
            f"address del {home.outside}/24 dev wan",
            f"address add {network}.3/24 dev wan",
            f"route replace default via {network}.1",
        )
        assert next(filter(None, first)) == f"{network}.3:7700"
        caller.run(sys.executable, "-c", CALLER, f"{network}.3", "7700")
    assert home.mapped_ports() == []


def test_double_nat_is_reported(net: Internet) -> None:
    home = net.home("double-upnp")
    with mapper(home.machines[0]) as lines:
        assert "(double NAT); use a meeting point (--meet" in next(lines)
        assert home.mapped_ports() == []


def test_without_ipv4_no_router_is_asked(net: Internet) -> None:
    home = net.home("masquerade", ip=(6,))
    with mapper(home.machines[0]) as lines:
        assert "no IPv4 route" in next(lines)
    assert home.requests() == 0
