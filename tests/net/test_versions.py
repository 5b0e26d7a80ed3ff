"""Tests wire compatibility: this version reads and writes the frames of 0.3.0, and ignores what later versions add.

A hello and a welcome are the first two messages on a link. A greeting states a node's version and features; version
0.3.0 sends none. An `Update` is a member's membership record, which contains its `Status`.
"""

from __future__ import annotations

import dataclasses
import json
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgpack
import pytest
from drawn_messages import all_messages
from hypothesis import given, settings
from loopback import LoopbackNode, MakeNode, connect

import gossip
from gossip.engine import UNKNOWN_BYTES_MIN, UNKNOWN_BYTES_PER_S, Engine
from gossip.errors import PeerError
from gossip.net import security, wire
from gossip.net.ledger import Ledger
from gossip.protocol.interface import messages as msg
from gossip.protocol.interface.compatibility import FIELDS_OF_0_3
from gossip.protocol.interface.wire_events import FramesReceived, LinkUp
from gossip.protocol.node import Node, NodeSettings

# Frames that version 0.3.0 encoded, most of them from the messages in MESSAGES. Never change these frames.
# RECORDED["adam"] holds the status of a PyTorch member that trains with Adam.
RECORDED = {
    name: bytes.fromhex(text)
    for name, text in json.loads(Path(__file__).with_name("frames_of_0_3_0.json").read_text()).items()
}
KEY = b"k" * 32
OWN_KEY = b"m" * 32
OTHER = b"o" * 32
SPEC_HASH = b"the-spec"
UNKNOWN_KIND_FRAME = msgpack.packb([msg.VERSION, 99, "of a later version"])


def update(**fields: Any) -> msg.Update:
    status = msg.Status(
        sequence=9, phase=msg.Phase.TRAINING, step=120, samples=3840, samples_per_s=250.5, loss=0.75, **fields
    )
    return msg.Update(KEY, "a.example:7700", 3, msg.State.ALIVE, status)


MESSAGES: dict[str, msg.Message] = {
    "ping": msg.Ping(7, (update(),)),
    "brief ping": msg.Ping(7),
    "ping request": msg.PingRequest(7, KEY, (update(),)),
    "ack": msg.Ack(7),
    "speed": msg.News((update(speed=7),)),
    "scores": msg.Members((update(scores=((2, 5, 9),)), update(has_last_scores=True))),
    "members request": msg.MembersRequest(),
    "fragment request": msg.FragmentRequest(3),
    "refusal": msg.Refusal(msg.PayloadKind.OFFER, 1, "BUSY"),
    "parting": msg.Parting(),
    "command": msg.Command(1, "pause", "", b"s" * 64),
    "dial back request": msg.DialBackRequest("a:1"),
    "dial back": msg.DialBack("a:1", ""),
    "holdings": msg.Holdings(3, b"\7"),
    "piece request": msg.PieceRequest(1, 2, 3),
    "shared list": msg.SharedList(((b"d" * 16, 9),)),
    "shared request": msg.SharedRequest(b"d" * 16, 0),
    "work request": msg.WorkRequest(1, 0),
    "swarm key": msg.SwarmKey(1, KEY, b"s" * 64),
    "thanks request": msg.ThanksRequest(),
    "thanks": msg.Thanks("Anna", ((KEY, "Bert", 9, 900, 60),)),
}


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

    def statuses_sent_to(self, peer: bytes) -> list[list[Any]]:
        """Return the fields of each status in the answer to a MembersRequest, as they are on the wire."""
        self.receive(peer, RECORDED["members request"])
        # The frame is [version, kind, updates], and the status is at index 4 of an update.
        return [entry[4] for entry in msgpack.unpackb(self.sent[-1][1][0])[2]]


def test_messages_of_0_3_0_round_trip_byte_for_byte() -> None:
    assert {type(message) for message in MESSAGES.values()} == FIELDS_OF_0_3.keys() - {msg.Update, msg.Status}
    for name, message in MESSAGES.items():
        assert wire.decode_message(RECORDED[name]) == message, name
        assert wire.encode_message(message) == RECORDED[name], name


