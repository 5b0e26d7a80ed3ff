"""Tests of serving audits: a node sends evidence of its training to one auditor at a time, at a limited rate."""

from gossip.swarm.protocol.interface.events import AuditEvidenceReady, Effect, PrepareAuditEvidence, Send, SendPayload
from gossip.swarm.protocol.interface.messages import PIECE_BYTES, PayloadKind, Refusal, WorkRequest
from gossip.swarm.protocol.run_state.shown_work import (
    AUDIT_INTERVAL_S,
    AUDIT_INTERVAL_STEPS,
    AUDITOR_TIMEOUT_S,
    SAME_AUDITOR_INTERVAL_S,
    AuditResponder,
)

A, B = b"a" * 32, b"b" * 32
BODY = bytes(range(250)) * 300  # evidence that is large enough to be sent in three parts


def request_part(
    audits: AuditResponder, peer: bytes, now: float, offset: int = 0, step_s: float = 0.01, busy: bool = False
) -> object:
    """Send an audit request, and return the unwrapped reply."""
    effects = audits.on_request(peer, WorkRequest(number=7, offset=offset), step_s, busy, now)
    return unwrap_reply(effects)


def unwrap_reply(effects: list[Effect]) -> object:
    """Return the code of a refusal, the data of a payload, or else the effects themselves."""
    match effects:
        case [Send(_, Refusal(PayloadKind.WORK, _, code))]:
            return code
        case [*_, SendPayload(_, header, body)]:
            assert header.kind == PayloadKind.WORK and int.from_bytes(body[:4], "little") == len(BODY)
            return body[4:]
    return effects


def test_auditor_receives_evidence_in_parts() -> None:
    """The first part is sent as soon as the evidence is ready. The remaining parts are sent on request."""
    audits = AuditResponder(0)
    assert request_part(audits, A, now=0.0) == [PrepareAuditEvidence(A, number=7)]
    assert request_part(audits, A, now=1.0) == [], "the evidence is not ready yet"
    parts = [unwrap_reply(audits.on_ready(AuditEvidenceReady(A, number=7, body=BODY)))]
    assert request_part(audits, A, now=2.0, offset=PIECE_BYTES, busy=True) == "BUSY", "model averaging has priority"
    parts += [request_part(audits, A, now=2.0, offset=offset) for offset in range(PIECE_BYTES, len(BODY), PIECE_BYTES)]
    assert b"".join(parts) == BODY  # type: ignore[arg-type]
    assert request_part(audits, A, now=2.0, offset=PIECE_BYTES) == "GONE", (
        "the evidence is as large as the model, so it is freed after the last part"
    )


def test_audits_are_rate_limited() -> None:
    """The pause between audits grows with the step time, and is longer for the same auditor."""
    audits = AuditResponder(0)
    assert request_part(audits, A, now=0.0, step_s=1.0) == [PrepareAuditEvidence(A, number=7)]
    audits.on_ready(AuditEvidenceReady(A, number=7, body=b"", why="NO_STEPS"))
    assert request_part(audits, B, AUDIT_INTERVAL_S, step_s=1.0) == "BUSY"
    assert request_part(audits, B, AUDIT_INTERVAL_STEPS * 1.0) == [PrepareAuditEvidence(B, number=7)]
    audits.on_link_down(B)
    assert audits.on_ready(AuditEvidenceReady(B, number=7, body=BODY)) == [], "the auditor has disconnected"
    assert request_part(audits, B, AUDIT_INTERVAL_STEPS + AUDIT_INTERVAL_S) == "BUSY"
    assert request_part(audits, B, AUDIT_INTERVAL_STEPS + SAME_AUDITOR_INTERVAL_S) == [PrepareAuditEvidence(B, 7)]


def test_idle_auditor_is_replaced() -> None:
    audits = AuditResponder(0)
    assert request_part(audits, A, now=0.0) == [PrepareAuditEvidence(A, number=7)]
    audits.on_ready(AuditEvidenceReady(A, number=7, body=BODY))
    assert request_part(audits, A, AUDIT_INTERVAL_S, PIECE_BYTES)
    assert request_part(audits, B, AUDIT_INTERVAL_S + AUDITOR_TIMEOUT_S / 2) == "BUSY"
    assert request_part(audits, B, AUDIT_INTERVAL_S + AUDITOR_TIMEOUT_S) == [PrepareAuditEvidence(B, number=7)]
    assert request_part(audits, A, AUDIT_INTERVAL_S + AUDITOR_TIMEOUT_S, PIECE_BYTES) == "GONE"


def test_audit_without_evidence_is_refused_with_reason() -> None:
    audits = AuditResponder(0)
    request_part(audits, A, now=0.0)
    assert unwrap_reply(audits.on_ready(AuditEvidenceReady(A, number=7, body=None, why="OWN_DATA"))) == "OWN_DATA"
