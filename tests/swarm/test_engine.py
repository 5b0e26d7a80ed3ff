"""Tests of the engine, which must handle malformed, hostile and late messages without stopping its node.

The engine parses incoming messages for a node, and executes the *effects* (requests for I/O) that the node returns.
"""

import math
import random
from collections.abc import Sequence
from typing import Any

import pytest
from drawn_messages import all_messages, update_lists
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.errors import InvariantError
from gossip.swarm.engine import Engine
from gossip.swarm.net import wire
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.messages import State, Status
from gossip.swarm.protocol.interface.wire_events import FramesDropped, FramesReceived, LinkDown, LinkRefused, LinkUp
from gossip.swarm.protocol.invariants import check
from gossip.swarm.protocol.members.member import Member
from gossip.swarm.protocol.node import Node, NodeSettings
from gossip.swarm.protocol.run_state.commands import CHECKS_BURST

SPEC_HASH = b"the-spec"
ME, PEER, OTHER = b"m" * 32, b"p" * 32, b"o" * 32


class EngineHarness:
    """An engine with a manual clock, and with a transport and workers that only record their calls."""

    def __init__(self, seeds: tuple[tuple[bytes, str], ...] = (), can_send: bool = True) -> None:
        self.time = 100.0
        self.can_send = can_send
        self.calls: list[tuple[Any, ...]] = []
        self.work: list[ev.Effect] = []
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.unused_messages: list[tuple[bytes, str, int]] = []
        node_settings = NodeSettings(
            key=ME, address="me:1", seeds=seeds, fragments=3, samples_total=10**9, every_steps=8, blocks=0.1
        )
        self.engine = Engine(
            Node(node_settings, random.Random(1)),
            SPEC_HASH,
            clock=self,
            transport=self,
            workers=self,
            ledger=Ledger(),
            observe=lambda name, fields: self.events.append((name, fields)),
            on_discarded_message=lambda peer, code, wire_bytes: self.unused_messages.append((peer, code, wire_bytes)),
        )
        self.engine.start()

    def now(self) -> float:
        return self.time

    def dial(self, peer: bytes, address: str, connect_s: float) -> None:
        self.calls.append(("dial", peer, address))

    def hang_up(self, peer: bytes) -> None:
        self.calls.append(("hang_up", peer))

    def send(self, peer: bytes, frames: Sequence[bytes], kind: str) -> bool:
        self.calls.append(("send", peer, kind))
        return self.can_send

    def submit(self, effect: ev.Effect) -> None:
        self.work.append(effect)

    def event_names(self) -> list[str]:
        return [name for name, _ in self.events]

    def receive(self, message: msg.Message, peer: bytes = PEER) -> None:
        self.engine.on_transport(FramesReceived(peer, (wire.encode_message(message),)))

    def tick(self, seconds: float = 0.0) -> None:
        self.time += seconds
        self.engine.tick_if_due()


def test_first_node_starts_training_immediately() -> None:
    """A node without seeds starts a new swarm, so it has no model to download."""
    harness = EngineHarness()
    assert [type(effect) for effect in harness.work] == [ev.SetProgress, ev.StartTraining]


def test_joining_node_dials_its_seeds_and_does_not_train_yet() -> None:
    """A joining node must download the swarm's model before it can train."""
    harness = EngineHarness(seeds=((PEER, "p:1"), (OTHER, "o:1")))
    assert harness.calls == [("dial", PEER, "p:1"), ("dial", OTHER, "o:1")] and not harness.work


def test_malformed_message_is_logged_as_refused() -> None:
    """The engine catches the PeerError, so a bad message cannot crash the node."""
    harness = EngineHarness()
    harness.engine.on_transport(LinkUp(PEER, dialed=False, address="p:1"))
    for frames in ((b"\xff",), (b"", b""), (b"a", b"b", b"c"), ()):
        harness.engine.on_transport(FramesReceived(PEER, frames))
    assert harness.event_names().count("message_refused") == 4


