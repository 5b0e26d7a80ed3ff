"""Joins a swarm with a ticket: dials the members that it lists (the seeds) until one of them admits this node.

A ticket may be all that a joining node has. The node sends a hello message, and the seed replies with a welcome that
contains the swarm's secret key and, if needed, the experiment's settings. The protocol engine is created afterwards, so
it can rely on having both.

A seed behind NAT is dialed through a meeting point.
"""

import time
from collections.abc import Sequence

from gossip.errors import NetworkError
from gossip.swarm.net.address_turns import MEETING_POINT_TIMEOUT_S
from gossip.swarm.net.addresses import REACHABILITY_ADVICE, are_lan_only, ipv6_caveat, is_loopback
from gossip.swarm.net.calls import NO_NETWORK, POINT_FAILED
from gossip.swarm.net.security import CLOCK_SKEW_S, Welcome
from gossip.swarm.net.tickets import Ticket
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.interface.routes import describe_addresses, parse_meeting_point
from gossip.swarm.protocol.interface.wire_events import DIAL_TIMEOUT_S, LinkRefused, LinkUp, WireEvent

# The command must report unreachable seeds within 5 s, of which Python's start-up and exit take 0.5 s.
JOIN_TIMEOUT_S = 4.0
REDIAL_S = 0.25  # delay before a seed is dialed again after all its addresses have failed
# Minimum TCP connect timeout. If three of a seed's four addresses never answer, the fourth is still tried in time.
CONNECT_S_MIN = 0.75
REGISTER_TIMEOUT_S = 5.0  # timeout for registering at a meeting point: a name lookup, a connection, and two round trips

# Refusals that may be temporary: a seed that is just starting causes them too. Every other refusal is final.
TRANSIENT_CODES = frozenset({"UNREACHABLE", "NO_HANDSHAKE", "NO_WELCOME", "NOT_READY", POINT_FAILED, NO_NETWORK})

ADVICE = (
    ". If the members that this ticket names have left, ask one that trains now for a new ticket: `gossip ticket RUN`, "
    "or `swarm.ticket` in Python"
)
MEETING_POINT_ADVICE = (
    "check that your own network does not block the meeting point's port; then tell whoever runs the meeting point, "
    "or start that member with --open-port and use its new ticket"
)
NETWORK_ADVICE = "check this machine's connection and firewall"


def _connect_timeout_s(address: str, addresses: Sequence[str]) -> float:
    """Return how long to wait for a TCP connection to one of a member's addresses, which are tried in turn."""
    if parse_meeting_point(address):
        return DIAL_TIMEOUT_S
    # A member with a meeting point is probably behind NAT, so spend little time on its direct addresses.
    if any(map(parse_meeting_point, addresses)):
        return CONNECT_S_MIN
    return max(CONNECT_S_MIN, DIAL_TIMEOUT_S / len(addresses))


class _Seed:
    """A member to dial. Its addresses are tried in turn, and all of them again after REDIAL_S."""

    def __init__(self, key: bytes, addresses: str) -> None:
        self.key = key
        self.addresses = addresses.split(",")
        self.next_dial_at = 0.0
        self.refusals: dict[str, LinkRefused] = {}  # the latest refusal at each address
        self.has_final_refusal = False  # the seed has refused us permanently
        self._address_index = 0
        self._meeting_addresses = [address for address in self.addresses if parse_meeting_point(address)]

    @property
    def required_timeout_s(self) -> float:
        """The longest time needed to try each meeting point once; 0 if all have been tried, or there are none."""
        if self.has_final_refusal or all(address in self.refusals for address in self._meeting_addresses):
            return 0.0
        return sum(
            MEETING_POINT_TIMEOUT_S if parse_meeting_point(address) else DIAL_TIMEOUT_S for address in self.addresses
        )

    def dial(self, transport: ZmqTransport) -> None:
        self.next_dial_at = float("inf")  # until this dial is refused
        address = self.addresses[self._address_index]
        transport.dial(self.key, address, _connect_timeout_s(address, self.addresses))

    def on_refused(self, refusal: LinkRefused, now: float) -> None:
        self.refusals[refusal.address] = refusal
        self.has_final_refusal = refusal.code not in TRANSIENT_CODES and refusal.code != "CANNOT_DIAL"
        self._address_index = (self._address_index + 1) % len(self.addresses)
        if not self.has_final_refusal and (self._address_index or self.may_retry):
            self.next_dial_at = now + (0.0 if self._address_index else REDIAL_S)

    @property
    def may_retry(self) -> bool:
        return not self.has_final_refusal and any(refusal.code in TRANSIENT_CODES for refusal in self.refusals.values())

    @property
    def has_failed(self) -> bool:
        """Whether the seed has refused us permanently, or each of its addresses has failed at least once."""
        return self.has_final_refusal or len(self.refusals) == len(self.addresses)

    @property
    def meeting_point_error_codes(self) -> set[str]:
        """The error codes of the failed dials through this seed's meeting points."""
        return {refusal.code for address, refusal in self.refusals.items() if address in self._meeting_addresses}

    def reasons(self, timeout_s: float) -> list[str]:
        """Return an error message for each address. Meeting points come first, as they are the likeliest to work."""
        refusals = sorted(self.refusals.items(), key=lambda item: not parse_meeting_point(item[0]))
        messages = [f"{describe_addresses(address)}: {refusal.code}, {refusal.reason}" for address, refusal in refusals]
        unanswered_addresses = [
            address for address in self.addresses if address not in self.refusals and not self.has_final_refusal
        ]
        return messages + [
            f"{describe_addresses(address)}: NO_WELCOME, no answer within {timeout_s:g} s"
            for address in unanswered_addresses
        ]


