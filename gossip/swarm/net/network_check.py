"""Network checks of gossip doctor: can this machine listen, reach a swarm's members, be reached, and how fast?

Connects as client.py does, without becoming a member. Each result is a Finding; a failed check raises nothing.

In a dial-back, a member tries to connect to this machine, to test whether it is reachable.
"""

import contextlib
import functools
import operator
import socket
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from gossip.errors import GossipError, NetworkError, PeerError
from gossip.platforms import shell
from gossip.swarm.description import RunDescription
from gossip.swarm.net import wire
from gossip.swarm.net.address_notes import ticket_note, vpn_note
from gossip.swarm.net.address_turns import MEETING_POINT_TIMEOUT_S
from gossip.swarm.net.addresses import (
    NONE,
    REACHABILITY_ADVICE,
    are_lan_only,
    ipv6_caveat,
    is_loopback,
    with_meeting_points,
)
from gossip.swarm.net.calls import NO_NETWORK, POINT_FAILED
from gossip.swarm.net.findings import BAD, OK, UNKNOWN, WARN, Finding
from gossip.swarm.net.join import MEETING_POINT_ADVICE, NETWORK_ADVICE, REGISTER_TIMEOUT_S, TRANSIENT_CODES
from gossip.swarm.net.ledger import Ledger, message_bytes
from gossip.swarm.net.security import CLOCK_SKEW_S, OTHER_KEY_CODES, KeyPair
from gossip.swarm.net.tickets import Ticket
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.interface.messages import (
    Ack,
    DialBack,
    DialBackRequest,
    FragmentRequest,
    Message,
    Ping,
    Refusal,
)
from gossip.swarm.protocol.interface.routes import Route, describe_addresses, meeting_points_in, parse_meeting_point
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkRefused, LinkUp, WireEvent
from gossip.util.units import format_bytes

TCP_TIMEOUT_S = 3.0
LINK_TIMEOUT_S = 4.0
PING_TIMEOUT_S = 2.0
DIAL_BACK_TIMEOUT_S = 7.0
PING_COUNT = 7
FRAGMENT_COUNT = 6  # number of model fragments that the speed test downloads; up to 800 kB in total
FRAGMENT_TIMEOUT_S = 10.0  # timeout for one fragment of the model
DOWNLOAD_S = 5.0  # no more fragments are requested after this long
# Beyond these thresholds the finding is a warning.
SLOW_ROUND_TRIP_S = 0.5
SLOW_BYTES_PER_S = 20_000.0
SLOW_LINK_ADVICE = 'keep the settings every_steps and blocks at "auto", so that the nodes adapt them to the link'


@dataclass(slots=True)
class NetworkReport:
    """The findings, and the run's description if a member has sent it."""

    findings: list[Finding]
    description: RunDescription | None = None


def check_network(endpoint: str, announced: str, ticket: Ticket | None, meet: Sequence[str] = ()) -> NetworkReport:
    """Run all network checks. This takes about ten seconds, or up to half a minute over a slow connection.

    Args:
        endpoint: Where a node on this machine would listen.
        announced: The address that it would advertise, or "" for the one that it listens at.
        ticket: The swarm to test against; None skips the checks that need a member.
        meet: The meeting points at which the node would register.

    Returns:
        The findings, and the run's description if a member has sent it.
    """
    report = NetworkReport([])
    add_finding = report.findings.append
    with contextlib.closing(ZmqTransport(KeyPair.new(), Ledger(), advertise=announced)) as transport:
        add_finding(_check_listen(transport, endpoint))
        points = [point for point in meet if point != NONE]
        report.findings += map(_check_meeting_point, points)
        if not announced and (note := vpn_note(transport.endpoint)):
            add_finding(Finding("vpn", OK, note))
        if ticket is None:
            if transport.endpoint and (note := ticket_note([with_meeting_points(transport.address, points)])):
                add_finding(Finding("address", OK, note))
            add_finding(Finding("members", UNKNOWN, "not checked: no ticket was given", "gossip doctor --join TICKET"))
        else:
            add_finding(_check_expiry(ticket))
            points += [] if NONE in meet else meeting_points_in(",".join(address for address, _ in ticket.seeds))
            _check_members(transport, ticket, points, report)
    return report


