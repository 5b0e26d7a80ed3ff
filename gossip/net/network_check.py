"""Network checks of gossip doctor: can this machine listen, reach a swarm's members, be reached, and how fast?

Connects as client.py does, without becoming a member. Each result is a Finding; a failed check raises nothing.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import socket
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from gossip import spec
from gossip.errors import GossipError, NetworkError, PeerError
from gossip.net import wire
from gossip.net.address_notes import ticket_note, vpn_note
from gossip.net.address_turns import MEETING_POINT_S
from gossip.net.calls import NO_NETWORK, POINT_FAILED
from gossip.net.findings import BAD, OK, UNKNOWN, WARN, Finding
from gossip.net.join import MAY_PASS, NETWORK_ADVICE, POINT_ADVICE, REGISTER_S
from gossip.net.ledger import Ledger, message_bytes
from gossip.net.security import CLOCK_SKEW_S, OTHER_KEY_CODES, KeyPair
from gossip.net.tickets import Ticket
from gossip.net.transport import ZmqTransport
from gossip.platforms import shell
from gossip.protocol.interface.messages import Ack, DialBack, DialBackRequest, FragmentRequest, Message, Ping, Refusal
from gossip.protocol.interface.routes import Route, described, meeting_point_of, meeting_points_in
from gossip.protocol.interface.wire_events import FramesReceived, LinkRefused, LinkUp, WireEvent
from gossip.spec import Experiment
from gossip.spec.addresses import NONE, WAYS_IN, are_for_one_network, is_loopback, unless_ipv6, with_meeting_points
from gossip.spec.sections import NodeSpec

TCP_TIMEOUT_S = 3.0
LINK_TIMEOUT_S = 4.0
ANSWER_S = 2.0
DIAL_BACK_S = 7.0
PINGS = 7
FRAGMENTS = 6  # up to 800 kB in all
FRAGMENT_S, DOWNLOAD_S = 10.0, 5.0  # timeout of one fragment; time after which no further one is requested
SLOW_ROUND_TRIP_S, SLOW_BYTES_PER_S = 0.5, 20_000.0  # beyond these thresholds the finding is a warning
AUTO = 'leave every_steps and blocks to the nodes ("auto"): they adapt'


@dataclass(slots=True)
class Checkup:
    """The findings, and the swarm's experiment if a member has sent it."""

    findings: list[Finding]
    experiment: Experiment | None = None


def check_network(machine: NodeSpec, ticket: Ticket | None, meet: Sequence[str] = ()) -> Checkup:
    """Run all network checks. This takes about ten seconds, or up to half a minute over a slow connection.

    Args:
        machine: The settings that a node on this machine would use.
        ticket: The swarm to test against; None skips the checks that need a member.
        meet: The meeting points at which the node would register.

    Returns:
        The findings, and the swarm's experiment if a member has sent it.
    """
    checkup = Checkup([])
    say = checkup.findings.append
    with contextlib.closing(ZmqTransport(KeyPair.new(), Ledger(), advertise=machine.announced)) as transport:
        say(_listen(transport, machine.endpoint))
        points = [point for point in meet if point != NONE]
        checkup.findings += map(_meeting_point, points)
        if not machine.announced and (note := vpn_note(transport.endpoint)):
            say(Finding("vpn", OK, note))
        if ticket is None:
            if transport.endpoint and (note := ticket_note([with_meeting_points(transport.address, points)])):
                say(Finding("address", OK, note))
            say(Finding("members", UNKNOWN, "no ticket: nobody to dial", "gossip doctor --join TICKET"))
        else:
            say(_expiry(ticket))
            points += [] if NONE in meet else meeting_points_in(",".join(address for address, _ in ticket.seeds))
            _check_members(transport, ticket, points, checkup)
    return checkup


def _listen(transport: ZmqTransport, endpoint: str) -> Finding:
    if endpoint == NONE:
        return Finding("listen", OK, "off, as configured: this node only dials out")
    try:
        transport.listen(endpoint)
    except NetworkError as error:
        port = endpoint.rpartition(":")[2]
        fix = f"ss -ltnp 'sport = :{port}'" if "in use" in str(error) else "gossip doctor --listen 0"
        return Finding("listen", BAD, str(error), fix)
    return Finding("listen", OK, f"{endpoint}, others are told {transport.address}")


def _meeting_point(point: str) -> Finding:
    """Check that a node can register at `point`.

    It uses a new transport, since a transport reports success as soon as any of its meeting points works.
    """
    with contextlib.closing(ZmqTransport(KeyPair.new(), Ledger())) as transport:
        transport.listen("tcp://127.0.0.1:0")
        transport.wait_at([point])
        problem = transport.meeting_problem(REGISTER_S)
    if problem:
        fix = f"on that machine: gossip meet --port {point.rpartition(':')[2]}, and open that port in its firewall"
        return Finding(f"meet {point}", BAD, problem, f"{NETWORK_ADVICE}; {fix}")
    return Finding(f"meet {point}", OK, "a node can wait there")