def join_swarm(
    transport: ZmqTransport, ticket: Ticket, timeout_s: float = JOIN_TIMEOUT_S, spec: bytes = b""
) -> Welcome:
    """Join a swarm through the first of the ticket's seeds that admits this node.

    The link to that seed stays up. The transport's next `poll` returns the other events that arrived meanwhile,
    including that link's LinkUp.

    Args:
        transport: The node's transport.
        ticket: The invitation to the swarm.
        timeout_s: How long to try. It is extended until each seed's meeting points have been tried.
        spec: The canonical bytes of the experiment that the swarm must run; empty to accept any.

    Returns:
        The seed's welcome, which holds the swarm key.

    Raises:
        NetworkError: If the ticket has expired, or no seed admits this node.
    """
    expired_for_s = time.time() - ticket.expiry
    if expired_for_s > CLOCK_SKEW_S:
        expiry_text = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(ticket.expiry))
        raise NetworkError(
            f"this ticket expired on {expiry_text}; ask a member for a new one (or set this machine's clock)"
        )
    transport.use_permit(ticket.permit, spec)
    start_time = time.perf_counter()
    other_events: list[WireEvent] = []
    seeds = {key: _Seed(key, addresses) for addresses, key in reversed(ticket.seeds)}
    while not _should_give_up(seeds):
        now = time.perf_counter()
        deadline = start_time + max([timeout_s, *(seed.required_timeout_s for seed in seeds.values())])
        if now >= deadline:
            break
        for seed in seeds.values():
            if seed.next_dial_at <= now:
                seed.dial(transport)
        events = transport.poll(max(0.0, min([deadline, *(seed.next_dial_at for seed in seeds.values())]) - now))
        for event in events:
            if isinstance(event, LinkRefused) and event.dialed:
                seeds[event.peer].on_refused(event, time.perf_counter())
            else:
                other_events.append(event)
        welcomes = [transport.welcome_from(event.peer) for event in events if isinstance(event, LinkUp)]
        for welcome in welcomes:
            if welcome is not None:
                transport.become_member(welcome.swarm_key, welcome.spec or spec)
                transport.put_back(other_events)
                return welcome
    for refusal in (refusal for seed in seeds.values() for refusal in seed.refusals.values()):
        if refusal.code == "BAD_RULE":  # our update rule or codec is not the swarm's, so every member would refuse
            raise NetworkError(f"could not join: {refusal.code}, {refusal.reason}")
    reasons = [reason for _, key in ticket.seeds for reason in seeds[key].reasons(timeout_s)]
    if any(seed.has_final_refusal for seed in seeds.values()):
        advice = ""
    elif any(seed.meeting_point_error_codes == {NO_NETWORK} for seed in seeds.values()):
        advice = f". To join, {NETWORK_ADVICE}"
    # every meeting point that could be dialed has failed
    elif any(seed.meeting_point_error_codes - {NO_NETWORK} == {POINT_FAILED} for seed in seeds.values()):
        advice = f". To join, {MEETING_POINT_ADVICE}"
    else:
        advice = advice_for([addresses for addresses, _ in ticket.seeds])
    details = "; ".join(dict.fromkeys(reasons)).replace("?; ", "? ")
    raise NetworkError(f"could not join: {details}{advice.removeprefix('.') if details.endswith('?') else advice}")


def advice_for(seeds: Sequence[str]) -> str:
    """Return the advice to append to the error when no member at these addresses has answered."""
    addresses = [address for seed in seeds for address in seed.split(",")]
    if are_lan_only(seeds):
        return (
            f". This ticket works in one network only{ipv6_caveat(seeds)}. From the same network, check that its "
            "node still runs. From another network, a router blocks the connection: "
            f"start that node with {REACHABILITY_ADVICE}"
        )
    if any(map(parse_meeting_point, addresses)) or all(map(is_loopback, addresses)):
        return ADVICE
    return f"{ADVICE}. If they run behind a router or firewall, start one with {REACHABILITY_ADVICE}"


def _should_give_up(seeds: dict[bytes, _Seed]) -> bool:
    """Return whether every seed has failed and retrying is pointless.

    Retrying is pointless if no failure is temporary, or if one seed has refused permanently, since the other seeds
    would refuse for the same reason.
    """
    if not all(seed.has_failed for seed in seeds.values()):
        return False
    return any(seed.has_final_refusal for seed in seeds.values()) or not any(seed.may_retry for seed in seeds.values())
