"""Tests that the simulated routers behave as documented, since the other tests in this folder rely on that.

The router kinds are "masquerade" (ordinary NAT), "rst" (NAT that rejects unsolicited packets instead of dropping them),
"double" (two layers of NAT), "random" (NAT with random outside ports) and "upnp" (NAT with port mapping).
`home.requests()` counts the port-mapping requests that a router has received. `home.outside` is the home's public IP.
"""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from home_lab import internet

from harness.live.homelab import Host, Internet

pytestmark = [pytest.mark.root, pytest.mark.xdist_group("routers")]

SERVER = """
import socket
server = socket.create_server(("::", 7000), family=socket.AF_INET6, dualstack_ipv6=True)
print(flush=True)
while True:
    connection, (host, port, *_) = server.accept()
    connection.sendall(f"{host.removeprefix('::ffff:')} {port}".encode())
"""
CLIENT = """
import socket, sys
try:
    print(socket.create_connection((sys.argv[1], 7000), float(sys.argv[2]), ("", int(sys.argv[3]))).recv(99).decode())
except OSError as error:
    print(type(error).__name__)
"""
# A NAT-PMP request (RFC 6886, section 3.3) for TCP port 7000, for a minute.
MAP_PORT_SCRIPT = """
import socket, struct
client = socket.socket(type=socket.SOCK_DGRAM)
client.settimeout(30)
client.sendto(struct.pack("!BBxxHHI", 0, 2, 7000, 7000, 60), ("192.168.1.1", 5351))
client.recv(99)
"""


@pytest.fixture(scope="module")
def net() -> Iterator[Internet]:
    with internet() as lab:
        yield lab


@pytest.fixture(scope="module")
def server(net: Internet) -> Host:
    return start_server(net.public_host(ip=(4, 6)))


def start_server(host: Host) -> Host:
    """Start a server on port 7000 of `host` that replies with each client's address. Return `host`."""
    host.run("sh", "-c", '{ "$0" -c "$1" 2>&1 & } | head -n 1', sys.executable, SERVER)
    return host


def call(caller: Host, ip: str, timeout_s: float = 30.0, source_port: int = 0) -> str:
    """Connect to the server at `ip`.

    Return the caller's IP address and port as the server sees them, or the error's name.
    """
    return caller.run(sys.executable, "-c", CLIENT, ip, str(timeout_s), str(source_port)).strip()


@pytest.mark.parametrize("kind", ["masquerade", "rst", "double", "random"])
def test_router_allows_outgoing_and_blocks_incoming_connections(net: Internet, server: Host, kind: str) -> None:
    home = net.home(kind, ip=(4, 6))
    machine = start_server(home.machines[0])
    observed_addresses = [call(machine, server.ip, source_port=port) for port in (5000, 5001)]
    assert all(address.startswith(f"{home.outside} ") for address in observed_addresses)
    assert (observed_addresses == [f"{home.outside} 5000", f"{home.outside} 5001"]) == (kind != "random")
    assert call(machine, server.ip6, source_port=5002) == f"{machine.ip6} 5002"
    timeout_s, error = (30.0, "ConnectionRefusedError") if kind == "rst" else (0.3, "TimeoutError")
    assert [call(server, ip, timeout_s) for ip in (home.outside, machine.ip6)] == [error, error]
    assert home.requests() == 0


def test_mapped_port_is_open_and_the_request_is_counted(net: Internet, server: Host) -> None:
    home = net.home("upnp", protocols=["nat-pmp"])
    assert (home.mapped_ports(), home.requests()) == ([], 0)
    start_server(home.machines[0]).run(sys.executable, "-c", MAP_PORT_SCRIPT)
    assert (home.mapped_ports(), home.requests()) == ([7000], 1)
    assert call(server, home.outside).startswith(f"{server.ip} ")


def test_upnp_discovery_packet_counts_as_a_port_mapping_request(net: Internet) -> None:
    """The packet goes to the multicast address of SSDP, with which UPnP clients find a router."""
    home = net.home("masquerade")
    send = "import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'', ('239.255.255.250', 1900))"
    home.machines[0].run(sys.executable, "-c", send)
    assert home.requests() >= 1


def test_failure_leaves_no_namespace_and_no_process() -> None:
    with pytest.raises(ZeroDivisionError), internet() as lab:
        host = lab.public_host()
        sleeper = subprocess.Popen([*host.prefix, "sh", "-c", "echo; exec sleep 600"], stdout=subprocess.PIPE)
        sleeper.stdout.readline()
        raise ZeroDivisionError
    sleeper.communicate(timeout=30)
    assert not list(Path("/run/netns").glob(f"{host.name.partition('public')[0]}[a-z]*"))