def test_forged_commands_are_refused_with_limited_signature_checks() -> None:
    """Any member can send forged commands, so commands beyond the rate limit are refused without a signature check."""
    harness = EngineHarness()
    harness.engine.on_transport(LinkUp(PEER, dialed=False, address="p:1"))
    for sequence in range(1, 101):
        harness.receive(msg.Command(sequence, "stop", "", bytes(64)))
    codes = [fields["code"] for name, fields in harness.events if name == "message_refused"]
    assert codes == ["BAD_SIGNATURE"] * CHECKS_BURST + ["TOO_MANY_COMMANDS"] * (100 - CHECKS_BURST)
    harness.receive(msg.Command(sequence=1, name="stop", value="", signature=bytes(64)), peer=OTHER)
    assert harness.events[-1][1]["code"] == "BAD_SIGNATURE", "each peer has its own limit"
    harness.receive(msg.Command(sequence=1, name="set lr", value="-1", signature=bytes(64)), peer=OTHER)
    assert harness.events[-1][0] == "command_ignored", "an invalid command is dropped without a signature check"


def test_unused_messages_are_counted_against_sender() -> None:
    """Unreadable messages and unrequested payloads are reported as unused. A valid offer to average is not."""
    harness = EngineHarness()
    harness.engine.on_transport(LinkUp(PEER, dialed=False, address="p:1"))
    harness.engine.on_transport(FramesReceived(PEER, (b"\xff",)))

    def send(kind: msg.PayloadKind) -> None:
        header = wire.encode_header(msg.Header(kind, incarnation=0, number=1, step=1), SPEC_HASH)
        harness.engine.on_transport(FramesReceived(PEER, (header, bytes(1_000))))

    send(msg.PayloadKind.OFFER)
    assert [(peer, code) for peer, code, _ in harness.unused_messages] == [(PEER, "DECODE_FAILED")]
    known_kinds = [kind for kind in msg.PayloadKind if kind != msg.PayloadKind.UNKNOWN]
    for kind in known_kinds:  # the offer is now a duplicate, so it is unwanted too
        send(kind)
    assert [code for _, code, _ in harness.unused_messages[1:]] == ["UNWANTED"] * len(known_kinds)
    assert all(wire_bytes > 1_000 for _, _, wire_bytes in harness.unused_messages[1:])


def test_frames_dropped_by_transport_are_logged() -> None:
    """Dropped frames are logged even if their sender is not authenticated."""
    harness = EngineHarness()
    harness.engine.on_transport(FramesDropped(None, "TOO_LARGE", count=3))
    assert harness.events[-1] == ("frames_dropped", {"peer": "a stranger", "code": "TOO_LARGE", "count": 3})


def test_failed_send_is_logged() -> None:
    """A control message that is lost without a trace would be hard to debug."""
    harness = EngineHarness(can_send=False)
    harness.engine.on_transport(LinkUp(PEER, dialed=False, address="p:1"))
    assert ("send_dropped", {"peer": PEER.hex()[:8], "message": "News"}) in harness.events


def test_next_deadline_is_in_the_future_after_tick() -> None:
    """A deadline left in the past would have the live loop spin at 100 % of a core."""
    harness = EngineHarness(seeds=((PEER, "p:1"),))
    while harness.time < 150.0:  # stop after 50 s, because a node that cannot get a model leaves after 60 s
        harness.tick(harness.engine.seconds_to_deadline())
        assert harness.engine.seconds_to_deadline() > 0


def test_finished_node_ignores_input_and_has_no_deadline() -> None:
    """A finished node does not even answer a ping."""
    harness = EngineHarness()
    harness.engine.handle(ev.StopRequested("enough"))
    assert harness.engine.finished == "enough"
    harness.calls.clear()
    harness.receive(msg.Ping(1))
    assert harness.calls == [] and harness.engine.seconds_to_deadline() == float("inf")


def test_broken_invariant_raises() -> None:
    """A broken invariant is a bug in this program, so it raises, unlike an error caused by a peer."""
    harness = EngineHarness()
    harness.engine.node.membership.members[ME] = Member(ME, "", 0, State.ALIVE, Status(), 0.0)
    with pytest.raises(InvariantError, match="not in its own member table"):
        check(harness.engine.node)


# -- Fuzzing with authenticated but hostile peers ---------------------------------------------------------

