"""Joins a swarm with a ticket: dials the members that it lists (the seeds) until one of them admits this node.

A newcomer may have nothing but its ticket. It sends a hello, and the seed replies with a welcome that contains the
swarm key and, if needed, the experiment. The engine is created afterwards, so protocol/ can rely on having both.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from gossip.errors import NetworkError
from gossip.net.address_turns import MEETING_POINT_S
from gossip.net.calls import NO_NETWORK, POINT_FAILED
from gossip.net.security import CLOCK_SKEW_S, Welcome
from gossip.net.tickets import Ticket
from gossip.net.transport import ZmqTransport
from gossip.protocol.interface.routes import described, meeting_point_of
from gossip.protocol.interface.wire_events import DIAL_PATIENCE_S, LinkRefused, LinkUp, WireEvent
from gossip.spec.addresses import WAYS_IN, are_for_one_network, is_loopback, unless_ipv6

JOIN_TIMEOUT_S = 4.0  # dead seeds must be reported within 5 s, and starting Python and ending it take 0.5 s
REDIAL_S = 0.25  # until a seed's addresses are dialed again, after the last of them has failed
# Minimum TCP connect timeout. If three of a seed's four addresses never answer, the fourth is still tried in time.
CONNECT_S_MIN = 0.75
REGISTER_S = 5.0  # timeout for registering at a meeting point: a name lookup, a connection, and two round trips

# Refusals that may be temporary: a seed that is just starting causes them too. Every other refusal is final.
MAY_PASS = frozenset({"UNREACHABLE", "NO_HANDSHAKE", "NO_WELCOME", "NOT_READY", POINT_FAILED, NO_NETWORK})

ADVICE = (
    ". If the members that this ticket names have left, ask one that trains now for a new ticket: `gossip ticket RUN`, "
    "or `swarm.ticket` in Python"
)
POINT_ADVICE = (
    "check that your own network does not block the meeting point's port; then tell whoever runs the meeting point, "
    "or start that member with --open-port and use its new ticket"
)
NETWORK_ADVICE = "check this machine's connection and firewall"


def _connect_s_of(address: str, addresses: Sequence[str]) -> float:
    """Return how long to wait for a TCP connection to one of a member's addresses, which are tried in turn."""
    if meeting_point_of(address):
        return DIAL_PATIENCE_S
    if any(map(meeting_point_of, addresses)):  # direct addresses then rarely work, and the meeting point is a fallback
        return CONNECT_S_MIN
    return max(CONNECT_S_MIN, DIAL_PATIENCE_S / len(addresses))