def _expiry(ticket: Ticket) -> Finding:
    """Check that the ticket is still valid. Its expiry is the only wall-clock time that we get from a swarm."""
    left_s = ticket.expiry - time.time()
    if left_s < -CLOCK_SKEW_S:
        fix = f"ask for a new one (gossip ticket RUN, there); or: {shell.SET_CLOCK}"
        return Finding("ticket", BAD, f"expired {-left_s / 3600:.1f} h ago, by this machine's clock", fix)
    return Finding("ticket", OK, f"lets others in for another {left_s / 3600:.1f} h, by this machine's clock")


def _check_members(transport: ZmqTransport, ticket: Ticket, points: Sequence[str], checkup: Checkup) -> None:
    """Connect to the ticket's members and measure one link.

    `points` are the meeting points that this node would use.
    """
    say = checkup.findings.append
    transport.use_permit(ticket.permit)
    greeted = [key for addresses, key in ticket.seeds if _is_let_in(transport, key, addresses, checkup)]
    if not greeted:
        say(_nobody(ticket))
        return
    transport.poll(0.0)
    member = next(filter(transport.is_up, greeted), greeted[-1])
    talk = _MemberCheck(transport, member)
    welcome = transport.welcome_from(member)
    if welcome is not None:
        try:
            checkup.experiment = spec.from_canonical(welcome.spec)
        except GossipError as error:
            say(Finding("experiment", BAD, str(error), "pip install --upgrade gossip-sgd"))
    say(talk.round_trip())
    say(talk.download())
    why = "before it joins, a node may only send messages that are too small for that"
    say(Finding("upload", UNKNOWN, f"not measured: {why}"))
    if transport.endpoint:
        say(_excused(talk.dial_back(transport.address), points))


def _excused(dial_back: Finding, points: Sequence[str]) -> Finding:
    """Turn a failed dial-back into OK if the node can be reached through one of the meeting points."""
    if dial_back.verdict == WARN:
        for point in dict.fromkeys(points):
            if _meeting_point(point).verdict == OK:
                return Finding(dial_back.name, OK, f"not directly, but through the meeting point {point}")
    return dial_back


def _is_let_in(transport: ZmqTransport, key: bytes, addresses: str, checkup: Checkup) -> bool:
    """Try a member's addresses in turn, record the findings, and return whether it admitted us.

    Failures of its direct addresses are expected, and left out, if it is reached through a meeting point.
    """
    failed: list[Finding] = []
    for address in addresses.split(","):
        findings = list(_attempt(transport, key, address))
        if transport.is_up(key):
            checkup.findings += findings if meeting_point_of(address) else failed + findings
            return True
        failed += findings
    checkup.findings += failed
    return False


def _attempt(transport: ZmqTransport, key: bytes, address: str) -> Iterator[Finding]:
    point = meeting_point_of(address)
    if not point:
        connected = _tcp(address)
        yield connected
        if connected.verdict != OK:
            return
    transport.dial(key, address)
    events = _events(transport, MEETING_POINT_S if point else LINK_TIMEOUT_S)
    verdict = next((event for event in events if isinstance(event, LinkUp | LinkRefused) and event.peer == key), None)
    name = f"hello {described(address)}"
    if isinstance(verdict, LinkUp):
        route = ""
        if verdict.route == Route.RELAYED:
            route = "; the link is relayed"
        elif point:
            route = "; the link is direct"
        yield Finding(name, OK, f"handshake done, welcome{route}")
        return
    code, reason = (verdict.code, verdict.reason) if verdict else ("NO_WELCOME", "no answer")
    is_unreached = point and code in MAY_PASS - {NO_NETWORK}
    fix = f"gossip doctor --meet {point}; on the member's machine: gossip status" if is_unreached else _fix_for(code)
    yield Finding(name, WARN, f"{code}: {reason}", fix)


def _nobody(ticket: Ticket) -> Finding:
    found = f"none of the {len(ticket.seeds)} members that this ticket names lets us in"
    addresses = ",".join(address for address, _ in ticket.seeds)
    if are_for_one_network(address for address, _ in ticket.seeds):
        found += f"; its addresses cannot be reached from another network{unless_ipv6([addresses])}"
        return Finding("members", BAD, found, f"start its node with {WAYS_IN}")
    fix = "a new ticket, from a member that runs: gossip ticket RUN"
    if meeting_points_in(addresses):
        fix = f"if a line above says {POINT_FAILED}, {POINT_ADVICE}; else {fix}"
    elif not all(map(is_loopback, addresses.split(","))):
        fix += f"; if it is behind a router, start it with {WAYS_IN}"
    return Finding("members", BAD, found, fix)