_known_keys = st.sampled_from([ME, PEER, OTHER, b"x" * 32])
_plausible_update = st.builds(
    msg.Update,
    key=_known_keys,
    address=st.sampled_from(["", "p:1", "o:1"]),
    incarnation=st.sampled_from([0, 1, 2, 999, 1_001, 2**32 - 1]),
    state=st.sampled_from(msg.State),
    status=st.builds(
        msg.Status,
        sequence=st.sampled_from([0, 1, 5, msg.COUNT_MAX]),
        phase=st.sampled_from(msg.Phase),
        samples=st.sampled_from([0, 10, msg.COUNT_MAX]),
    ),
)
_plausible_updates = st.lists(_plausible_update, max_size=8).map(tuple)
_numbers = st.sampled_from([0, 1, 2, 3, 2**32 - 1])
hostile_messages = st.one_of(
    all_messages,
    st.builds(msg.News, _plausible_updates),
    st.builds(msg.Members, _plausible_updates),
    st.builds(msg.Ping, _numbers, _plausible_updates),
    st.builds(msg.Ack, _numbers, _plausible_updates),
    st.builds(msg.PingRequest, _numbers, _known_keys, update_lists),
    st.builds(msg.FragmentRequest, st.integers(0, 4)),
    st.builds(msg.Refusal, st.sampled_from(msg.PayloadKind), _numbers, st.just("NO")),
)
hostile_frames = st.one_of(
    hostile_messages.map(lambda message: (wire.encode_message(message),)),
    st.builds(
        lambda *fields: (
            wire.encode_header(msg.Header(*fields), SPEC_HASH),
            b"body",
        ),
        st.sampled_from(msg.PayloadKind),
        _numbers,
        _numbers,
        st.integers(0, 9),
        _numbers,
        _numbers,
    ),
    st.lists(st.binary(max_size=60), max_size=3).map(tuple),
)
engine_inputs = st.one_of(
    st.builds(FramesReceived, st.sampled_from([PEER, OTHER]), hostile_frames),
    st.builds(LinkUp, st.sampled_from([PEER, OTHER]), st.booleans(), st.just("p:1")),
    st.builds(LinkDown, st.sampled_from([PEER, OTHER]), st.just("gone")),
    st.builds(LinkRefused, st.sampled_from([PEER, OTHER]), st.just("p:1"), st.just("BUSY"), st.just("busy")),
    st.floats(0.0, 5.0),
)


def _worker_results(effect: ev.Effect) -> list[ev.Input]:
    """Return the events with which a stub trainer answers `effect`. Payloads with an odd step fail to decode."""
    match effect:
        case ev.Respond(peer, header):
            return [ev.AnswerReady(peer, header.number, b"a", blocks=1, failed=0)]
        case ev.Apply(peer, header) | ev.LoadFragment(peer, header) if header.step % 2:
            return [ev.PayloadUnreadable(peer, header, "DECODE_FAILED", "fuzz")]
        case ev.Apply(peer, header):
            return [ev.Mixed(header.number, blocks=1, failed=0)]
        case ev.LoadFragment(peer, header):
            return [ev.FragmentLoaded(peer, header.number)]
        case ev.CompareDonors(donors):
            loss = 0.4 if len(donors) > 1 else math.nan
            return [ev.DonorsCompared(tuple(ev.DonorLoss(peer, loss, 0.5) for peer in donors), untrained=2.3)]
        case ev.PickBlocks(exchange_id):
            return [ev.OfferReady(exchange_id, b"o")]
        case ev.ReadFragment(peer, index):
            return [ev.FragmentReady(peer, index, b"f")]
    return []


@pytest.mark.slow
@settings(max_examples=150)
@given(st.booleans(), st.lists(engine_inputs, max_size=25))
def test_no_peer_can_stop_a_node(is_joiner: bool, inputs: list[Any]) -> None:
    """No sequence of messages from admitted peers raises an exception or breaks an invariant."""
    harness = EngineHarness(seeds=((PEER, "p:1"),) if is_joiner else ())
    harness.engine.node.exchanges._next_id = 1  # so that generated messages can match our exchange ids
    harness.engine.on_transport(LinkUp(PEER, dialed=False, address="p:1"))
    trained = msg.Status(sequence=1, phase=msg.Phase.TRAINING)
    harness.receive(msg.News((msg.Update(PEER, "p:1", incarnation=0, state=msg.State.ALIVE, status=trained),)))
    for number, next_input in enumerate(inputs):
        if isinstance(next_input, float):
            harness.tick(next_input)
            harness.engine.handle(ev.StepsDone(8 * number, 256 * number, loss=1.0, step_s=0.01, longest_gap_s=0.02))
        else:
            harness.engine.on_transport(next_input)
        while harness.work:
            for answer in _worker_results(harness.work.pop(0)):
                harness.engine.handle(answer)
        check(harness.engine.node)
        if harness.engine.finished is None:
            harness.tick()
            assert harness.engine.node.next_deadline() > harness.time
    assert all(name and isinstance(fields, dict) for name, fields in harness.events)
