"""Tests for choosing the addresses to advertise, and for detecting VPNs and virtual networks."""

import ipaddress
from pathlib import Path
from types import SimpleNamespace

import pytest
from loopback import run_in_network_namespace

from gossip.commands import meet
from gossip.errors import NetworkError
from gossip.swarm.net import interfaces, virtual_networks
from gossip.swarm.net.address_notes import ticket_note
from gossip.swarm.net.interfaces import rank_addresses, reachable_hosts
from gossip.swarm.net.port_mapping.gateway import default_gateway


def test_rank_addresses_puts_global_first_and_keeps_one_per_kind() -> None:
    """Remote peers cannot use a local address, while nearby peers can usually use a global one."""
    texts = ["10.0.0.4", "192.168.1.9", "2a01::2", "2a01::1", "fd00::1", "8.8.4.4"]
    names = ["wifi", "cable", "cable", "cable", "cable", "cable"]
    addresses = [(name, ipaddress.ip_address(text)) for name, text in zip(names, texts, strict=True)]
    best = [str(address) for address in rank_addresses(addresses, ["2a01::1", "192.168.1.9"])]
    assert best == ["2a01::1", "8.8.4.4", "192.168.1.9", "10.0.0.4", "fd00::1"]


def test_reachable_hosts_expands_only_wildcards() -> None:
    """A specific address is advertised unchanged. A wildcard cannot be dialed, so it is never advertised."""
    assert reachable_hosts("127.0.0.1") == reachable_hosts("[::ffff:127.0.0.1]") == ["127.0.0.1"]
    assert reachable_hosts("[::1]") == ["[::1]"]
    for host in reachable_hosts("[::]"):
        assert not ipaddress.ip_address(host.strip("[]")).is_unspecified
    assert all(":" not in host for host in reachable_hosts("0.0.0.0"))


HOME_NETWORK_SETUP = (
    "test -w /dev/net/tun && ip link add eth0 type veth peer name far && ip link set far up && ip link set eth0 up && "
    "echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad && echo 2 > /proc/sys/net/ipv6/conf/eth0/use_tempaddr && "
    "ip addr add 192.168.1.10/24 dev eth0 && ip addr add 3000::10/64 dev eth0 mngtmpaddr nodad && "
    "ip route add default via 192.168.1.1 && ip route add default via 3000::1"
)
VPN_SCRIPT = """
import fcntl, os, socket, struct, subprocess, time
from gossip.swarm.net import interfaces, virtual_networks
from gossip.swarm.net.address_notes import vpn_note
from gossip.swarm.net.port_mapping.gateway import WrongRouterError, default_gateway

def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\\n".join(commands), text=True, check=True)

virtual_networks._wsl_mode = lambda: "mirrored"
tunnel = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(tunnel, 0x400454CA, struct.pack("16sH22x", b"sweden", 1))  # TUNSETIFF, IFF_TUN
ip("link set sweden up", "addr add 10.8.0.2/24 dev sweden")
while len(interfaces._addresses()) < 4 or interfaces.source_address(socket.AF_INET6, "3000::1") == "3000::10":
    time.sleep(0.01)  # until the temporary address is in use

openvpn = ["route {} 0.0.0.0/1 via 10.8.0.1", "route {} 128.0.0.0/1 via 10.8.0.1"]
wireguard = ["route {} default dev sweden table 7", "rule {} table 7", "rule {} table main suppress_prefixlength 0"]
for routes in (openvpn, wireguard):
    assert interfaces.reachable_hosts("[::]") == ["[3000::10]", "192.168.1.10", "10.8.0.2"]
    assert default_gateway().host == "192.168.1.1" and not vpn_note("tcp://[::]:7700")
    ip(*(route.format("add") for route in routes))
    assert interfaces.reachable_hosts("[::]") == ["10.8.0.2", "192.168.1.10"]
    assert "VPN (sweden)" in vpn_note("tcp://[::]:7700")
    try:
        raise AssertionError(default_gateway())
    except WrongRouterError:
        ip(*(route.format("del") for route in routes))
"""


