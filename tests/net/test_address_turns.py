"""Tests that a client tries each of a member's addresses in turn."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from gossip.live.fetcher import Fetcher
from gossip.protocol.interface.messages import PayloadKind
from gossip.protocol.interface.routes import through
from gossip.protocol.interface.wire_events import DIAL_PATIENCE_S, LinkRefused, LinkUp, WireEvent

PEER, POINT = b"p" * 32, through("meet.example:7701")
ADDRESSES = f"192.168.1.10:7700,10.0.0.2:7700,{POINT}"


def fetched(works: str) -> tuple[list[tuple[str, float]], list[WireEvent]]:
    """Run a fetcher whose seed answers only at `works`. Return its dials and the events that it forwards."""
    dials: list[tuple[str, float]] = []
    pending: list[WireEvent] = []
    passed: list[WireEvent] = []

    def dial(peer: bytes, address: str, connect_s: float) -> None:
        dials.append((address, connect_s))
        pending.append(
            LinkUp(peer, True, address) if address == works else LinkRefused(peer, address, "UNREACHABLE", "")
        )

    transport: Any = SimpleNamespace(dial=dial, is_up=lambda peer: False, poll=lambda timeout_s: [pending.pop()])
    fetcher = Fetcher(transport, b"spechash", PayloadKind.PIECE, passed.append, [(ADDRESSES, PEER)])
    while not passed:
        fetcher.poll(0.0)
    return dials, passed


def test_private_addresses_share_one_timeout_and_the_meeting_point_has_its_own() -> None:
    dials, passed = fetched(works=POINT)
    assert dials == [("192.168.1.10:7700", 1.0), ("10.0.0.2:7700", 1.0), (POINT, DIAL_PATIENCE_S)]
    assert passed == [LinkUp(PEER, True, POINT)]


def test_only_the_last_refusal_is_passed_on() -> None:
    assert fetched(works="")[1] == [LinkRefused(PEER, POINT, "UNREACHABLE", "")]
