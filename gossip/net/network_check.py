"""Network checks of gossip doctor: can this machine listen, reach a swarm's members, be reached, and how fast?

Connects as client.py does, without becoming a member. Each result is a Finding; a failed check raises nothing.
"""

from __future__ import annotations

import socket
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from gossip import spec
from gossip.errors import GossipError, NetworkError, PeerError
from gossip.net import wire
from gossip.net.findings import BAD, OK, UNKNOWN, WARN, Finding
from gossip.net.ledger import Ledger, message_bytes
from gossip.net.security import CLOCK_SKEW_S, OTHER_KEY_CODES, KeyPair
from gossip.net.tickets import Ticket
from gossip.net.transport import ZmqTransport
from gossip.protocol.interface.messages import Ack, DialBack, DialBackRequest, FragmentRequest, Message, Ping, Refusal
from gossip.protocol.interface.wire_events import FramesReceived, LinkRefused, LinkUp
from gossip.spec import Experiment
from gossip.spec.addresses import NONE
from gossip.spec.sections import NodeSpec

TCP_TIMEOUT_S = 3.0
LINK_TIMEOUT_S = 4.0
ANSWER_S = 2.0
DIAL_BACK_S = 7.0
PINGS = 7
FRAGMENTS = 6  # up to 800 kB in all
FRAGMENT_S, DOWNLOAD_S = 10.0, 5.0  # timeout of one fragment; time after which no further one is requested
SLOW_ROUND_TRIP_S, SLOW_BYTES_PER_S = 0.5, 20_000.0  # from here on the finding is a warning
AUTO = 'leave every_steps and blocks to the nodes ("auto"): they adapt'


@dataclass(slots=True)
class Checkup:
    """The findings, and the swarm's experiment if a member has sent it."""

    findings: list[Finding]
    experiment: Experiment | None = None


def check_network(machine: NodeSpec, ticket: Ticket | None) -> Checkup:
    """Run all checks, for a node with these settings: some ten seconds, up to half a minute over a slow connection."""
    transport = ZmqTransport(KeyPair.new(), Ledger(), advertise=machine.announced)
    checkup = Checkup([])
    say = checkup.findings.append
    try:
        can_listen = _listen(transport, machine.endpoint, say)
        if ticket is None:
            say(Finding("members", UNKNOWN, "no ticket: nobody to dial", "gossip doctor --join TICKET"))
        else:
            say(_expiry(ticket))
            _check_members(transport, ticket, can_listen, checkup)
    finally:
        transport.close()
    return checkup


def _listen(transport: ZmqTransport, endpoint: str, say: Callable[[Finding], None]) -> bool:
    if endpoint == NONE:
        say(Finding("listen", OK, "off, as configured: this node only dials out"))
        return False
    try:
        transport.listen(endpoint)
    except NetworkError as error:
        port = endpoint.rpartition(":")[2]
        fix = f"ss -ltnp 'sport = :{port}'" if "in use" in str(error) else "gossip doctor --listen tcp://0.0.0.0:0"
        say(Finding("listen", BAD, str(error), fix))
        return False
    say(Finding("listen", OK, f"{endpoint}, others are told {transport.address}"))
    return True


def _expiry(ticket: Ticket) -> Finding:
    """Is the ticket still valid? Its expiry is the only wall-clock time that a swarm tells us."""
    left_s = ticket.expiry - time.time()
    if left_s < -CLOCK_SKEW_S:
        fix = "ask for a new one (gossip ticket RUN, there); or: sudo timedatectl set-ntp true"
        return Finding("ticket", BAD, f"expired {-left_s / 3600:.1f} h ago, by this machine's clock", fix)
    return Finding("ticket", OK, f"lets others in for another {left_s / 3600:.1f} h, by this machine's clock")


def _check_members(transport: ZmqTransport, ticket: Ticket, can_listen: bool, checkup: Checkup) -> None:
    say = checkup.findings.append
    open_addresses = {key: endpoint for addresses, key in ticket.seeds if (endpoint := _open_address(addresses, say))}
    transport.use_permit(ticket.permit)
    for key, address in open_addresses.items():
        transport.dial(key, address)
    verdicts = _verdicts(transport, set(open_addresses))
    for key, address in open_addresses.items():
        verdict = verdicts.get(key)
        if isinstance(verdict, LinkUp):
            say(Finding(f"hello {address}", OK, "handshake done, welcome"))
        else:
            code, reason = (verdict.code, verdict.reason) if verdict else ("NO_WELCOME", "no answer")
            say(Finding(f"hello {address}", WARN, f"{code}: {reason}", _fix_for(code)))
    member = next((key for key, verdict in verdicts.items() if isinstance(verdict, LinkUp)), None)
    if member is None:
        count = len(ticket.seeds)
        fix = "a new ticket, from a member that runs: gossip ticket RUN"
        say(Finding("members", BAD, f"none of the {count} this ticket names lets us in", fix))
        return
    talk = _MemberCheck(transport, member)
    welcome = transport.welcome_from(member)
    if welcome is not None:
        try:
            checkup.experiment = spec.from_canonical(welcome.spec)
        except GossipError as error:
            say(Finding("experiment", BAD, str(error), "pip install --upgrade gossip-sgd"))
    say(talk.round_trip())
    say(talk.download())
    say(
        Finding(
            "upload",
            UNKNOWN,
            "not measured: before it joins, a node may only send messages that are too small for that",
            "",
        )
    )
    if can_listen:
        say(talk.dial_back(transport.address))


