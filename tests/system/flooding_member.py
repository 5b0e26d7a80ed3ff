"""Somebody with a ticket who floods the member that it names: flooding_member.py TICKET KIND SECONDS [SOURCE].

Follows no rules but ZeroMQ's, and comes back whenever it is cut off. Prints a line of JSON: how often it connected and
was welcomed, and how many bytes it handed to ZeroMQ.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator

import zmq
from zmq.utils import z85

from gossip.net import wire
from gossip.net.security import KeyPair, Welcome, make_hello, parse_reply, spec_hash
from gossip.net.tickets import parse_ticket
from gossip.protocol.interface.messages import BODY_BYTES_MAX, CONTROL_BYTES_MAX, Header, PayloadKind

FRAME, BODY, PARTS = os.urandom(CONTROL_BYTES_MAX), os.urandom(BODY_BYTES_MAX), [b"x"] * 10_000


def flood(ticket_text: str, kind: str, seconds: float, source: str = "") -> dict[str, int]:
    """junk: frames of 64 KiB that cannot be read. payloads: exchanges of 1 MiB that cannot. parts: 10,000 a message.

    links: nothing but new links of one key. keys: the same, each with a key of its own.
    source: the address on loopback to come from.
    """
    ticket = parse_ticket(ticket_text)
    address, listener = ticket.seeds[0]
    assert address.startswith("127.0.0.1:"), f"{address}: expected a node that a test has started on loopback"
    address = f"{source}:0;{address}" if source else address
    end, keys = time.perf_counter() + seconds, KeyPair.new()
    told = {"links": 0, "welcomes": 0, "bytes": 0}
    with zmq.Context() as context:
        while time.perf_counter() < end:
            keys = KeyPair.new() if kind == "keys" else keys
            with opened(context, keys, address, listener) as link:
                told["links"] += 1
                with contextlib.suppress(zmq.Again):  # closed already
                    link.send(make_hello(ticket.permit, keys.public, listener, b"", ""))
                if not link.poll(10 if told["welcomes"] else 3_000):  # once it is refused, it tries ever faster
                    continue
                welcome = parse_reply(link.recv(), listener)
                assert isinstance(welcome, Welcome), welcome
                told["welcomes"] += 1
                message = message_of(kind, welcome)
                while message and link.poll(1_000, zmq.POLLOUT) and time.perf_counter() < end:
                    with contextlib.suppress(zmq.Again):
                        link.send_multipart(message, zmq.NOBLOCK)
                        told["bytes"] += sum(map(len, message))
    return told


@contextlib.contextmanager
def opened(context: zmq.Context, keys: KeyPair, address: str, listener: bytes) -> Iterator[zmq.Socket]:
    with context.socket(zmq.DEALER) as link:
        link.linger, link.sndtimeo = 0, 10
        link.setsockopt(zmq.RECONNECT_IVL, -1)
        link.curve_serverkey = z85.encode(listener)
        link.curve_publickey, link.curve_secretkey = z85.encode(keys.public), z85.encode(keys.secret)
        link.connect(f"tcp://{address}")
        yield link


def message_of(kind: str, welcome: Welcome) -> list[bytes]:
    """What to send again and again; nothing for a flood of links."""
    header = wire.encode_header(Header(PayloadKind.OFFER, 0, 1, 1, 0, 0), spec_hash(welcome.spec))
    return {"junk": [FRAME], "payloads": [header, BODY], "parts": PARTS}.get(kind, [])


if __name__ == "__main__":
    print(json.dumps(flood(sys.argv[1], sys.argv[2], float(sys.argv[3]), *sys.argv[4:5])))