def test_header_hello_and_welcome_of_0_3_0_are_unchanged() -> None:
    """Version 0.3.0 refuses these frames if they are even one byte longer."""
    assert (
        wire.encode_header(
            msg.Header(msg.PayloadKind.ANSWER, incarnation=1, number=2, step=3, sent_at=4, lag=5), SPEC_HASH
        )
        == RECORDED["header"]
    )
    permit = security.Permit(b"i" * 8, 2**31, b"p" * 32)
    assert security.make_hello(permit, b"d" * 32, b"l" * 32, b"{}", "a.example:7700") == RECORDED["hello"]
    assert security.encode_welcome(b"s" * 32, b"{}") == RECORDED["welcome"]
    assert security.parse_reply(RECORDED["welcome"], KEY) == security.Welcome(KEY, b"s" * 32, b"{}", msg.NO_GREETING)


def test_second_moments_flag_uses_speed_field_only_for_old_peers() -> None:
    """PyTorch members of 0.3.0 signal Adam's second moments with `speed` = 1.

    A current member converts between that signal and `has_second_moments` when it receives, sends or forwards a status.
    """
    member = Member(has_own_optimizer=True, has_second_moments=True)
    member.link(KEY, msg.NO_GREETING)
    member.link(OTHER, msg.Greeting())
    member.receive(KEY, RECORDED["adam"])
    status = member.node.membership.members[KEY].status
    assert (status.speed, status.has_second_moments) == (0, True)
    # From index 15, a status has the fields speed, scores, has_last_scores and has_second_moments.
    assert [fields[15:] for fields in member.statuses_sent_to(KEY)] == [[1], [1]]
    assert [fields[15:] for fields in member.statuses_sent_to(OTHER)] == [[0, [], False, True]] * 2


def test_speed_field_is_not_reinterpreted_for_built_in_trainer() -> None:
    member = Member()
    member.link(KEY, msg.NO_GREETING)
    member.receive(KEY, RECORDED["adam"])
    assert member.node.membership.members[KEY].status == update(speed=1).status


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
    assert wire.decode_header(RECORDED["header"] + b"later", SPEC_HASH).lag == 5
    assert security.parse_hello(RECORDED["hello"] + b"later") == security.parse_hello(RECORDED["hello"])
    greeting = wire.decode_greeting(msgpack.packb([1 << 40 | 1, "0.9.0", "Anna", "gossip", "lattice", ["later"]]))
    assert greeting.name == "Anna" and greeting.supports(msg.Feature.IGNORES_UNKNOWN)
    assert not greeting.supports(msg.Feature.LISTS_GREETINGS)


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
    member.receive(KEY, RECORDED["header"][:1] + b"\x63" + RECORDED["header"][2:], bytes(msg.BODY_BYTES_MAX))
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

    assert received_greetings(dialer) == [msg.Greeting(msg.FEATURES, gossip.__version__, "Bert", rule="")]
    assert received_greetings(listener) == [msg.Greeting(msg.FEATURES, gossip.__version__, longest, rule="")]
    assert dialer.ledger.totals()["sent"]["handshake"] == listener.ledger.totals()["received"]["handshake"]


@pytest.mark.parametrize("fields", [[3, "0.4.0", "\x1b[2J"], [3, "\x1b[2J", ""], [-1, "", ""], [3], "text"])
def test_invalid_greeting_is_rejected(fields: object) -> None:
    """Escape sequences must not reach the terminal. A dialer with an invalid greeting is treated as having none."""
    encoded = msgpack.packb(fields)
    assert security.parse_routing_id(b"gsip" + bytes(8) + encoded) is msg.NO_GREETING
    with pytest.raises(PeerError, match="BAD_WELCOME"):
        security.parse_reply(b"gsip\x01\x02" + bytes([len(encoded)]) + encoded + bytes(32), KEY)


def test_longest_list_of_greetings_fits_a_control_frame() -> None:
    entry = KEY, "1" * msg.VERSION_CHARS_MAX, "\U0001f98a" * msg.NAME_CHARS_MAX
    longest = msg.Greetings((entry,) * msg.GREETINGS_MAX)
    assert wire.decode_message(wire.encode_message(longest)) == longest