def _check_listen(transport: ZmqTransport, endpoint: str) -> Finding:
    if endpoint == NONE:
        return Finding("listen", OK, "off, as configured: this node only dials out")
    try:
        transport.listen(endpoint)
    except NetworkError as error:
        port = endpoint.rpartition(":")[2]
        fix = f"ss -ltnp 'sport = :{port}'" if "in use" in str(error) else "gossip doctor --listen 0"
        return Finding("listen", BAD, str(error), fix)
    return Finding("listen", OK, f"{endpoint}, advertised as {transport.address}")


def _check_meeting_point(point: str) -> Finding:
    """Check that a node can register at `point`.

    It uses a new transport, since a transport reports success as soon as any of its meeting points works.
    """
    with contextlib.closing(ZmqTransport(KeyPair.new(), Ledger())) as transport:
        transport.listen("tcp://127.0.0.1:0")
        transport.register_at([point])
        problem = transport.wait_for_registration(REGISTER_TIMEOUT_S)
    if problem:
        fix = f"on that machine: gossip meet --port {point.rpartition(':')[2]}, and open that port in its firewall"
        return Finding(f"meet {point}", BAD, problem, f"{NETWORK_ADVICE}; {fix}")
    return Finding(f"meet {point}", OK, "a node can register there")


def _check_expiry(ticket: Ticket) -> Finding:
    """Check that the ticket is still valid. Its expiry is the only wall-clock time that we get from a swarm."""
    remaining_s = ticket.expiry - time.time()
    if remaining_s < -CLOCK_SKEW_S:
        fix = f"ask a member for a new ticket (gossip ticket RUN); or correct this machine's clock: {shell.SET_CLOCK}"
        return Finding("ticket", BAD, f"expired {-remaining_s / 3600:.1f} h ago, by this machine's clock", fix)
    return Finding("ticket", OK, f"valid for another {remaining_s / 3600:.1f} h, by this machine's clock")


def _check_members(transport: ZmqTransport, ticket: Ticket, points: Sequence[str], report: NetworkReport) -> None:
    """Connect to the ticket's members and measure one link.

    `points` are the meeting points that this node would use.
    """
    add_finding = report.findings.append
    transport.use_permit(ticket.permit)
    linked_keys = [key for addresses, key in ticket.seeds if _try_member(transport, key, addresses, report)]
    if not linked_keys:
        add_finding(_no_member_finding(ticket))
        return
    transport.poll(0.0)
    member = next(filter(transport.is_up, linked_keys), linked_keys[-1])
    member_check = _MemberCheck(transport, member)
    welcome = transport.welcome_from(member)
    if welcome is not None:
        try:
            report.description = RunDescription.read(welcome.spec)
        except GossipError as error:
            add_finding(Finding("experiment", BAD, str(error), "pip install --upgrade gossip-sgd"))
    add_finding(member_check.round_trip())
    add_finding(member_check.download())
    reason = "until it has joined, a node may send only small messages, which cannot measure the upload speed"
    add_finding(Finding("upload", UNKNOWN, f"not measured: {reason}"))
    if transport.endpoint:
        add_finding(_pass_if_meeting_point_works(member_check.dial_back(transport.address), points))


def _pass_if_meeting_point_works(dial_back: Finding, points: Sequence[str]) -> Finding:
    """Turn a failed dial-back into OK if the node can be reached through one of the meeting points."""
    if dial_back.verdict == WARN:
        for point in dict.fromkeys(points):
            if _check_meeting_point(point).verdict == OK:
                return Finding(dial_back.name, OK, f"not directly, but through the meeting point {point}")
    return dial_back


