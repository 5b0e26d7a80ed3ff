"""Serves *audits*, in which a peer (the auditor) requests evidence that this node really trains.

The evidence is sent in parts, one part per request, and this module treats it as opaque bytes. Producing it costs the
trainer the time of one step, and its size is three bytes per parameter. To keep audits from slowing the node down, only
one audit is served at a time, with a pause between audits.
"""

import math
from dataclasses import dataclass

from gossip.swarm.protocol.interface.events import (
    AuditEvidenceReady,
    Effect,
    Emit,
    PrepareAuditEvidence,
    Send,
    SendPayload,
)
from gossip.swarm.protocol.interface.messages import PIECE_BYTES, Header, PayloadKind, Refusal, WorkRequest

AUDIT_INTERVAL_S = 5.0  # minimum time between two audits
# Minimum number of steps between two audits, which limits their cost to 2 % of the training time.
AUDIT_INTERVAL_STEPS = 50
SAME_AUDITOR_INTERVAL_S = 20.0  # minimum time between two audits by the same peer
AUDITOR_TIMEOUT_S = 5.0  # an auditor that sends no request for this long may be replaced by another


@dataclass(slots=True)
class _Audit:
    peer: bytes
    number: int  # the request ID that the auditor chose
    asked_at: float  # time of the auditor's latest request
    body: bytes | None = None  # the evidence; None until the trainer has produced it


class AuditResponder:
    """Tracks the audit in progress, and rate-limits new audits."""

    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self._audit: _Audit | None = None
        self._next_audit_at = -math.inf
        self._last_audit_at: dict[bytes, float] = {}  # auditor -> start time of its latest audit

    def on_request(self, peer: bytes, request: WorkRequest, step_s: float, is_busy: bool, now: float) -> list[Effect]:
        """Begin an audit, or serve the next part of the current one.

        Args:
            peer: The auditor.
            request: The audit's ID (`number`) and the requested offset.
            step_s: The duration of a training step.
            is_busy: Whether model averaging currently needs all of our bandwidth.
            now: The current time in seconds.
        """
        audit = self._audit
        if audit is None or (audit.peer, audit.number) != (peer, request.number):
            return self._begin(peer, request, step_s, now)
        audit.asked_at = now
        if audit.body is None:
            return []  # `on_ready` will send the first part
        if is_busy:
            return [_refusal(peer, request.offset, "BUSY")]
        return self._send_part(audit, request.offset)

    def on_ready(self, event: AuditEvidenceReady) -> list[Effect]:
        audit = self._audit
        if audit is None or (audit.peer, audit.number) != (event.peer, event.number):
            return []  # the auditor has left
        if event.body is None:
            self._audit = None
            return [_refusal(event.peer, 0, event.why)]
        audit.body = event.body
        log_event = Emit("work_shown", {"peer": event.peer.hex()[:8], "bytes": len(event.body)})
        return [log_event, *self._send_part(audit, 0)]

    def on_link_down(self, peer: bytes) -> None:
        if self._audit is not None and self._audit.peer == peer:
            self._audit = None

    def _begin(self, peer: bytes, request: WorkRequest, step_s: float, now: float) -> list[Effect]:
        if request.offset:
            return [_refusal(peer, request.offset, "GONE")]  # the peer continues an audit whose evidence we dropped
        self._last_audit_at = {key: at for key, at in self._last_audit_at.items() if now < at + SAME_AUDITOR_INTERVAL_S}
        is_occupied = self._audit is not None and now < self._audit.asked_at + AUDITOR_TIMEOUT_S
        if is_occupied or now < self._next_audit_at or peer in self._last_audit_at:
            return [_refusal(peer, 0, "BUSY")]
        self._next_audit_at = now + max(AUDIT_INTERVAL_S, AUDIT_INTERVAL_STEPS * step_s)
        self._last_audit_at[peer] = now
        self._audit = _Audit(peer, request.number, now)
        return [PrepareAuditEvidence(peer, request.number)]

    def _send_part(self, audit: _Audit, offset: int) -> list[Effect]:
        """Send the part of the evidence at `offset`, prefixed with the total size."""
        assert audit.body is not None
        part = audit.body[offset : offset + PIECE_BYTES]
        header = Header(PayloadKind.WORK, self._incarnation, offset, 0)
        effects: list[Effect] = [SendPayload(audit.peer, header, len(audit.body).to_bytes(4, "little") + part)]
        if offset + PIECE_BYTES >= len(audit.body):
            self._audit = None  # after the last part, free the evidence, which is about as large as the model
        return effects


def _refusal(peer: bytes, offset: int, code: str) -> Send:
    return Send(peer, Refusal(PayloadKind.WORK, offset, code))
