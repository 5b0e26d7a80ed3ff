"""Downloads evidence of members' training work, without joining their swarm. training/audit.py verifies it.

A member behind NAT is reached by hole punching, after an introducer (a member connected to both sides) has told each
side the other's address.
"""

import secrets
import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from gossip.codec.work import WORK_BYTES_MAX, Work, decode_work
from gossip.errors import PeerError
from gossip.node.fetcher import Fetcher, Timeouts
from gossip.swarm.net.address_turns import meeting_points_timeout_s
from gossip.swarm.net.client import ANSWER_TIMEOUT_S, Endpoint, MemberRecord, SwarmClient
from gossip.swarm.net.security import Permit
from gossip.swarm.protocol.connections.targets import is_forbidden, is_ip_and_port
from gossip.swarm.protocol.interface.messages import (
    PIECE_BYTES,
    Introduction,
    IntroductionRequest,
    MembersRequest,
    Message,
    Neighbours,
    PayloadKind,
    Status,
    WorkRequest,
)
from gossip.swarm.protocol.interface.wire_events import DIAL_TIMEOUT_S, PUNCH_DURATION_S, LinkRefused, LinkUp, WireEvent

LINK_TIMEOUT_S = 5.0  # timeout for opening a link to a member
INTRODUCERS_MAX = 8  # at most this many members are asked to introduce us to a member that cannot be dialed
PUNCHES_MAX = 2  # hole punching attempts per member; more would fail at the same routers
# Timeouts for the first part of the evidence, and for each later part. An honest member only has to finish its current
# step and compute one gradient. A cheater would first have to compute the thousands of steps that it skipped, and
# misses the timeout unless a step takes less than a millisecond.
FIRST_PART_TIMEOUT_S = 10.0
PART_TIMEOUT_S = 10.0
FIRST_PART_STEPS = 3  # for a slow member, the first timeout is extended to the duration of this many steps
BUSY_TIMEOUT_S = 60.0  # longest wait until a busy member accepts another audit
SLOWEST_BYTES_PER_S = 20_000  # a slower download times out
RETRY_S = 0.5  # delay before a refused request is repeated
LENGTH_BYTES = 4  # size of the prefix of each part, which holds the total length

# The explanation for each code with which a member may refuse an audit. "It" is that member.
REFUSAL_REASONS = {
    "OWN_DATA": "it trains on data of its own, which nobody else has",
    "OWN_LOOP": "it runs its own training loop, whose steps an auditor cannot reproduce",
    "DATA_ARRIVES": "its data set arrives in chunks while it trains, so nobody else knows its order",
    "TOO_LARGE": "its model has too many parameters to be sent",
    "NO_STEPS": "it has made no steps since it was started",
    "BUSY": "it is busy, or was audited a moment ago; try again later",
    "GONE": "another audit of it is running; try again later",
}


@dataclass(frozen=True, slots=True)
class AuditResponse:
    """The evidence that a member has sent for an audit, or the reason why it sent none.

    Attributes:
        challenge: The random challenge of this audit.
        work: The decoded evidence; None on failure.
        failure_reason: The reason for the failure, or "".
        claimed_status: The status that the member reported just before the audit.
        seconds: The time from the first request until the first part arrived.
        bytes: The size of the evidence.
    """

    challenge: int
    work: Work | None = None
    failure_reason: str = ""
    claimed_status: Status = field(default_factory=Status)
    seconds: float = 0.0
    bytes: int = 0