class _Seed:
    """A member to dial. Its addresses are tried in turn, and all of them again after REDIAL_S."""

    def __init__(self, key: bytes, addresses: str) -> None:
        self.key = key
        self.addresses = addresses.split(",")
        self.dial_at = 0.0
        self.refused: dict[str, LinkRefused] = {}  # the latest refusal at each address
        self.is_final = False  # the seed has refused us permanently
        self._address_index = 0
        self._through_points = [address for address in self.addresses if meeting_point_of(address)]

    @property
    def needs_s(self) -> float:
        """The longest time needed to try each meeting point once; 0 if all have been tried, or there are none."""
        if self.is_final or all(address in self.refused for address in self._through_points):
            return 0.0
        return sum(MEETING_POINT_S if meeting_point_of(address) else DIAL_PATIENCE_S for address in self.addresses)

    def dial(self, transport: ZmqTransport) -> None:
        self.dial_at = float("inf")  # until this dial is refused
        address = self.addresses[self._address_index]
        transport.dial(self.key, address, _connect_s_of(address, self.addresses))

    def on_refused(self, refusal: LinkRefused, now: float) -> None:
        self.refused[refusal.address] = refusal
        self.is_final = refusal.code not in MAY_PASS and refusal.code != "CANNOT_DIAL"
        self._address_index = (self._address_index + 1) % len(self.addresses)
        if not self.is_final and (self._address_index or self.may_pass):
            self.dial_at = now + (0.0 if self._address_index else REDIAL_S)

    @property
    def may_pass(self) -> bool:
        return not self.is_final and any(refusal.code in MAY_PASS for refusal in self.refused.values())

    @property
    def has_answered(self) -> bool:
        return self.is_final or len(self.refused) == len(self.addresses)

    @property
    def point_codes(self) -> set[str]:
        """The error codes of the failed dials through this seed's meeting points."""
        return {why.code for address, why in self.refused.items() if address in self._through_points}

    def reasons(self, timeout_s: float) -> list[str]:
        """Return an error message for each address. Meeting points come first, as they are the likeliest to work."""
        refused = sorted(self.refused.items(), key=lambda each: not meeting_point_of(each[0]))
        heard = [f"{described(address)}: {why.code}, {why.reason}" for address, why in refused]
        unheard = [address for address in self.addresses if address not in self.refused and not self.is_final]
        return heard + [f"{described(address)}: NO_WELCOME, no answer within {timeout_s:g} s" for address in unheard]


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
    late_s = time.time() - ticket.expiry
    if late_s > CLOCK_SKEW_S:
        expired = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(ticket.expiry))
        raise NetworkError(
            f"this ticket expired on {expired}; ask a member for a new one (or set this machine's clock)"
        )
    transport.use_permit(ticket.permit, spec)
    began = time.perf_counter()
    happened: list[WireEvent] = []
    seeds = {key: _Seed(key, addresses) for addresses, key in reversed(ticket.seeds)}
    while not _is_decided(seeds):
        now, deadline = time.perf_counter(), began + max([timeout_s, *(seed.needs_s for seed in seeds.values())])
        if now >= deadline:
            break
        for seed in seeds.values():
            if seed.dial_at <= now:
                seed.dial(transport)
        news = transport.poll(max(0.0, min([deadline, *(seed.dial_at for seed in seeds.values())]) - now))
        for event in news:
            if isinstance(event, LinkRefused) and event.dialed:
                seeds[event.peer].on_refused(event, time.perf_counter())
            else:
                happened.append(event)
        welcomes = [transport.welcome_from(event.peer) for event in news if isinstance(event, LinkUp)]
        for welcome in welcomes:
            if welcome is not None:
                transport.become_member(welcome.swarm_key, welcome.spec or spec)
                transport.put_back(happened)
                return welcome
    for refusal in (refusal for seed in seeds.values() for refusal in seed.refused.values()):
        if refusal.code == "BAD_RULE":  # every other member would refuse too
            raise NetworkError(f"could not join: {refusal.code}, {refusal.reason}")
    reasons = [reason for _, key in ticket.seeds for reason in seeds[key].reasons(timeout_s)]
    if any(seed.is_final for seed in seeds.values()):
        advice = ""
    elif any(seed.point_codes == {NO_NETWORK} for seed in seeds.values()):
        advice = f". To get in, {NETWORK_ADVICE}"
    # every meeting point that could be dialed has failed
    elif any(seed.point_codes - {NO_NETWORK} == {POINT_FAILED} for seed in seeds.values()):
        advice = f". To get in, {POINT_ADVICE}"
    else:
        advice = advice_for([addresses for addresses, _ in ticket.seeds])
    told = "; ".join(dict.fromkeys(reasons)).replace("?; ", "? ")
    raise NetworkError(f"could not join: {told}{advice.removeprefix('.') if told.endswith('?') else advice}")


def advice_for(seeds: Sequence[str]) -> str:
    """Return the advice to append to the error when no member at these addresses has answered."""
    addresses = [address for several in seeds for address in several.split(",")]
    if are_for_one_network(seeds):
        return (
            f". This ticket works in one network only{unless_ipv6(seeds)}. From the same network, check that its "
            f"node still runs. From another, a router is in the way: start that node with {WAYS_IN}"
        )
    if any(map(meeting_point_of, addresses)) or all(map(is_loopback, addresses)):
        return ADVICE
    return f"{ADVICE}. If they run behind a router or firewall, start one with {WAYS_IN}"


def _is_decided(seeds: dict[bytes, _Seed]) -> bool:
    """Return whether every seed has failed and retrying is pointless.

    Retrying is pointless if one seed has refused permanently, as the others would too, or if no failure is temporary.
    """
    if not all(seed.has_answered for seed in seeds.values()):
        return False
    return any(seed.is_final for seed in seeds.values()) or not any(seed.may_pass for seed in seeds.values())