def test_stable_home_address_is_advertised_unless_a_vpn_hides_it() -> None:
    """A tunnel counts as a VPN only while internet traffic is routed through it."""
    run_in_network_namespace(HOME_NETWORK_SETUP, VPN_SCRIPT)


@pytest.mark.parametrize(
    ("name", "address", "is_vpn"),
    [
        ("utun3", "11.0.0.2", True),
        ("ppp0", "10.8.0.2", True),
        ("ppp0", "11.0.0.2", False),
        ("clat", "192.0.0.1", False),
    ],
)
def test_point_to_point_interface_counts_as_vpn_unless_it_is_the_isp_link(
    monkeypatch: pytest.MonkeyPatch, name: str, address: str, is_vpn: bool
) -> None:
    addresses = [(name, ipaddress.ip_address(address)), ("eth0", ipaddress.ip_address("3000::10"))]
    monkeypatch.setattr(interfaces, "_addresses", lambda: addresses)
    monkeypatch.setattr(interfaces, "outgoing_address", lambda: address)
    monkeypatch.setattr("psutil.net_if_stats", lambda: {name: SimpleNamespace(flags="up,pointopoint")})
    assert bool(interfaces.hidden_by_vpn()) == is_vpn


VPN_INTERFACE_NAMES = ("tun0", "tap0", "wg0", "ztabcdef12", "ProtonVPN", "Home WireGuard", "NordLynx", "Mullvad")


@pytest.mark.parametrize("name", [*VPN_INTERFACE_NAMES, "wlan0", "Wi-Fi", "Ethernet 2", "macvtap0", "Neptune"])
def test_vpn_without_flags_is_recognised_by_its_name(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Windows reports no interface flags, and a TAP device is not point-to-point, so the name has to decide.

    "tun" and "tap" count only at the start of a name.
    """
    addresses = [(name, ipaddress.ip_address("10.8.0.2")), ("eth0", ipaddress.ip_address("3000::10"))]
    monkeypatch.setattr(interfaces, "_addresses", lambda: addresses)
    monkeypatch.setattr(interfaces, "outgoing_address", lambda: "10.8.0.2")
    monkeypatch.setattr("psutil.net_if_stats", lambda: {name: SimpleNamespace(flags="")})
    assert interfaces.vpn_interface() == (name if name in VPN_INTERFACE_NAMES else "")


def test_ticket_note_warns_about_home_ipv6_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.swarm.net.address_notes.virtual_network", str)
    assert "local network only (unless the router lets IPv6" in ticket_note(["[3000::10]:7700,192.168.1.10:7700"])
    assert "local network only; " in ticket_note(["[fd00::10]:7700,192.168.1.10:7700"])


def test_wsl_nat_is_reported_and_not_used_as_gateway(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(virtual_networks, "CONTAINER_MARKER_FILES", ())
    monkeypatch.setattr("platform.release", lambda: "6.6.36.3-microsoft-standard-WSL2")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "networkingMode=mirrored" in ticket_note(["172.20.1.2:7700"])
    with pytest.raises(NetworkError, match="WSL"):
        default_gateway()
    monkeypatch.setattr("subprocess.check_output", lambda *_, **__: "mirrored\n")
    assert "WSL" not in ticket_note(["192.168.1.10:7700"])


@pytest.mark.parametrize(("address", "warns"), [("10.0.2.100", True), ("192.168.65.3", True), ("172.31.0.5", False)])
def test_meeting_point_warns_inside_docker_private_network(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, address: str, warns: bool
) -> None:
    """Only Docker's known addresses cause a warning: a cloud machine also has a private address, but is reachable."""
    monkeypatch.setattr(virtual_networks, "CONTAINER_MARKER_FILES", (tmp_path,))
    monkeypatch.setattr(virtual_networks, "outgoing_address", lambda: address)
    with meet.meeting_point(0, "127.0.0.1", None, None) as point:
        assert ("Docker Desktop" in meet.startup_message(point)) == warns
