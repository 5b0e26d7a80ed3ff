"""Tests wire compatibility: this version ignores what later versions add, and tells older ones to upgrade.

A hello and a welcome are the first two messages on a link. A greeting states a node's version and name. An `Update`
is a member's membership record, which contains its `Status`.
"""

import dataclasses
import random
from collections.abc import Sequence
from typing import Any

import msgpack
import pytest
from drawn_messages import all_messages
from hypothesis import given, settings
from loopback import LoopbackNode, MakeNode, connect

import gossip
from gossip.errors import PeerError
from gossip.swarm.engine import UNKNOWN_BYTES_MIN, UNKNOWN_BYTES_PER_S, Engine
from gossip.swarm.net import security, wire
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkUp
from gossip.swarm.protocol.node import Node, NodeSettings

KEY = b"k" * 32
OWN_KEY = b"m" * 32
SPEC_HASH = b"the-spec"
UNKNOWN_KIND_FRAME = msgpack.packb([msg.VERSION, 99, "of a later version"])
HEADER = wire.encode_header(msg.Header(msg.PayloadKind.ANSWER, 1, 2, 3, sent_at=4, lag=5), SPEC_HASH)
HELLO = security.make_hello(security.Permit(b"i" * 8, 2**31, b"p" * 32), b"d" * 32, b"l" * 32, b"{}", "a.example:7700")


class Member:
    """An engine with a fake clock, transport and workers, which records its messages and events."""

    def __init__(self, **overrides: Any) -> None:
        self.time = 100.0
        self.sent: list[tuple[bytes, Sequence[bytes]]] = []
        self.events: list[str] = []
        self.penalty_codes: list[str] = []
        defaults: dict[str, Any] = {"fragments": 3, "samples_total": 10**9, "every_steps": 8, "blocks": 0.1}
        self.node = Node(NodeSettings(key=OWN_KEY, address="me:1", seeds=(), **defaults, **overrides), random.Random(1))
        self.engine = Engine(
            self.node,
            SPEC_HASH,
            clock=self,
            transport=self,  # type: ignore[arg-type]
            workers=self,
            ledger=Ledger(),
            observe=lambda name, fields: self.events.append(name),
            on_discarded_message=lambda peer, code, wire_bytes: self.penalty_codes.append(code),
        )
        self.engine.start()

    def now(self) -> float:
        return self.time

    def submit(self, effect: object) -> None:
        pass

    def send(self, peer: bytes, frames: Sequence[bytes], kind: str) -> bool:
        self.sent.append((peer, frames))
        return True

    def link(self, peer: bytes, greeting: msg.Greeting) -> None:
        self.engine.on_transport(LinkUp(peer, False, "", greeting))

    def receive(self, peer: bytes, *frames: bytes) -> None:
        self.engine.on_transport(FramesReceived(peer, frames))


@pytest.mark.parametrize(("change", "older"), [(-1, "the joining node"), (1, "the swarm")])
def test_node_of_another_protocol_version_is_told_which_side_to_upgrade(change: int, older: str) -> None:
    """A refusal has the same form in every version, so the reason reaches the older node's user too."""
    with pytest.raises(PeerError, match=f"{older} has an older gossip .* upgrade it") as caught:
        security.parse_hello(HELLO[:4] + bytes([security.PROTOCOL_VERSION + change]) + HELLO[5:])
    assert caught.value.code == "BAD_VERSION"


@pytest.mark.slow
@settings(max_examples=40)
@given(all_messages)
def test_fields_of_later_versions_are_ignored(message: msg.Message) -> None:
    """Extra fields are appended to the message, to each update and to each status."""
    values = msgpack.unpackb(wire.encode_message(message))
    extra_fields = [7, "text", [b"bytes", 0.5]]
    if getattr(message, "updates", ()):
        for entry in values[-1]:
            # Index 4 of an update is its status. Fill in the omitted defaults before appending.
            entry[4] += [field.default for field in dataclasses.fields(msg.Status)][len(entry[4]) :] + extra_fields
            entry += extra_fields
    # trailing defaults were omitted
    values += [field.default for field in dataclasses.fields(message)][len(values) - 2 :]
    assert wire.decode_message(msgpack.packb([*values, *extra_fields])) == message