def _tcp(address: str) -> Finding:
    """Open a plain TCP connection, to tell a closed port or a firewall from a failure of the protocols above."""
    host, _, port = address.rpartition(":")
    began = time.perf_counter()
    try:
        with socket.create_connection((host.strip("[]"), int(port)), TCP_TIMEOUT_S):
            return Finding(f"dial {address}", OK, f"connected in {1e3 * (time.perf_counter() - began):.0f} ms")
    except OSError as error:
        why = "no answer" if isinstance(error, TimeoutError) else error.strerror or str(error)
        fix = f"on that machine: gossip status; then, here: nc -vz {host} {port}"
        cause = "it is in another network" if are_for_one_network([address]) else "its router or firewall"
        return Finding(f"dial {address}", WARN, f"{why}; {cause}, or it is not running", fix)


def _events(transport: ZmqTransport, seconds: float) -> Iterator[WireEvent]:
    deadline = time.perf_counter() + seconds
    while (left_s := deadline - time.perf_counter()) > 0:
        yield from transport.poll(left_s)


def _fix_for(code: str) -> str:
    if code in MAY_PASS:
        return NETWORK_ADVICE if code == NO_NETWORK else "on the member's machine: gossip status; gossip ticket RUN"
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
            began = time.perf_counter()
            if self._ask(Ping(number), functools.partial(operator.eq, Ack(number)), ANSWER_S) is None:
                break
            times.append(time.perf_counter() - began)
        if not times:
            return Finding(
                "round trip", BAD, f"no answer within {ANSWER_S:g} s", "on the member's machine: gossip status"
            )
        median = statistics.median(times)
        found = f"{1e3 * median:.1f} ms ({1e3 * min(times):.1f} to {1e3 * max(times):.1f}, {len(times)} pings)"
        fix = "" if median < SLOW_ROUND_TRIP_S else AUTO
        return Finding("round trip", WARN if fix else OK, found, fix)

    def download(self) -> Finding:
        """Measure the download speed: request fragments of the member's model one by one, as a joining node does."""
        received, seconds, is_slow = 0, 0.0, False
        for index in range(FRAGMENTS):
            began = time.perf_counter()
            answer = self._ask(FragmentRequest(index), lambda m: isinstance(m, int | Refusal), FRAGMENT_S)
            if not isinstance(answer, int):
                is_slow = answer is None
                break
            received, seconds = received + answer, seconds + time.perf_counter() - began
            if seconds > DOWNLOAD_S:
                break
        if not received and is_slow:
            found = f"no part of the member's model arrived within {FRAGMENT_S:g} s"
            return Finding("download", WARN, found, AUTO)
        if not received:
            return Finding("download", UNKNOWN, "not measured: the member is busy serving others", "")
        rate = received / seconds
        found = f"{8e-6 * rate:,.1f} Mbit/s ({received / 1e3:,.0f} kB of its state in {seconds:.2f} s)"
        fix = "" if rate > SLOW_BYTES_PER_S else AUTO
        return Finding("download", WARN if fix else OK, found, fix)

    def dial_back(self, addresses: str) -> Finding:
        """Ask the member to dial us at the addresses that we would advertise, until it reaches one."""
        findings = []
        for address in addresses.split(","):
            findings.append(self._dial_back(address))
            if findings[-1].verdict == OK:
                return findings[-1]
        return findings[0]

    def _dial_back(self, address: str) -> Finding:
        if not address:
            return Finding("dial back", UNKNOWN, "not measured: this machine has no address to tell others", "")
        request = DialBackRequest(address)
        answer = self._ask(request, lambda m: isinstance(m, DialBack) and m.address == address, DIAL_BACK_S)
        if not isinstance(answer, DialBack):
            return Finding("dial back", UNKNOWN, "not measured: the member did not answer", "")
        if not answer.code:
            return Finding("dial back", OK, f"the member reached us at {address}")
        if answer.code in ("BUSY", "NOT_YOURS", "CANNOT_DIAL"):
            return Finding("dial back", UNKNOWN, f"not measured: the member says {answer.code}", "")
        port = address.rpartition(":")[2]
        fix = f"{shell.allow_port(port)}; behind a router, start the node with {WAYS_IN}"
        return Finding("dial back", WARN, f"{answer.code}: nobody can dial {address}; links we dial still work", fix)

    def _ask(self, request: Message, is_answer: Callable[[Any], bool], timeout_s: float) -> Message | int | None:
        """Send `request`, and return the first reply that `is_answer` accepts, or None on a timeout.

        A payload is represented by its size in bytes.
        """
        self._transport.send(self._member, (wire.encode_message(request),), wire.kind_of_message(request))
        for event in _events(self._transport, timeout_s):
            if isinstance(event, FramesReceived) and event.peer == self._member:
                with contextlib.suppress(PeerError):
                    frames = event.frames
                    item = message_bytes(frames) if len(frames) == 2 else wire.decode_message(frames[0])
                    if is_answer(item):
                        return item
        return None
