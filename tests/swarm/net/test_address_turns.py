"""Tests that a client tries each of a member's addresses in turn."""

from types import SimpleNamespace
from typing import Any

from gossip.node.fetcher import Fetcher
from gossip.swarm.protocol.interface.messages import PayloadKind
from gossip.swarm.protocol.interface.routes import meeting_point_address
from gossip.swarm.protocol.interface.wire_events import DIAL_TIMEOUT_S, LinkRefused, LinkUp, WireEvent

PEER = b"p" * 32
POINT = meeting_point_address("meet.example:7701")  # the address of a meeting point (a rendezvous server)
ADDRESSES = f"192.168.1.10:7700,10.0.0.2:7700,{POINT}"


def run_fetcher(working_address: str) -> tuple[list[tuple[str, float]], list[WireEvent]]:
    """Run a fetcher whose peer answers only at `working_address`. Return its dials and the events that it forwards."""
    dials: list[tuple[str, float]] = []
    pending: list[WireEvent] = []
    forwarded_events: list[WireEvent] = []

    def dial(peer: bytes, address: str, connect_s: float) -> None:
        dials.append((address, connect_s))
        pending.append(
            LinkUp(peer, True, address) if address == working_address else LinkRefused(peer, address, "UNREACHABLE", "")
        )

    transport: Any = SimpleNamespace(dial=dial, is_up=lambda peer: False, poll=lambda timeout_s: [pending.pop()])
    fetcher = Fetcher(transport, b"spechash", PayloadKind.PIECE, forwarded_events.append, [(ADDRESSES, PEER)])
    while not forwarded_events:
        fetcher.poll(0.0)
    return dials, forwarded_events


def test_private_addresses_share_one_timeout_and_the_meeting_point_has_its_own() -> None:
    dials, forwarded_events = run_fetcher(working_address=POINT)
    assert dials == [("192.168.1.10:7700", 1.0), ("10.0.0.2:7700", 1.0), (POINT, DIAL_TIMEOUT_S)]
    assert forwarded_events == [LinkUp(PEER, True, POINT)]


def test_only_last_refusal_is_forwarded() -> None:
    assert run_fetcher(working_address="")[1] == [LinkRefused(PEER, POINT, "UNREACHABLE", "")]