def test_longer_header_hello_and_greeting_are_read() -> None:
    assert wire.decode_header(HEADER + b"later", SPEC_HASH).lag == 5
    assert security.parse_hello(HELLO + b"later") == security.parse_hello(HELLO)
    greeting = wire.decode_greeting(msgpack.packb(["0.9.0", "Anna", "gossip", "lattice", ["later"]]))
    assert greeting == msg.Greeting("0.9.0", "Anna")


def test_missing_fields_are_an_error() -> None:
    # A ping without its updates, a status with only two fields, and a negative message kind.
    for values in ([msg.VERSION, 0, 7], [msg.VERSION, 3, [[KEY, "", 0, 0, [1, 1]]]], [msg.VERSION, -1]):
        with pytest.raises(PeerError, match="DECODE_FAILED"):
            wire.decode_message(msgpack.packb(values))


def test_unknown_kinds_are_ignored_without_penalty() -> None:
    """An unknown message, an unknown payload and a refusal of such a payload are logged only once."""
    member = Member()
    member.link(KEY, msg.Greeting())
    member.events.clear()
    member.sent.clear()
    member.receive(KEY, UNKNOWN_KIND_FRAME)
    # Byte 1 of a header is the payload's kind, and 0x63 is not a known kind.
    member.receive(KEY, HEADER[:1] + b"\x63" + HEADER[2:], bytes(msg.BODY_BYTES_MAX))
    member.receive(KEY, msgpack.packb([msg.VERSION, 7, 0x63, 1, "BUSY", []]))  # message kind 7 is Refusal
    assert (member.events, member.penalty_codes, member.sent) == (["message_ignored"], [], [])


def test_flood_of_unknown_kinds_is_penalised() -> None:
    member = Member()
    member.link(KEY, msg.Greeting())
    for _ in range(UNKNOWN_BYTES_PER_S // UNKNOWN_BYTES_MIN + 3):
        member.receive(KEY, UNKNOWN_KIND_FRAME)
    member.time += 1.0
    member.receive(KEY, UNKNOWN_KIND_FRAME)
    assert member.penalty_codes == ["UNKNOWN_KIND"] * 3


def test_both_ends_of_a_link_learn_the_others_greeting(make_node: MakeNode) -> None:
    """Uses the longest valid name, since the greeting must fit into a 255-byte routing id."""
    longest = "\U0001f98a" * msg.NAME_CHARS_MAX
    dialer, listener = make_node(name=longest), make_node(name="Bert")
    connect(dialer, listener)

    def received_greetings(node: LoopbackNode) -> list[msg.Greeting]:
        return [event.greeting for event in node.events_of_type(LinkUp)]

    assert received_greetings(dialer) == [msg.Greeting(gossip.__version__, "Bert", rule="")]
    assert received_greetings(listener) == [msg.Greeting(gossip.__version__, longest, rule="")]
    assert dialer.ledger.totals()["sent"]["handshake"] == listener.ledger.totals()["received"]["handshake"]


@pytest.mark.parametrize("fields", [["0.9.0", "\x1b[2J"], ["\x1b[2J", ""], [-1, ""], ["0.9.0"], "text"])
def test_invalid_greeting_is_rejected(fields: object) -> None:
    """Escape sequences must not reach the terminal."""
    encoded = msgpack.packb(fields)
    with pytest.raises(PeerError, match="DECODE_FAILED"):
        security.parse_routing_id(b"gsip" + bytes(8) + encoded)
    with pytest.raises(PeerError, match=r"BAD_WELCOME.*greeting"):
        security.parse_reply(HELLO[:5] + b"\x01" + bytes([len(encoded)]) + encoded + bytes(32), KEY)


def test_longest_list_of_greetings_fits_a_control_frame() -> None:
    entry = KEY, "1" * msg.VERSION_CHARS_MAX, "\U0001f98a" * msg.NAME_CHARS_MAX
    longest = msg.Greetings((entry,) * msg.GREETINGS_MAX)
    assert wire.decode_message(wire.encode_message(longest)) == longest
