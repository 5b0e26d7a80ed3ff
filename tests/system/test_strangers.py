"""Tests that garbage from an unauthorized client neither stops a node's training nor keeps new members out."""

import contextlib
import random
import socket

import pytest
import zmq
from node_inputs import Start, WriteSpec

HTTP = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
# The ZMTP 3.1 greeting of an unencrypted ZeroMQ peer (NULL mechanism).
GREETING = b"\xff" + bytes(8) + b"\x7f" + b"\x03\x01" + b"NULL".ljust(20, b"\0") + b"\0" + bytes(31)
LYING_FRAME = b"\x06" + (2**62).to_bytes(8, "big") + b"\x05READY"  # a command frame that claims to be 2**62 bytes long


def send_raw(port: int, data: bytes) -> None:
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=2) as link:
        link.sendall(data)
        link.shutdown(socket.SHUT_WR)
        while link.recv(4096):
            pass


@pytest.mark.slow
def test_node_keeps_training_while_receiving_garbage(start_node: Start, write_spec: WriteSpec) -> None:
    node = start_node(write_spec(), name="node")
    node.wait_for("status", when=lambda event: event["step"] > 0)
    port = int(node.wait_for("started")["address"].rsplit(":", 1)[1])
    rng = random.Random(7)
    messages = [HTTP, GREETING, GREETING + LYING_FRAME, b"\xff" * 64, b"", *(rng.randbytes(n) for n in (1, 64, 4096))]
    for message in messages:
        send_raw(port, message)
    with zmq.Context() as context, context.socket(zmq.DEALER) as unencrypted:  # no CURVE at all
        unencrypted.linger = 0
        unencrypted.connect(f"tcp://127.0.0.1:{port}")
        unencrypted.send(b"let me in")
        assert not unencrypted.poll(500)
    # Silent connections must not block members.
    idle_connections = [socket.create_connection(("127.0.0.1", port)) for _ in range(50)]

    before = node.all("status")[-1]
    after = node.wait_for("status", when=lambda event: event["t"] > before["t"] + 1.5)
    assert after["step"] > before["step"]
    assert not node.err.read_text()
    member = start_node("--join", node.ticket(), name="member")
    member.wait_for("exchange_mixed")
    assert {event["members"] for event in node.all("status")} <= {1, 2}
    for link in idle_connections:
        link.close()
