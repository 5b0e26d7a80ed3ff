"""Tests the authentication and the allowed destinations of the SOCKS5 proxy on a login node."""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import pytest

from gossip.deploy.ssh.remote import forwarder
from gossip.deploy.ssh.remote.forwarder import FORWARDER_FILE, ProxyClient, password_of, start_forwarder, stop_forwarder
from gossip.process.processes import born_at

SECRET = "5a" * 32


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    """Start the proxy as `gossip deploy up` does, and yield its port."""
    start_forwarder(tmp_path, Path(sys.executable), SECRET)
    record = json.loads((tmp_path / FORWARDER_FILE).read_text())
    start_forwarder(tmp_path, Path(sys.executable), SECRET)  # `up` again
    assert json.loads((tmp_path / FORWARDER_FILE).read_text()) == record
    yield record["port"]
    stop_forwarder(tmp_path)
    assert not born_at(record["pid"]) and not (tmp_path / FORWARDER_FILE).exists()


def ask(port: int, *frames: bytes) -> list[bytes]:
    """Send each frame to the proxy, and return its replies. A reply is b"" once it has closed the connection."""
    with socket.create_connection(("127.0.0.1", port), 10) as connection:
        answers = []
        for frame in frames:
            connection.sendall(frame)
            answers.append(connection.recv(64))
        return answers


def test_nobody_uses_it_without_the_jobs_password(port: int) -> None:
    """Everybody on a login node can see its port."""
    assert ask(port, b"\x05\x01\x00") == [b"\x05\xff"]
    assert ask(port, b"\x05\x01\x02", b"\x01\x06gossip\x05wrong") == [b"\x05\x02", b"\x01\x01"]


@pytest.mark.parametrize(("kind", "host"), [(1, "127.0.0.1"), (4, "::ffff:127.0.0.1")])
def test_what_listens_on_the_login_node_alone_stays_its_own(port: int, kind: int, host: str) -> None:
    password = password_of(SECRET).encode()
    log_in = b"\x01\x06gossip" + bytes([len(password)]) + password
    request = bytes([5, 1, 0, kind]) + ip_address(host).packed + port.to_bytes(2)
    *_, answer = ask(port, b"\x05\x01\x02", log_in, request)
    assert answer[:2] == bytes([5, forwarder.DENIED])


def test_a_node_outlives_the_proxy(port: int, tmp_path: Path) -> None:
    """Only the connection ends. This matters because the login node may be restarted at any time."""
    own = f"127.0.0.1:{port}"
    with socket.socket() as gone:
        gone.bind(("127.0.0.1", 0))  # and does not listen
        for detours in (ProxyClient("127.0.0.1", port, password_of(SECRET)), ProxyClient(*gone.getsockname(), "")):
            host, _, number = detours.lead(own).partition(":")
            assert detours.lead(own) == f"{host}:{number}"
            with socket.create_connection((host, int(number)), 10) as connection:
                assert connection.recv(64) == b""
