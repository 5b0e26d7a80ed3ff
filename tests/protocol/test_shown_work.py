"""Tests of serving audits: a node sends evidence of its training to one auditor at a time, at a limited rate."""

from __future__ import annotations

from gossip.protocol.interface.events import Effect, Send, SendPayload, ShowWork, WorkReady
from gossip.protocol.interface.messages import PIECE_BYTES, PayloadKind, Refusal, WorkRequest
from gossip.protocol.run_state.shown_work import EVERY_S, EVERY_STEPS, SAME_PEER_S, SILENT_S, ShownWork

A, B = b"a" * 32, b"b" * 32
BODY = bytes(range(250)) * 300  # three parts


def ask(work: ShownWork, peer: bytes, now: float, offset: int = 0, step_s: float = 0.01, busy: bool = False) -> object:
    """Send an audit request, and return the unwrapped reply."""
    effects = work.on_request(peer, WorkRequest(7, offset), step_s, busy, now)
    return said(effects)


def said(effects: list[Effect]) -> object:
    """Return the code of a refusal, the data of a payload, or else the effects themselves."""
    match effects:
        case [Send(_, Refusal(PayloadKind.WORK, _, code))]:
            return code
        case [*_, SendPayload(_, header, body)]:
            assert header.kind == PayloadKind.WORK and int.from_bytes(body[:4], "little") == len(BODY)
            return body[4:]
    return effects


def test_an_auditor_gets_the_whole_in_pieces() -> None:
    """The first part is sent as soon as it is ready, the others on request."""
    work = ShownWork(0)
    assert ask(work, A, 0.0) == [ShowWork(A, 7)]
    assert ask(work, A, 1.0) == [], "the evidence is not ready yet"
    pieces = [said(work.on_ready(WorkReady(A, 7, BODY)))]
    assert ask(work, A, 2.0, PIECE_BYTES, busy=True) == "BUSY", "exchanges come first"
    pieces += [ask(work, A, 2.0, offset) for offset in range(PIECE_BYTES, len(BODY), PIECE_BYTES)]
    assert b"".join(pieces) == BODY  # type: ignore[arg-type]
    assert ask(work, A, 2.0, PIECE_BYTES) == "GONE", "it takes as much memory as the model, so it is not kept"


def test_audits_cannot_slow_a_node() -> None:
    """The pause between audits grows with the step time, and is longer for the same auditor."""
    work = ShownWork(0)
    assert ask(work, A, 0.0, step_s=1.0) == [ShowWork(A, 7)]
    work.on_ready(WorkReady(A, 7, b"", "NO_STEPS"))
    assert ask(work, B, EVERY_S, step_s=1.0) == "BUSY"
    assert ask(work, B, EVERY_STEPS * 1.0) == [ShowWork(B, 7)]
    work.on_link_down(B)
    assert work.on_ready(WorkReady(B, 7, BODY)) == [], "it has left"
    assert ask(work, B, EVERY_STEPS + EVERY_S) == "BUSY"
    assert ask(work, B, EVERY_STEPS + SAME_PEER_S) == [ShowWork(B, 7)]


def test_who_falls_silent_loses_its_place() -> None:
    work = ShownWork(0)
    assert ask(work, A, 0.0) == [ShowWork(A, 7)]
    work.on_ready(WorkReady(A, 7, BODY))
    assert ask(work, A, EVERY_S, PIECE_BYTES)
    assert ask(work, B, EVERY_S + SILENT_S / 2) == "BUSY"
    assert ask(work, B, EVERY_S + SILENT_S) == [ShowWork(B, 7)]
    assert ask(work, A, EVERY_S + SILENT_S, PIECE_BYTES) == "GONE"


def test_a_node_without_anything_to_show_says_why() -> None:
    work = ShownWork(0)
    ask(work, A, 0.0)
    assert said(work.on_ready(WorkReady(A, 7, None, "OWN_DATA"))) == "OWN_DATA"