def _try_member(transport: ZmqTransport, key: bytes, addresses: str, report: NetworkReport) -> bool:
    """Try a member's addresses in turn, record the findings, and return whether it admitted us.

    Failures of its direct addresses are expected, and left out, if it is reached through a meeting point.
    """
    failures: list[Finding] = []
    for address in addresses.split(","):
        findings = list(_check_address(transport, key, address))
        if transport.is_up(key):
            report.findings += findings if parse_meeting_point(address) else failures + findings
            return True
        failures += findings
    report.findings += failures
    return False


def _check_address(transport: ZmqTransport, key: bytes, address: str) -> Iterator[Finding]:
    point = parse_meeting_point(address)
    if not point:
        tcp_finding = _check_tcp(address)
        yield tcp_finding
        if tcp_finding.verdict != OK:
            return
    transport.dial(key, address)
    events = _events(transport, MEETING_POINT_TIMEOUT_S if point else LINK_TIMEOUT_S)
    verdict = next((event for event in events if isinstance(event, LinkUp | LinkRefused) and event.peer == key), None)
    name = f"hello {describe_addresses(address)}"
    if isinstance(verdict, LinkUp):
        route = ""
        if verdict.route == Route.RELAYED:
            route = "; the link is relayed"
        elif point:
            route = "; the link is direct"
        yield Finding(name, OK, f"the member has admitted this machine{route}")
        return
    code, reason = (verdict.code, verdict.reason) if verdict else ("NO_WELCOME", "no answer")
    has_failed_via_meeting_point = point and code in TRANSIENT_CODES - {NO_NETWORK}
    fix = (
        f"gossip doctor --meet {point}; on the member's machine: gossip status"
        if has_failed_via_meeting_point
        else _fix_for(code)
    )
    yield Finding(name, WARN, f"{code}: {reason}", fix)


def _no_member_finding(ticket: Ticket) -> Finding:
    description = f"none of the {len(ticket.seeds)} members that this ticket names has admitted this machine"
    addresses = ",".join(address for address, _ in ticket.seeds)
    if are_lan_only(address for address, _ in ticket.seeds):
        description += f"; its addresses cannot be reached from another network{ipv6_caveat([addresses])}"
        return Finding("members", BAD, description, f"start its node with {REACHABILITY_ADVICE}")
    fix = "get a new ticket from a member that is still running: gossip ticket RUN"
    if meeting_points_in(addresses):
        fix = f"if a line above says {POINT_FAILED}, {MEETING_POINT_ADVICE}; else {fix}"
    elif not all(map(is_loopback, addresses.split(","))):
        fix += f"; if it is behind a router, start it with {REACHABILITY_ADVICE}"
    return Finding("members", BAD, description, fix)


def _check_tcp(address: str) -> Finding:
    """Open a plain TCP connection, to tell a closed port or a firewall from a failure of the protocols above."""
    host, _, port = address.rpartition(":")
    start_time = time.perf_counter()
    try:
        with socket.create_connection((host.strip("[]"), int(port)), TCP_TIMEOUT_S):
            return Finding(f"dial {address}", OK, f"connected in {1e3 * (time.perf_counter() - start_time):.0f} ms")
    except OSError as error:
        reason = "no answer" if isinstance(error, TimeoutError) else error.strerror or str(error)
        fix = f"on that machine: gossip status; then, here: nc -vz {host} {port}"
        cause = "it is in another network" if are_lan_only([address]) else "its router or firewall blocks the port"
        return Finding(f"dial {address}", WARN, f"{reason}; {cause}, or it is not running", fix)


def _events(transport: ZmqTransport, seconds: float) -> Iterator[WireEvent]:
    deadline = time.perf_counter() + seconds
    while (remaining_s := deadline - time.perf_counter()) > 0:
        yield from transport.poll(remaining_s)


