"""Tests the authentication and the allowed destinations of the SOCKS5 proxy on a login node."""

import json
import socket
import sys
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import pytest

from gossip.deploy.ssh.remote import forwarder
from gossip.deploy.ssh.remote.forwarder import (
    FORWARDER_FILE,
    ProxyClient,
    proxy_password,
    start_forwarder,
    stop_forwarder,
)
from gossip.platforms.process.processes import process_start_time

SECRET = "5a" * 32


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    """Start the proxy as `gossip deploy up` does, and yield its port."""
    start_forwarder(tmp_path, Path(sys.executable), SECRET)
    record = json.loads((tmp_path / FORWARDER_FILE).read_text())
    start_forwarder(tmp_path, Path(sys.executable), SECRET)  # a second call must reuse the running proxy
    assert json.loads((tmp_path / FORWARDER_FILE).read_text()) == record
    yield record["port"]
    stop_forwarder(tmp_path)
    assert not process_start_time(record["pid"]) and not (tmp_path / FORWARDER_FILE).exists()


def send_frames(port: int, *frames: bytes) -> list[bytes]:
    """Send each frame to the proxy, and return its replies. A reply is b"" once it has closed the connection."""
    with socket.create_connection(("127.0.0.1", port), 10) as connection:
        answers = []
        for frame in frames:
            connection.sendall(frame)
            answers.append(connection.recv(64))
        return answers


def test_proxy_requires_the_password(port: int) -> None:
    """Any user of the login node can connect to the proxy's port."""
    # Offering only "no authentication" (0x00) gets "no acceptable methods" (0xff).
    assert send_frames(port, b"\x05\x01\x00") == [b"\x05\xff"]
    # The password method (0x02) is accepted, but a wrong password gets the failure status (0x01).
    assert send_frames(port, b"\x05\x01\x02", b"\x01\x06gossip\x05wrong") == [b"\x05\x02", b"\x01\x01"]


@pytest.mark.parametrize(("kind", "host"), [(1, "127.0.0.1"), (4, "::ffff:127.0.0.1")])
def test_proxy_denies_loopback_destinations(port: int, kind: int, host: str) -> None:
    password = proxy_password(SECRET).encode()
    log_in = b"\x01\x06gossip" + bytes([len(password)]) + password
    # SOCKS version 5, the CONNECT command, a reserved byte, and the address type (1 for IPv4, 4 for IPv6).
    request = bytes([5, 1, 0, kind]) + ip_address(host).packed + port.to_bytes(2)
    *_, answer = send_frames(port, b"\x05\x01\x02", log_in, request)
    assert answer[:2] == bytes([5, forwarder.DENIED])


def test_client_survives_a_refusing_or_missing_proxy(port: int, tmp_path: Path) -> None:
    """The forwarded connection is closed, but the client keeps running: the login node may restart at any time."""
    target = f"127.0.0.1:{port}"
    with socket.socket() as dead_proxy:
        dead_proxy.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        for client in (
            ProxyClient("127.0.0.1", port, proxy_password(SECRET)),
            ProxyClient(*dead_proxy.getsockname(), ""),
        ):
            host, _, local_port = client.forward_port(target).partition(":")
            assert client.forward_port(target) == f"{host}:{local_port}"
            with socket.create_connection((host, int(local_port)), 10) as connection:
                assert connection.recv(64) == b""
