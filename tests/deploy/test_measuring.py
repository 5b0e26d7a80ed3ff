"""Tests the round-trip and bandwidth probe between two hosts, and how hosts are paired for it."""

import ast
import contextlib
import socket
import threading
from collections.abc import Iterator

import pytest

from gossip.deploy.ssh.measuring import ROUNDS_MAX, round_robin_schedule, traffic_warning
from gossip.deploy.ssh.remote import agent_source
from gossip.deploy.ssh.remote import measuring as probe

TOKEN = "secret token of the hosts"
SIZE = 2_000_000


@contextlib.contextmanager
def listening(size: int = SIZE) -> Iterator[str]:
    """Run a listener that accepts TOKEN, and yield its address."""
    with probe.open_listener(20_000, 1) as listener:
        threading.Thread(target=probe.serve, args=(listener, TOKEN.encode(), size, 3.0), daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)  # unblocks the server thread's accept()


@contextlib.contextmanager
def delayed_relay(address: str, delay_s: float) -> Iterator[str]:
    """Yield the address of a relay to `address` that delays data by `delay_s` in each direction."""
    host, _, port = address.rpartition(":")
    stop_relaying = threading.Event()

    def forward(source: socket.socket, destination: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while (data := source.recv(1 << 16)) and not stop_relaying.wait(delay_s):
                destination.sendall(data)
            destination.shutdown(socket.SHUT_WR)

    def accept() -> None:
        client, _ = relay.accept()
        server = socket.create_connection((host, int(port)))
        for ends in ((client, server), (server, client)):
            threading.Thread(target=forward, args=ends, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as relay:
        threading.Thread(target=accept, daemon=True).start()
        yield f"127.0.0.1:{relay.getsockname()[1]}"
        stop_relaying.set()


def dial(*addresses: str, token: str = TOKEN, node: tuple[str, ...] = ()) -> dict:
    """Measure the round trip to a listener at one of `addresses`. `node` holds fallback addresses of a running node."""
    return probe.round_trip_to({"addresses": list(addresses), "node_addresses": list(node)}, token.encode())


def measure_bandwidth(address: str, token: str = TOKEN, size: int = SIZE) -> dict:
    return probe.measure_link(probe.Home("unused"), {"address": address, "token": token, "bytes": size, "seconds": 3.0})


# -- Two hosts ---------------------------------------------------------------------------------------


def test_two_hosts_measure_their_link() -> None:
    """With 20 ms of delay each way, the round trip is at least 40 ms."""
    with listening() as address, delayed_relay(address, 0.02) as remote:
        result = dial(remote)
        assert result["address"] == remote and 0.04 <= result["round_trip_s"]
        bandwidth = measure_bandwidth(address)
    assert bandwidth["error"] == "" and min(bandwidth["sent_per_s"], bandwidth["received_per_s"]) > 0


def test_listener_rejects_a_wrong_token() -> None:
    """A client with a wrong token receives only the random challenge. Other clients are still served."""
    with listening() as address:
        refused = dial(address, token="guessed")
        assert refused["error"] and refused["round_trip_s"] is None
        unauthorized = measure_bandwidth(address, token="guessed")
        assert unauthorized["error"] and unauthorized["sent_per_s"] is unauthorized["received_per_s"] is None
        host, _, port = address.rpartition(":")
        with socket.create_connection((host, int(port))) as http_client:
            http_client.sendall(b"GET / HTTP/1.1\r\nHost: somebody's browser, who found an open port\r\n\r\n")
            received = b""
            with contextlib.suppress(ConnectionResetError):
                while data := http_client.recv(4096):
                    received += data
        assert len(received) == probe.CHALLENGE_BYTES
        assert dial(address)["error"] == ""


def test_listener_sends_at_most_the_configured_bytes() -> None:
    """Users of metered connections rely on this limit, however much the client would read."""
    with listening(size=300_000) as address:
        connection = probe._connect(address, TOKEN.encode(), probe.DOWNLOAD)
        with connection:
            received = len(probe.read_exactly(connection, 300_000))
            connection.settimeout(0.2)
            with contextlib.suppress(TimeoutError):
                while data := connection.recv(1 << 16):
                    received += len(data)
    assert received == 300_000


def test_listener_uses_another_port_if_nodes_occupy_the_planned_ports() -> None:
    """If a firewall blocks that port, the round trip is measured at a node's port instead."""
    with socket.create_server(("127.0.0.1", 0)) as node, socket.socket() as closed_socket:
        closed_socket.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        port = node.getsockname()[1]
        with probe.open_listener(port, 1) as listener:
            assert listener.getsockname()[1] != port
        closed = f"127.0.0.1:{closed_socket.getsockname()[1]}"
        result = dial(closed, node=(f"127.0.0.1:{port}",))
        assert result["round_trip_s"] is not None and result["address"] == ""  # no listener for a bandwidth test
        assert dial(closed) == {"address": "", "round_trip_s": None, "error": "refused"}


# -- Pairing hosts -----------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [2, 3, 7, 12])
def test_rounds_contain_every_pair_once(count: int) -> None:
    """No host may be in two pairs of a round, because they would share its bandwidth."""
    schedule = round_robin_schedule(count)
    for pairs in schedule:
        paired_hosts = [host for pair in pairs for host in pair]
        assert len(paired_hosts) == len(set(paired_hosts)) >= count - 1
    all_pairs = [frozenset(pair) for pairs in schedule for pair in pairs]
    assert len(all_pairs) == len(set(all_pairs)) == count * (count - 1) // 2


def test_rounds_sample_eleven_partners_among_forty_hosts() -> None:
    """Sampling from the 780 pairs keeps the time and each host's traffic the same as with twelve hosts."""
    schedule = round_robin_schedule(40)
    all_pairs = {frozenset(pair) for pairs in schedule for pair in pairs}
    assert len(schedule) == ROUNDS_MAX and len(all_pairs) == 220
    assert all(sum(host in pair for pair in all_pairs) == 11 for host in range(40))
    assert traffic_warning(40, 4.0).startswith(
        "sends up to 44 MB from each host and as much to it, 1,760 MB in all, between 220 of 780"
    )
    assert "next to nothing" in traffic_warning(40, 0.0) and "next to nothing" in traffic_warning(1, 4.0)
    assert round_robin_schedule(1) == []


def test_remote_program_has_no_duplicate_names() -> None:
    """Its modules are joined into one source text, in which a later definition would shadow an earlier one."""
    names: list[str] = []
    for statement in ast.parse(agent_source()).body:
        if isinstance(statement, ast.FunctionDef | ast.ClassDef):
            names.append(statement.name)
        elif isinstance(statement, ast.Assign):
            names += [
                node.id for target in statement.targets for node in ast.walk(target) if isinstance(node, ast.Name)
            ]
    assert "main" in names and sorted(set(names)) == sorted(names)