def _open_address(addresses: str, say: Callable[[Finding], None]) -> str:
    """The first of a member's addresses that takes a connection; "" if none does."""
    return next((address for address in addresses.split(",") if _tcp(address, say)), "")


def _tcp(address: str, say: Callable[[Finding], None]) -> bool:
    """Open a plain TCP connection, to tell a closed port or a firewall from a failure of the protocols above."""
    host, _, port = address.rpartition(":")
    began = time.monotonic()
    try:
        with socket.create_connection((host.strip("[]"), int(port)), TCP_TIMEOUT_S):
            say(Finding(f"dial {address}", OK, f"connected in {1e3 * (time.monotonic() - began):.0f} ms"))
            return True
    except OSError as error:
        why = "no answer" if isinstance(error, TimeoutError) else error.strerror or str(error)
        fix = f"on that machine: gossip status; then, here: nc -vz {host} {port}"
        say(Finding(f"dial {address}", WARN, f"{why}; its firewall, or it is not running", fix))
        return False


def _verdicts(transport: ZmqTransport, awaited: set[bytes]) -> dict[bytes, LinkUp | LinkRefused]:
    verdicts: dict[bytes, LinkUp | LinkRefused] = {}
    deadline = time.monotonic() + LINK_TIMEOUT_S
    while awaited - verdicts.keys() and (left_s := deadline - time.monotonic()) > 0:
        for event in transport.poll(left_s):
            if isinstance(event, LinkUp | LinkRefused):
                verdicts.setdefault(event.peer, event)
    return verdicts


def _fix_for(code: str) -> str:
    if code in OTHER_KEY_CODES:
        return "a new ticket, made by a member: gossip ticket RUN"
    return "the same version of gossip on both: gossip --version"


class _MemberCheck:
    """Measurements with one member."""

    def __init__(self, transport: ZmqTransport, member: bytes) -> None:
        self._transport = transport
        self._member = member

    def round_trip(self) -> Finding:
        times = []
        for number in range(PINGS):
            began = time.monotonic()
            self._say(Ping(number))
            if self._answer(Ack(number).__eq__, ANSWER_S) is None:
                break
            times.append(time.monotonic() - began)
        if not times:
            return Finding("round trip", BAD, f"no answer within {ANSWER_S:g} s", "gossip status, at the member's")
        median = statistics.median(times)
        found = f"{1e3 * median:.1f} ms ({1e3 * min(times):.1f} to {1e3 * max(times):.1f}, {len(times)} pings)"
        fix = "" if median < SLOW_ROUND_TRIP_S else AUTO
        return Finding("round trip", WARN if fix else OK, found, fix)

    def download(self) -> Finding:
        """Measure the download speed: request fragments of the member's model one by one, as a joining node does."""
        received, seconds, is_slow = 0, 0.0, False
        for index in range(FRAGMENTS):
            began = time.monotonic()
            self._say(FragmentRequest(index))
            answer = self._answer(lambda m: isinstance(m, int | Refusal), FRAGMENT_S)
            if not isinstance(answer, int):
                is_slow = answer is None
                break
            received, seconds = received + answer, seconds + time.monotonic() - began
            if seconds > DOWNLOAD_S:
                break
        if not received and is_slow:
            found = f"no part of the member's model arrived within {FRAGMENT_S:g} s"
            return Finding("download", WARN, found, AUTO)
        if not received:
            return Finding("download", UNKNOWN, "not measured: the member serves others just now", "")
        rate = received / seconds
        found = f"{8e-6 * rate:,.1f} Mbit/s ({received / 1e3:,.0f} kB of its state in {seconds:.2f} s)"
        fix = "" if rate > SLOW_BYTES_PER_S else AUTO
        return Finding("download", WARN if fix else OK, found, fix)

    def dial_back(self, address: str) -> Finding:
        """Ask the member to dial us at the address that we would advertise."""
        if not address:
            return Finding("dial back", UNKNOWN, "not measured: this machine has no address to tell others", "")
        self._say(DialBackRequest(address))
        answer = self._answer(lambda m: isinstance(m, DialBack) and m.address == address, DIAL_BACK_S)
        if not isinstance(answer, DialBack):
            return Finding("dial back", UNKNOWN, "not measured: the member did not answer", "")
        if not answer.code:
            return Finding("dial back", OK, f"the member reached us at {address}")
        if answer.code in ("BUSY", "NOT_YOURS", "CANNOT_DIAL"):
            return Finding("dial back", UNKNOWN, f"not measured: the member says {answer.code}", "")
        port = address.rpartition(":")[2]
        fix = f"sudo ufw allow {port}/tcp, forward the port at the router, or --advertise HOST:PORT"
        return Finding("dial back", WARN, f"{answer.code}: nobody can dial {address}; links we dial still work", fix)

    def _say(self, message: Message) -> None:
        self._transport.send(self._member, (wire.encode_message(message),), wire.kind_of_message(message))

    def _answer(self, is_answer: Callable[[Any], bool], timeout_s: float) -> Any:
        """The first message, or size of a payload in bytes, that `is_answer` accepts; None where none comes in time."""
        deadline = time.monotonic() + timeout_s
        while (left_s := deadline - time.monotonic()) > 0:
            for item in self._received(left_s):
                if is_answer(item):
                    return item
        return None

    def _received(self, timeout_s: float) -> Iterator[Message | int]:
        for event in self._transport.poll(timeout_s):
            if isinstance(event, FramesReceived) and event.peer == self._member:
                if len(event.frames) == 2:
                    yield message_bytes(event.frames)
                    continue
                try:
                    yield wire.decode_message(event.frames[0])
                except PeerError:
                    continue
