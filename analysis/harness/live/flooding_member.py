"""Floods a test's node, using a valid ticket: flooding_member.py TICKET KIND SECONDS [SOURCE].

This program speaks valid ZeroMQ, but ignores gossip's rules after the handshake. It reconnects whenever the node
disconnects it. At the end it prints one line of JSON: the connections opened ("links"), the handshakes that the node
accepted ("welcomes"), and the bytes passed to ZeroMQ.
"""

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator

import zmq
from zmq.utils import z85

from gossip.swarm.net import wire
from gossip.swarm.net.security import KeyPair, Welcome, make_hello, make_routing_id, parse_reply, spec_hash
from gossip.swarm.net.tickets import parse_ticket
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX, CONTROL_BYTES_MAX, Greeting, Header, PayloadKind

FRAME = os.urandom(CONTROL_BYTES_MAX)
BODY = os.urandom(BODY_BYTES_MAX)
PARTS = [b"x"] * 10_000


def flood(ticket_text: str, kind: str, seconds: float, source: str = "") -> dict[str, int]:
    """Flood the first member that a ticket lists, and return the counts of links, welcomes and bytes.

    Args:
        ticket_text: The ticket of a node on loopback.
        kind: "junk" sends undecodable frames of 64 KiB, "payloads" undecodable model data of 1 MiB, and "parts"
            messages of 10,000 parts. "links" only opens links, all with one key, and "keys" uses a new key for each.
        seconds: How long to flood.
        source: The loopback address to connect from.
    """
    ticket = parse_ticket(ticket_text)
    address, server_key = ticket.seeds[0]
    assert address.startswith("127.0.0.1:"), f"{address}: expected a node that a test has started on loopback"
    address = f"{source}:0;{address}" if source else address
    deadline = time.perf_counter() + seconds
    keys = KeyPair.new()
    counts = {"links": 0, "welcomes": 0, "bytes": 0}
    with zmq.Context() as context:
        while time.perf_counter() < deadline:
            keys = KeyPair.new() if kind == "keys" else keys
            with open_link(context, keys, address, server_key) as link:
                counts["links"] += 1
                with contextlib.suppress(zmq.Again):  # the node has already closed the connection
                    link.send(make_hello(ticket.permit, keys.public, server_key, b"", ""))
                if not link.poll(10 if counts["welcomes"] else 3_000):  # retry quickly after the first welcome
                    continue
                welcome = parse_reply(link.recv(), server_key)
                assert isinstance(welcome, Welcome), welcome
                counts["welcomes"] += 1
                message = flood_message(kind, welcome)
                while message and link.poll(1_000, zmq.POLLOUT) and time.perf_counter() < deadline:
                    with contextlib.suppress(zmq.Again):
                        link.send_multipart(message, zmq.NOBLOCK)
                        counts["bytes"] += sum(map(len, message))
    return counts


@contextlib.contextmanager
def open_link(context: zmq.Context, keys: KeyPair, address: str, server_key: bytes) -> Iterator[zmq.Socket]:
    with context.socket(zmq.DEALER) as link:
        link.linger = 0
        link.sndtimeo = 10
        link.setsockopt(zmq.RECONNECT_IVL, -1)
        link.setsockopt(zmq.ROUTING_ID, make_routing_id(Greeting(rule="")))
        link.curve_serverkey = z85.encode(server_key)
        link.curve_publickey = z85.encode(keys.public)
        link.curve_secretkey = z85.encode(keys.secret)
        link.connect(f"tcp://{address}")
        yield link


def flood_message(kind: str, welcome: Welcome) -> list[bytes]:
    """Return the message to send repeatedly, or [] for a flood of links."""
    header = wire.encode_header(Header(PayloadKind.OFFER, 0, 1, 1, 0, 0), spec_hash(welcome.spec))
    return {"junk": [FRAME], "payloads": [header, BODY], "parts": PARTS}.get(kind, [])


if __name__ == "__main__":
    print(json.dumps(flood(sys.argv[1], sys.argv[2], float(sys.argv[3]), *sys.argv[4:5])))
