"""Tests port mapping against a fake router on loopback. tests/homes repeats this with a real router daemon."""

import contextlib
import dataclasses
import queue
import random
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

import pytest
from fake_router import HOST, FakeRouter, udp_socket

from gossip.errors import NetworkError
from gossip.platforms import network
from gossip.swarm.net.port_mapping import PortMapping, mapping
from gossip.swarm.net.port_mapping.interface import MappingError
from gossip.swarm.net.port_mapping.mapping import Timing
from gossip.swarm.net.port_mapping.nat_pmp import NatPmpClient
from gossip.swarm.net.port_mapping.pcp import PcpClient

TIMEOUT_S = 30.0
FAST_TIMING = Timing(renewal_s_min=0.01, renewal_s_max=0.01, answer_s=0.03, open_s=TIMEOUT_S, close_s=TIMEOUT_S)
CLIENTS = {"PCP": "PcpClient", "NAT-PMP": "NatPmpClient", "UPnP": "UpnpClient"}
each_protocol = pytest.mark.parametrize("protocol", CLIENTS)


class HomeNetwork:
    """A home network: a fake router, and a machine behind it that asks for a mapping of port 7700."""

    def __init__(self, stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        self.router = stack.enter_context(contextlib.closing(FakeRouter()))
        self.changes: queue.Queue[str] = queue.Queue()  # each new external address; "" means that the mapping is lost
        self._stack = stack
        self._monkeypatch = monkeypatch

    def enable_protocols(self, *protocols: str) -> None:
        """Enable these protocols at the router, and give their clients a long timeout.

        Other clients time out quickly.
        """
        self.router.protocols = set(protocols)
        for name in map(CLIENTS.get, protocols):
            client = getattr(mapping, name)
            self._monkeypatch.setattr(
                mapping, name, lambda gateway, port, _, *args, c=client: c(gateway, port, TIMEOUT_S, *args)
            )

    def open(self, secret: bytes = b"", **timing: float) -> str:
        self.mapping = PortMapping(
            7700,
            self.changes.put,
            secret=secret,
            find_gateway=lambda: self.router.gateway,
            timing=dataclasses.replace(FAST_TIMING, **timing),
        )
        self._stack.callback(self.mapping.close)
        return self.mapping.open()

    def next_change(self) -> str:
        return self.changes.get(timeout=TIMEOUT_S)

    def wait_for_renewal(self) -> None:
        grants = self.router.grants
        wait_until(lambda: self.router.grants >= grants + 2)


@pytest.fixture
def home(monkeypatch: pytest.MonkeyPatch) -> Iterator[HomeNetwork]:
    with contextlib.ExitStack() as stack:
        yield HomeNetwork(stack, monkeypatch)


def wait_until(is_done: Callable[[], object]) -> None:
    deadline = time.perf_counter() + TIMEOUT_S
    while not is_done():
        assert time.perf_counter() < deadline
        time.sleep(0.002)


@each_protocol
def test_port_is_mapped_for_two_minutes_renewed_and_removed(home: HomeNetwork, protocol: str) -> None:
    home.enable_protocols(protocol)
    assert (home.open(), home.mapping.protocol) == ("11.0.0.2:7700", protocol)
    home.wait_for_renewal()
    assert [(port, *entry[:2], entry[3]) for port, entry in home.router.table.items()] == [(7700, HOST, 7700, 120)]
    home.mapping.close()
    home.mapping.close()
    assert not home.router.table and home.changes.empty()


def test_pcp_is_preferred(home: HomeNetwork) -> None:
    home.enable_protocols(*CLIENTS)
    home.open()
    assert home.mapping.protocol == "PCP"


@each_protocol
# Each router entry is (internal host, internal port, description, lifetime in seconds).
@pytest.mark.parametrize("owner", [("192.168.1.11", 7700, "gossip", 0), (HOST, 7700, "forwarded by hand", 0)])
def test_existing_mapping_of_another_owner_is_kept(home: HomeNetwork, protocol: str, owner: tuple) -> None:
    home.enable_protocols(protocol)
    home.router.table[7700] = owner
    port = int(home.open().partition(":")[2])
    home.wait_for_renewal()
    assert set(home.router.table) == {7700, port} and home.changes.empty()
    home.mapping.close()
    assert home.router.table == {7700: owner}


@each_protocol
@pytest.mark.parametrize("outside", ["192.168.0.2", "10.1.2.3", "100.64.0.2", "0.0.0.0"])
def test_double_nat_is_reported_and_leaves_no_mapping(home: HomeNetwork, protocol: str, outside: str) -> None:
    home.enable_protocols(protocol)
    home.router.outside = outside
    with pytest.raises(NetworkError, match=r"\(double NAT\); .*--meet.* by hand on every router"):
        home.open()
    home.mapping.close()
    assert not home.router.table


@each_protocol
def test_restarted_router_is_asked_again_and_its_new_address_reported(home: HomeNetwork, protocol: str) -> None:
    home.enable_protocols(protocol)
    home.open()
    home.router.table = {}
    home.wait_for_renewal()
    assert list(home.router.table) == [7700] and home.changes.empty()
    home.router.outside = "11.0.0.3"
    assert home.next_change() == "11.0.0.3:7700"
    home.router.outside = "100.64.0.2"  # carrier-grade NAT, which cannot be reached from the internet
    assert home.next_change() == ""
    home.router.outside = "11.0.0.4"
    assert home.next_change() == "11.0.0.4:7700"


def test_mapping_is_lost_only_when_its_lease_has_run_out(home: HomeNetwork, monkeypatch: pytest.MonkeyPatch) -> None:
    """The router keeps forwarding after a failed renewal."""
    now_s = [0.0]
    attempts = []
    monkeypatch.setattr(mapping, "time", type("Clock", (), {"perf_counter": lambda: now_s[0]}))
    home.enable_protocols("PCP")
    home.open()
    home.router.refuses = True
    home.router.alter = lambda answer: attempts.append(answer) or answer
    wait_until(lambda: len(attempts) > 4)
    assert home.changes.empty()
    now_s[0] = 121.0  # just after the 120 s lease
    assert home.next_change() == ""
    home.router.refuses = False
    assert home.next_change() == "11.0.0.2:7700"


def test_mapping_follows_gateway_change(home: HomeNetwork) -> None:
    home.enable_protocols("PCP")
    home.open()
    with contextlib.closing(FakeRouter("PCP")) as other:
        other.outside = "11.0.9.2"
        home.router.gateway = other.gateway
        assert home.next_change() == "11.0.9.2:7700"
        home.mapping.close()
        assert not other.table


@pytest.mark.parametrize("renews_in_place", [True, False])
@pytest.mark.parametrize("timed_lease_error", [0, 725, 402, 501])
def test_older_upnp_routers_keep_the_same_port(
    home: HomeNetwork, timed_lease_error: int, renews_in_place: bool
) -> None:
    """A mapping left by an earlier run is reused, so that permanent mappings do not pile up."""
    home.enable_protocols("UPnP")
    home.router.timed_lease_error = timed_lease_error
    home.router.renews_in_place = renews_in_place
    home.router.table[7700] = (HOST, 7700, "gossip", 0)
    assert home.open() == "11.0.0.2:7700"
    home.wait_for_renewal()
    home.mapping.close()
    assert not home.router.table and home.changes.empty()


def test_close_keeps_mapping_that_router_reassigned_to_another_machine(home: HomeNetwork) -> None:
    home.enable_protocols("UPnP")
    home.open(renewal_s_max=TIMEOUT_S)
    home.router.table[7700] = ("192.168.1.11", 7700, "gossip", 120)
    home.mapping.close()
    assert 7700 in home.router.table


def test_unresponsive_router_error_lists_workarounds(home: HomeNetwork) -> None:
    with pytest.raises(NetworkError) as exc_info:
        home.open()
    assert str(exc_info.value) == (
        "cannot open port 7700: the router at 127.0.0.1 does not answer PCP, NAT-PMP or UPnP (they may be turned off); "
        "use a meeting point (--meet HOST:PORT), or forward TCP port 7700 by hand on the router and pass --advertise"
    )


def test_error_lists_refusal_of_each_protocol(home: HomeNetwork) -> None:
    home.enable_protocols(*CLIENTS)
    home.router.refuses = True
    with pytest.raises(NetworkError, match=r"PCP: not authorized.*, NAT-PMP: not authorized, UPnP: error 606 Not auth"):
        home.open()


@pytest.mark.parametrize(
    "idle_answer",
    [
        {"NewConnectionStatus": "Disconnected", "NewExternalIPAddress": "0.0.0.0"},
        {"NewConnectionStatus": "Disconnected", "NewExternalIPAddress": "11.0.0.99"},
        {"NewConnectionStatus": "Connected", "NewExternalIPAddress": "10.0.0.2"},  # like an IPTV service
        {"errorCode": 501},
    ],
)
def test_upnp_service_that_is_online_is_used(home: HomeNetwork, idle_answer: dict[str, object]) -> None:
    home.enable_protocols("UPnP")
    home.router.idle_answer = idle_answer
    assert home.open() == "11.0.0.2:7700" and list(home.router.table) == [7700]


@each_protocol
def test_router_that_comes_online_later_is_asked_again(home: HomeNetwork, protocol: str) -> None:
    """After a power cut, the computer may boot before the router."""
    home.enable_protocols(protocol)
    home.router.outside = "0.0.0.0"
    with pytest.raises(NetworkError):
        home.open()
    home.router.outside = "11.0.0.2"
    assert home.next_change() == "11.0.0.2:7700"
    home.mapping.close()
    assert not home.router.table


def test_port_that_is_granted_late_is_reported(home: HomeNetwork) -> None:
    home.enable_protocols("UPnP")
    home.router.may_answer_http.clear()
    with pytest.raises(NetworkError):
        home.open(open_s=0.0)
    home.router.may_answer_http.set()
    assert home.next_change() == "11.0.0.2:7700"


def test_restarted_node_takes_over_its_pcp_mapping(home: HomeNetwork) -> None:
    home.enable_protocols("PCP")
    assert [home.open(secret=b"s" * 32) for _ in range(2)] == ["11.0.0.2:7700"] * 2


def test_stalling_router_blocks_neither_open_nor_close(home: HomeNetwork) -> None:
    """If the router grants the mapping only after `close`, the mapping is still removed."""
    home.enable_protocols("UPnP")
    home.router.may_answer_http.clear()
    with pytest.raises(NetworkError, match=r"did not finish answering within 0\.3 s"):
        home.open(open_s=0.3, close_s=0.01)
    home.mapping.close()
    home.router.may_answer_http.set()
    wait_until(lambda: not home.mapping._thread.is_alive())
    assert not home.router.table


@each_protocol
@pytest.mark.skipif(sys.platform != "linux", reason="needs a POSIX system with a second loopback address")
def test_answers_from_another_machine_are_ignored(home: HomeNetwork, protocol: str) -> None:
    home.router.protocols = {protocol}
    with udp_socket("127.0.0.2") as home.router.answers_from, pytest.raises(NetworkError, match="does not answer"):
        home.open()


def test_answer_with_another_nonce_is_ignored(home: HomeNetwork) -> None:
    home.router.protocols = {"PCP"}
    home.router.alter = lambda answer: answer[:24] + bytes(12) + answer[36:]  # zero the 12-byte nonce
    with pytest.raises(NetworkError, match="does not answer"):
        home.open()


@pytest.mark.skipif(sys.platform != "linux", reason="needs a POSIX system with a second loopback address")
@pytest.mark.parametrize("field", ["location", "control_url"])
def test_upnp_requests_go_to_no_other_machine(home: HomeNetwork, field: str) -> None:
    home.router.protocols = {"UPnP"}
    with socket.create_server(("127.0.0.2", 0)) as other:
        setattr(home.router, field, f"http://127.0.0.2:{other.getsockname()[1]}/")
        with pytest.raises(NetworkError):
            home.open()
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()


def test_corrupt_answers_raise_only_mapping_error(home: HomeNetwork) -> None:
    rng = random.Random(0)

    def damage(answer: bytes) -> bytes:
        damaged = bytearray(answer)
        damaged[rng.randrange(len(answer))] = rng.choice([0, 1, 255])
        return bytes(damaged[: rng.choice([len(answer), rng.randrange(len(answer))])])

    home.router.protocols = {"PCP", "NAT-PMP"}
    home.router.alter = damage
    args = (home.router.gateway, 7700, 0.004)
    for client in [PcpClient(*args, nonce=bytes(12)), NatPmpClient(*args)] * 50:
        with contextlib.suppress(MappingError):
            lease = client.request(7700, 120)
            assert lease.port and lease.lifetime_s


@pytest.mark.parametrize("port", [0, -1, 65536])
def test_port_outside_valid_range_is_rejected(port: int) -> None:
    """Removing port 0 would remove all mappings of this machine."""
    with pytest.raises(NetworkError, match="from 1 to 65535"):
        PortMapping(port, print)


def test_gateway_is_default_route_with_lowest_metric() -> None:
    def row(destination: str, via: str, flags: int, metric: int, mask: str) -> str:
        fields = [f"{int.from_bytes(socket.inet_aton(ip), sys.byteorder):08X}" for ip in (destination, via, mask)]
        return f"eth0\t{fields[0]}\t{fields[1]}\t{flags:04X}\t0\t0\t{metric}\t{fields[2]}\t0\t0\t0\n"

    table = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
    table += row("0.0.0.0", "10.8.0.1", 3, 0, "128.0.0.0") + row("0.0.0.0", "0.0.0.0", 1, 50, "0.0.0.0")
    assert network.gateway_in_linux_table(table) == ""
    table += row("0.0.0.0", "192.168.2.1", 3, 1000, "0.0.0.0") + row("0.0.0.0", "192.168.1.1", 3, 600, "0.0.0.0")
    assert network.gateway_in_linux_table(table) == "192.168.1.1"


def test_gateway_is_read_from_the_route_command_of_macos() -> None:
    output = "   route to: default\ndestination: default\n       mask: default\n    gateway: {}\n  interface: en0\n"
    gateways = [network.gateway_in_bsd_route(output.format(via)) for via in ("192.168.1.1", "index: 18 utun3")]
    assert gateways == ["192.168.1.1", ""]


def test_nothing_is_sent_before_open() -> None:
    code = (
        "import sys; seen = []; sys.addaudithook(lambda event, _: seen.append(event))\n"
        "from gossip.swarm.net.port_mapping import PortMapping; PortMapping(7700, print).close()\n"
        "print([event for event in seen if event.startswith('socket.')])"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout == "[]\n"
