"""Tests Fetcher's downloads from a scripted member that is busy, loses replies, or runs a later version."""

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import msgpack
import numpy as np
import pytest

from gossip.codec.fragment import Fragment, encode_fragment
from gossip.loop.sync.downloads import Download
from gossip.loop.sync.peer_links import LiveRoutes
from gossip.node import fetcher
from gossip.node.fetcher import WINDOW, Fetcher, Timeouts
from gossip.swarm.net import wire
from gossip.swarm.protocol.interface.messages import (
    PIECE_BYTES,
    VERSION,
    FragmentRequest,
    Header,
    PayloadKind,
    Refusal,
    WorkRequest,
)
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkDown, LinkUp, WireEvent

SPEC = b"spechash"
PEER = b"p" * 32
CONTENT = np.random.default_rng(1).bytes((WINDOW + 2) * PIECE_BYTES + 7)
TIMEOUTS = Timeouts(window_s=3.0, retry_s=0.3, stalled_s=10.0)


class ScriptedTransport:
    """Answers each request with the events that `answer` returns. Waiting only advances `now`."""

    def __init__(self, answer: Callable[[Any], list[WireEvent]]) -> None:
        self.now = 0.0
        self.requests = list[Any]()
        self._answer = answer
        self._events = list[WireEvent]()
        self._is_up = True

    def dial(self, peer: bytes, address: str) -> None:
        self._events.append(LinkUp(peer, True, address))

    def is_up(self, peer: bytes) -> bool:
        return self._is_up

    def send(self, peer: bytes, frames: Sequence[bytes], kind: str) -> None:
        self.requests.append(wire.decode_message(frames[0]))
        self._events += self._answer(self.requests[-1])

    def poll(self, timeout_s: float) -> list[WireEvent]:
        events = self._events
        self._events = []
        self.now += 0.001 if events else timeout_s + 0.001
        self._is_up &= not any(isinstance(event, LinkDown) for event in events)
        return events


def payload(number: int, body: bytes, kind: PayloadKind = PayloadKind.WORK, peer: bytes = PEER) -> FramesReceived:
    return FramesReceived(peer, (wire.encode_header(Header(kind, incarnation=0, number=number, step=0), SPEC), body))


def valid_reply(request: WorkRequest) -> FramesReceived:
    return payload(request.offset, CONTENT[request.offset : request.offset + PIECE_BYTES])


def refusal(kind: PayloadKind, number: int) -> FramesReceived:
    return FramesReceived(PEER, (wire.encode_message(Refusal(kind, number, "BUSY")),))


def unrelated_events(number: int) -> list[WireEvent]:
    """Return events to ignore: frames of a later version, garbage, and other kinds of reply with the same number."""
    head, body = payload(number, bytes(PIECE_BYTES)).frames
    return [
        FramesReceived(PEER, (msgpack.packb([VERSION, 99, "new"]),)),
        FramesReceived(PEER, (head[:1] + bytes([99]) + head[2:], body)),
        FramesReceived(PEER, (b"garbage",)),
        FramesReceived(PEER, (b"garbage", body)),
        payload(number, body, PayloadKind.PIECE),
        refusal(PayloadKind.OFFER, number),
    ]


@pytest.fixture
def download(monkeypatch: pytest.MonkeyPatch) -> Callable[..., tuple[bytes, Any, list[WireEvent]]]:
    """Provide `download(answer)`, which returns (the downloaded bytes, the transport, the forwarded events)."""

    def run(answer: Any, timeouts: Timeouts = TIMEOUTS) -> tuple[bytes, Any, list[WireEvent]]:
        transport: Any = ScriptedTransport(answer)
        forwarded_events: list[WireEvent] = []
        monkeypatch.setattr(fetcher, "time", SimpleNamespace(perf_counter=lambda: transport.now))
        client = Fetcher(transport, SPEC, PayloadKind.WORK, forwarded_events.append)
        content = client.download(PEER, len(CONTENT), lambda offset: (offset, WorkRequest(1, offset)), timeouts)
        return content, transport, forwarded_events

    return run


def test_unknown_messages_and_payloads_are_forwarded(download: Any) -> None:
    content, transport, forwarded_events = download(
        lambda request: [valid_reply(request), *unrelated_events(request.offset)]
    )
    assert content == CONTENT and len(transport.requests) == WINDOW + 3, "no piece is asked for twice"
    assert forwarded_events == [event for request in transport.requests for event in unrelated_events(request.offset)]


def test_download_ignores_reply_from_other_member(download: Any) -> None:
    content, _, _ = download(lambda r: [valid_reply(r), payload(r.offset, bytes(PIECE_BYTES), peer=b"q" * 32)])
    assert content == CONTENT


def test_download_retries_refused_lost_and_short_replies(download: Any) -> None:
    one_time_faults = {
        0: [refusal(PayloadKind.WORK, 0)],
        8 * PIECE_BYTES: [],
        10 * PIECE_BYTES: [payload(10 * PIECE_BYTES, b"x")],
    }
    content, _, _ = download(lambda request: one_time_faults.pop(request.offset, [valid_reply(request)]))
    assert content == CONTENT and not one_time_faults


@pytest.mark.parametrize("timeouts", [TIMEOUTS, Timeouts(window_s=3.0, retry_s=0.3, total_s=10.0)])
def test_download_from_busy_member_times_out_with_few_retries(download: Any, timeouts: Timeouts) -> None:
    content, transport, _ = download(lambda request: [refusal(PayloadKind.WORK, request.offset)], timeouts)
    assert content == b"" and 10.0 < transport.now < 11.0 and len(transport.requests) < 300


def test_lost_link_ends_the_download_immediately(download: Any) -> None:
    content, transport, _ = download(
        lambda request: [LinkDown(PEER, "gone")] if request.offset else [valid_reply(request)]
    )
    assert content == CONTENT[:PIECE_BYTES] and transport.now < 1.0


def test_model_download_tolerates_frames_of_later_version() -> None:
    """A frame that this version cannot decode must not make the download give up on the member that sent it."""
    # Quantised blocks, as (scale, int8 values): one block of fours, and one of zeros.
    fours = (np.float32([4.0]), np.full(256, 127, np.int8))
    zeros = (np.float32([0.0]), np.zeros(256, np.int8))
    body = encode_fragment(Fragment(0, np.zeros(1, np.uint8), *fours, *zeros)).body

    def answer(request: Any) -> list[WireEvent]:
        return [*unrelated_events(request.index), payload(request.index, body, PayloadKind.FRAGMENT)]

    transport: Any = ScriptedTransport(answer)
    links: Any = SimpleNamespace(request=lambda peer, index, deliver: deliver(LinkDown(peer, "no link")))
    fragments: list[Any] = []
    routes = LiveRoutes(links, transport, SPEC)
    download = Download(routes, [FragmentRequest(0)], lambda *args: fragments.append(args), lambda: transport.now)
    list(download.run([("127.0.0.1:1", PEER)], lambda: transport.now < 5.0))
    assert fragments == [(PEER, 0, body)]