class Auditor(SwarmClient):
    """A swarm client that downloads audit evidence from members. Use it as a context manager."""

    def __init__(self, permit: Permit, endpoints: Iterable[Endpoint]) -> None:
        self._link_errors: dict[bytes, str] = {}  # by member: the error message's suffix, which starts with ": "
        self._introducer_addresses: dict[bytes, str] = {}  # the observed IP:PORT of each member that can introduce us
        self._introducer_answers: dict[bytes, Introduction | Neighbours] = {}  # each introducer's latest answer
        super().__init__(permit, endpoints)
        self._fetcher = Fetcher(self._transport, self.description.hash, PayloadKind.WORK, self._on_event)

    def fetch_work(self, member: MemberRecord, dim: int) -> AuditResponse:
        """Request and download a member's evidence of its training work.

        Args:
            member: The member to audit.
            dim: The number of parameters in the model.

        Returns:
            The evidence, or the reason why there is none.
        """
        was_linked = member.update.key in self._linked_peers
        response = self._fetch_work_once(member, dim)
        # Retry once if an existing link was lost. Links are not read while the caller verifies earlier evidence, so the
        # member's send queue may have stayed full, and a member closes such a link.
        was_link_lost = was_linked and member.update.key not in self._linked_peers
        return self._fetch_work_once(member, dim) if response.work is None and was_link_lost else response

    def _fetch_work_once(self, member: MemberRecord, dim: int) -> AuditResponse:
        challenge = secrets.randbits(32)
        if reason := self._open_link(member):
            return AuditResponse(challenge, failure_reason=reason)
        status = self._request_status(member.update.key)
        # The duration of one of the member's steps: its mean batch size divided by its throughput.
        step_s = status.samples / max(1, status.step) / status.samples_per_s if status.samples_per_s else 0.0
        start_time = time.perf_counter()
        first_part = self._fetch_first_part(
            member.update.key, challenge, min(max(FIRST_PART_TIMEOUT_S, FIRST_PART_STEPS * step_s), BUSY_TIMEOUT_S)
        )
        if isinstance(first_part, str):
            return AuditResponse(challenge, failure_reason=REFUSAL_REASONS.get(first_part, first_part))
        seconds = time.perf_counter() - start_time
        body = self._fetch_remaining_parts(member.update.key, challenge, first_part)
        if isinstance(body, str):
            return AuditResponse(challenge, failure_reason=body)
        try:
            return AuditResponse(challenge, decode_work(body, dim, challenge), "", status, seconds, len(body))
        except PeerError as error:
            return AuditResponse(challenge, failure_reason=f"its audit data cannot be decoded: {error}")

    def _open_link(self, member: MemberRecord) -> str:
        """Open a link to a member. Return "" on success, else the reason for the failure."""
        key = member.update.key
        self._link_errors.pop(key, None)
        self._dial(member)
        if key not in self._linked_peers:
            self._connect_by_introduction(key)
        return "" if key in self._linked_peers else f"it cannot be reached from here{self._link_errors.get(key, '')}"

    def _dial(self, member: MemberRecord) -> None:
        key = member.update.key
        addresses = member.update.address
        self._dialer.dial(key, addresses)
        self._wait(lambda: key not in self._dialer, LINK_TIMEOUT_S + meeting_points_timeout_s(addresses))

    def _connect_by_introduction(self, key: bytes) -> None:
        """Use hole punching to reach a member that cannot be dialed.

        Other members are asked to introduce us, linked ones first.
        """
        candidates = [member for member in self.alive_members() if member.update.key in self._linked_peers]
        candidates += [
            member
            for member in self.alive_members()
            if member.update.key not in self._linked_peers and member.update.address
        ]
        punches = 0
        for introducer in [member for member in candidates if member.update.key != key][:INTRODUCERS_MAX]:
            self._dial(introducer)
            if (introduction := self._request_introduction(introducer.update.key, key)) is not None:
                self._punch(introduction)
                punches += 1
            if key in self._linked_peers or punches == PUNCHES_MAX:
                return
        self._link_errors.setdefault(key, ": it has no address, and no member could introduce us to it")

    def _request_introduction(self, introducer: bytes, key: bytes) -> Introduction | None:
        """Ask `introducer` for an introduction to the member `key`.

        Return None if it declines, or if its answer names another member or a forbidden address.
        """
        if introducer not in self._introducer_addresses or introducer not in self._linked_peers:
            return None
        self._introducer_answers.pop(introducer, None)
        self._send((introducer,), IntroductionRequest(key))
        self._wait(
            lambda: introducer in self._introducer_answers or introducer not in self._linked_peers, ANSWER_TIMEOUT_S
        )
        answer = self._introducer_answers.get(introducer)
        if not isinstance(answer, Introduction) or answer.peer != key or not is_ip_and_port(answer.address):
            return None
        return None if is_forbidden(answer.address, self._introducer_addresses[introducer]) else answer

    def _punch(self, introduction: Introduction) -> None:
        key = introduction.peer
        self._link_errors.pop(key, None)
        self._transport.punch(key, introduction.address, introduction.dials)
        self._wait(lambda: key in self._linked_peers or key in self._link_errors, PUNCH_DURATION_S + DIAL_TIMEOUT_S)
        self._link_errors[key] = ": the routers block a direct link; try from a machine with a public address"

    def _request_status(self, key: bytes) -> Status:
        """Ask a linked member for its own status, since second-hand reports could be forged.

        Return an empty status on a timeout.
        """

        asked_at = time.perf_counter()

        def has_sent_status() -> bool:
            member = self.members.get(key)
            return member is not None and member.is_first_hand and member.received_at >= asked_at

        self._send((key,), MembersRequest())
        self._wait(lambda: has_sent_status() or key not in self._linked_peers, ANSWER_TIMEOUT_S)
        return self.members[key].update.status if has_sent_status() else Status()

    def _fetch_first_part(self, key: bytes, challenge: int, timeout_s: float) -> bytes | str:
        """Request the first part of the evidence. Return its bytes, or a refusal code or error message as a string."""
        deadline = time.perf_counter() + BUSY_TIMEOUT_S
        while True:
            (reply,) = self._fetcher.ask(key, {0: WorkRequest(challenge, 0)}, timeout_s)
            if reply is None and key not in self._linked_peers:
                return "the link to it was lost; try again"
            if reply is None:
                return f"it does not answer within {timeout_s:g} s; try again"
            if reply.refusal != "BUSY" or time.perf_counter() > deadline:
                return reply.refusal or reply.body
            self._fetcher.wait(key, RETRY_S)

    def _fetch_remaining_parts(self, key: bytes, challenge: int, first_part: bytes) -> bytes | str:
        """Download the remaining parts. Return the complete evidence, or an error message as a string."""
        size = int.from_bytes(first_part[:LENGTH_BYTES], "little")
        first_bytes = first_part[LENGTH_BYTES:]
        if not 0 < len(first_bytes) <= min(size, PIECE_BYTES) or size > WORK_BYTES_MAX:
            return "its audit data has an invalid size"
        body = self._fetcher.download(
            key,
            size,
            lambda offset: (offset, WorkRequest(challenge, offset)),
            Timeouts(window_s=PART_TIMEOUT_S, retry_s=RETRY_S, total_s=BUSY_TIMEOUT_S + size / SLOWEST_BYTES_PER_S),
            beginning=first_bytes,
            prefix_bytes=LENGTH_BYTES,
        )
        return body if len(body) == size else f"it stopped after {len(body):,} of {size:,} bytes"

    def _on_event(self, event: WireEvent) -> None:
        if isinstance(event, LinkRefused):
            self._link_errors[event.peer] = f": {event.code}, {event.reason}"
        if isinstance(event, LinkUp) and event.observed_address:
            self._introducer_addresses[event.peer] = event.observed_address
        super()._on_event(event)

    def _on_message(self, peer: bytes, message: Message) -> None:
        if isinstance(message, Introduction | Neighbours):
            self._introducer_answers[peer] = message
        super()._on_message(peer, message)