def _fix_for(code: str) -> str:
    if code in TRANSIENT_CODES:
        return NETWORK_ADVICE if code == NO_NETWORK else "on the member's machine: gossip status; gossip ticket RUN"
    if code in OTHER_KEY_CODES:
        return "ask a member for a new ticket: gossip ticket RUN"
    return "install the same version of gossip on both machines; compare them with: gossip --version"


class _MemberCheck:
    """Measurements with one member."""

    def __init__(self, transport: ZmqTransport, member: bytes) -> None:
        self._transport = transport
        self._member = member

    def round_trip(self) -> Finding:
        times = []
        for number in range(PING_COUNT):
            start_time = time.perf_counter()
            if self._ask(Ping(number), functools.partial(operator.eq, Ack(number)), PING_TIMEOUT_S) is None:
                break
            times.append(time.perf_counter() - start_time)
        if not times:
            return Finding(
                "round trip", BAD, f"no answer within {PING_TIMEOUT_S:g} s", "on the member's machine: gossip status"
            )
        median = statistics.median(times)
        description = f"{1e3 * median:.1f} ms ({1e3 * min(times):.1f} to {1e3 * max(times):.1f}, {len(times)} pings)"
        fix = "" if median < SLOW_ROUND_TRIP_S else SLOW_LINK_ADVICE
        return Finding("round trip", WARN if fix else OK, description, fix)

    def download(self) -> Finding:
        """Measure the download speed: request fragments of the member's model one by one, as a joining node does."""
        received_bytes = 0
        seconds = 0.0
        has_timed_out = False
        for index in range(FRAGMENT_COUNT):
            start_time = time.perf_counter()
            answer = self._ask(FragmentRequest(index), lambda m: isinstance(m, int | Refusal), FRAGMENT_TIMEOUT_S)
            if not isinstance(answer, int):
                has_timed_out = answer is None
                break
            received_bytes = received_bytes + answer
            seconds = seconds + time.perf_counter() - start_time
            if seconds > DOWNLOAD_S:
                break
        if not received_bytes and has_timed_out:
            description = f"no part of the member's model arrived within {FRAGMENT_TIMEOUT_S:g} s"
            return Finding("download", WARN, description, SLOW_LINK_ADVICE)
        if not received_bytes:
            return Finding("download", UNKNOWN, "not measured: the member is busy serving others", "")
        rate = received_bytes / seconds
        description = f"{8e-6 * rate:,.1f} Mbit/s ({format_bytes(received_bytes)} of its model in {seconds:.2f} s)"
        fix = "" if rate > SLOW_BYTES_PER_S else SLOW_LINK_ADVICE
        return Finding("download", WARN if fix else OK, description, fix)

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
            return Finding("dial back", UNKNOWN, "not measured: this machine has no address to advertise", "")
        request = DialBackRequest(address)
        answer = self._ask(request, lambda m: isinstance(m, DialBack) and m.address == address, DIAL_BACK_TIMEOUT_S)
        if not isinstance(answer, DialBack):
            return Finding("dial back", UNKNOWN, "not measured: the member did not answer", "")
        if not answer.code:
            return Finding("dial back", OK, f"the member reached us at {address}")
        if answer.code in ("BUSY", "NOT_YOURS", "CANNOT_DIAL"):
            return Finding("dial back", UNKNOWN, f"not measured: the member says {answer.code}", "")
        port = address.rpartition(":")[2]
        fix = f"{shell.allow_port(port)}; behind a router, start the node with {REACHABILITY_ADVICE}"
        return Finding(
            "dial back", WARN, f"{answer.code}: nobody can dial {address}; outgoing connections still work", fix
        )

    def _ask(self, request: Message, is_answer: Callable[[Any], bool], timeout_s: float) -> Message | int | None:
        """Send `request`, and return the first reply that `is_answer` accepts, or None on a timeout.

        A reply with two frames is a payload, such as a fragment of the model. It is represented by an int, its size in
        bytes.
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
