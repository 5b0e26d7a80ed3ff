"""Opens links between members behind NAT: a common neighbour introduces them, and both use TCP hole punching.

A node asks its neighbours which members they can introduce (`Neighbours`) and chooses from these lists, so the cost
does not grow with the size of the swarm. The introducer sends each of the two nodes the source address that it observes
for the other node, never a self-reported address. Both nodes then connect simultaneously, which gets through most
routers (TCP simultaneous open; Ford et al. 2005).

A publicly reachable introducer sees nodes on its own LAN at private addresses. When it introduces such a node to a node
outside the LAN, it reports its own public IP address with the LAN node's source port, which most routers preserve.

An introduction makes its receiver connect to an address chosen by another member. So introductions are rate-limited,
per introducer and in total, and addresses are filtered as in reachability.py. links.py decides which links are wanted.
"""

import math
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from gossip.swarm.protocol.connections.targets import (
    Ip,
    Scope,
    is_forbidden,
    is_ip_and_port,
    is_private,
    network_scope,
    parse_ip_address,
)
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.bookkeeping import Backoff
from gossip.swarm.protocol.interface.events import Effect, Emit, Send
from gossip.swarm.protocol.interface.routes import Route
from gossip.swarm.protocol.interface.wire_events import DIAL_TIMEOUT_S, PUNCH_DURATION_S, LinkUp, Punch
from gossip.swarm.protocol.members.member import LINKS_FEW
from gossip.swarm.protocol.members.membership import Membership

ANSWER_WITHIN_S = 2.0  # timeout of a request to a neighbour
# Minimum time between requests for a neighbour's list of members. It doubles after each request, up to the maximum.
LIST_INTERVAL_FIRST_S = 1.0
LIST_INTERVAL_MAX_S = 30.0
# Wait after a failed attempt to reach a peer: doubles each time, up to the maximum.
RETRY_FIRST_S = 5.0
RETRY_MAX_S = 600.0
ATTEMPTS_MAX = 4  # maximum number of pending introductions that this node has requested
# After this many failures in a row our own router is the likely cause, so we ask only once per THROTTLED_INTERVAL_S.
FAILURES_TO_THROTTLE = 12
THROTTLED_INTERVAL_S = 30.0
PUNCHES_MAX = 8  # maximum number of concurrent hole punches
# Rate limits on introductions. They allow a joining node to get all its links (up to 16) through one neighbour.
RATE_WINDOW_S = 60.0  # the window in which introductions are counted
ACCEPTED_PER_INTRODUCER_MAX = 24  # maximum number of introductions that we accept from one introducer
ACCEPTED_TOTAL_MAX = 48  # maximum number of introductions that we accept in total
MADE_PER_REQUESTER_MAX = 24  # maximum number of introductions that we make for one requester
PUBLIC_IPV4 = network_scope("192.0.2.1:1")
PRIVATE_IPV4 = network_scope("192.168.0.1:1")

IntroductionMessage = msg.NeighboursRequest | msg.Neighbours | msg.IntroductionRequest | msg.Introduction


@dataclass(slots=True)
class _Neighbour:
    """A directly linked peer, whose address we have observed."""

    observed_address: str  # the neighbour's IP:PORT, as we observe it on the link
    ip: Ip
    scope: Scope
    is_listening_port: bool  # whether we dialed the neighbour, and so see its listening port and not its source port
    introducible_members: tuple[bytes, ...] = ()  # members to which it can introduce us
    members_at_our_ip: tuple[bytes, ...] = ()  # members that the neighbour sees at the same IP address as us
    answer_due_at: float = -math.inf  # deadline of our pending request for its neighbour list
    list_backoff: Backoff = field(default_factory=lambda: Backoff(LIST_INTERVAL_FIRST_S))  # spaces our list requests


@dataclass(slots=True)
class _Attempt:
    """An introduction in progress, requested by us or by the other end."""

    introducer: bytes
    until: float  # the time at which the attempt counts as failed
    is_requested_by_us: bool  # whether this node requested the introduction
    address: str = ""  # the address to hole-punch to; "" until the introduction arrives


class _RateCounter:
    """Counts the events of the last RATE_WINDOW_S seconds, per peer or in total."""

    def __init__(self) -> None:
        self._events: deque[tuple[float, bytes]] = deque()

    def add(self, peer: bytes, now: float) -> None:
        self._events.append((now, peer))

    def count(self, now: float, peer: bytes | None = None) -> int:
        while self._events and self._events[0][0] <= now - RATE_WINDOW_S:
            self._events.popleft()
        return len(self._events) if peer is None else sum(key == peer for _, key in self._events)


class Introductions:
    """Requests introductions, makes introductions for neighbours, and acts on received introductions."""

    def __init__(self, membership: Membership, rng: random.Random, own_addresses: Callable[[], str]) -> None:
        self._membership = membership
        self._rng = rng
        self._own_addresses = own_addresses
        self._linked_peers: set[bytes] = set()
        self._neighbours: dict[bytes, _Neighbour] = {}
        self._attempts: dict[bytes, _Attempt] = {}
        self._backoff_by_failed_peer: dict[bytes, Backoff] = {}  # peers that our last attempt did not reach
        self._failures_in_a_row = 0
        self._next_request_at = -math.inf
        self._accepted_introductions = _RateCounter()
        self._made_introductions = _RateCounter()

    # -- Queries -------------------------------------------------------------------------------------

    @property
    def pending_count(self) -> int:
        """The number of introductions in progress."""
        return len(self._attempts)

    @property
    def has_outside_neighbour(self) -> bool:
        """Whether a neighbour has a public address. If so, members' private addresses are probably on other LANs."""
        return not all(is_private(neighbour.observed_address) for neighbour in self._neighbours.values())

    def is_under_way(self, peer: bytes) -> bool:
        return peer in self._attempts

    def is_punch_unlikely(self, peer: bytes) -> bool:
        """Return whether our last attempt to reach `peer` failed, or our last ATTEMPTS_MAX attempts all failed."""
        return peer in self._backoff_by_failed_peer or self._failures_in_a_row >= ATTEMPTS_MAX

    def is_punching(self, peer: bytes, address: str) -> bool:
        return peer in self._attempts and self._attempts[peer].address == address

    def introducible_members(self) -> set[bytes]:
        """Return the members to which some neighbour can introduce us."""
        return {peer for neighbour in self._neighbours.values() for peer in neighbour.introducible_members}

    def shares_our_router(self, peer: bytes) -> bool:
        """Return whether a neighbour sees `peer` at our IP address. Few routers allow hole punching in that case."""
        return any(peer in neighbour.members_at_our_ip for neighbour in self._neighbours.values())

    def is_unlisted(self, peer: bytes, now: float) -> bool:
        """Return whether no neighbour lists `peer`, either as introducible or as sharing our IP address.

        Return False while a neighbour has not been asked yet, or its answer is pending.
        """
        neighbours = (neighbour for key, neighbour in self._neighbours.items() if self._membership.is_alive(key))
        if any(neighbour.list_backoff.until == -math.inf or now < neighbour.answer_due_at for neighbour in neighbours):
            return False
        return (
            peer not in self._attempts and peer not in self.introducible_members() and not self.shares_our_router(peer)
        )

    def may_reach(self, peer: bytes, now: float) -> bool:
        """Return whether an introduction to `peer` may still succeed.

        That is so if an attempt is in progress, or if no attempt has failed and a neighbour lists `peer` or has yet to
        send its list.
        """
        if peer in self._attempts:
            return True
        if peer in self._backoff_by_failed_peer or now < self._next_request_at:
            return False
        return any(
            peer in neighbour.introducible_members or now < neighbour.answer_due_at
            for neighbour in self._neighbours.values()
        )

    # -- Inputs --------------------------------------------------------------------------------------

    def on_link_up(self, link: LinkUp) -> bytes | None:
        """Register a new link. Return the introducer if an introduction to this peer was in progress."""
        self._linked_peers.add(link.peer)
        if (ip := parse_ip_address(link.observed_address)) is not None:
            is_listening_port = link.dialed and link.route == Route.DIALED
            self._neighbours[link.peer] = _Neighbour(
                link.observed_address, ip, network_scope(link.observed_address), is_listening_port
            )
        if link.route == Route.PUNCHED:
            self._backoff_by_failed_peer.pop(link.peer, None)
            self._failures_in_a_row = 0
            self._next_request_at = -math.inf
        attempt = self._attempts.pop(link.peer, None)
        return None if attempt is None else attempt.introducer

    def on_link_down(self, peer: bytes) -> None:
        self._linked_peers.discard(peer)
        self._neighbours.pop(peer, None)

    def on_address_changed(self) -> None:
        """Forget earlier failures, because this machine has moved to another network."""
        self._backoff_by_failed_peer.clear()
        self._failures_in_a_row = 0
        self._next_request_at = -math.inf

    def on_tick(self, now: float) -> list[Effect]:
        overdue = [peer for peer, attempt in self._attempts.items() if now >= attempt.until]
        return [effect for peer in overdue for effect in self.on_failed(peer, now)]

    def on_failed(self, peer: bytes, now: float) -> list[Effect]:
        """Record that the attempt to reach `peer` failed, and delay the next attempt."""
        attempt = self._attempts.pop(peer)
        members = self._membership.members
        self._backoff_by_failed_peer.setdefault(peer, Backoff(RETRY_FIRST_S)).fail(now, RETRY_MAX_S)
        self._backoff_by_failed_peer = {
            key: backoff for key, backoff in self._backoff_by_failed_peer.items() if key in members
        }
        if not attempt.address:
            return []
        if attempt.is_requested_by_us:
            self._failures_in_a_row += 1
        return [Emit("punch_failed", {"peer": peer.hex()[:8], "address": attempt.address})]

    def on_message(self, peer: bytes, message: IntroductionMessage, now: float) -> list[Effect]:
        """Handle an introduction message.

        Only members may introduce nodes. A client, such as a command-line tool that does not join the swarm, may
        request introductions.
        """
        if peer not in self._neighbours:
            return [Send(peer, msg.Neighbours())] if isinstance(message, msg.NeighboursRequest) else []
        match message:
            case msg.NeighboursRequest():
                return [Send(peer, self._neighbour_list_for(peer))]
            case msg.Neighbours():
                self._on_list(peer, message)
                return []
            case msg.IntroductionRequest(wanted):
                return self._introduce(peer, wanted, now)
            case msg.Introduction():
                return self._act_on_introduction(peer, message, now) if self._membership.is_alive(peer) else []

    # -- Asking --------------------------------------------------------------------------------------

    def ask_for_lists(self, now: float) -> list[Effect]:
        """Request a new list of introducible members from each neighbour whose last list is out of date."""
        effects: list[Effect] = []
        for peer, neighbour in self._neighbours.items():
            if now >= neighbour.list_backoff.until and self._membership.is_alive(peer):
                neighbour.introducible_members = ()
                neighbour.answer_due_at = now + ANSWER_WITHIN_S
                neighbour.list_backoff.fail(now, LIST_INTERVAL_MAX_S)
                effects.append(Send(peer, msg.NeighboursRequest()))
        return effects

    def shuffled_candidates(self, is_wanted: Callable[[bytes], bool], now: float) -> list[bytes]:
        """Return the wanted members to which we could be introduced now, in random order.

        Members with few links come last, because having few links suggests that their router prevents hole punching.
        """
        if not self._may_request_introduction(now):
            return []
        members = self._membership.members
        candidates = sorted(
            peer
            for peer in self.introducible_members()
            if peer in members and is_wanted(peer) and self._may_try_peer(peer, now)
        )
        self._rng.shuffle(candidates)
        return sorted(
            candidates, key=lambda peer: (peer in self._backoff_by_failed_peer, members[peer].status.links <= LINKS_FEW)
        )

    def request_introduction(self, peer: bytes, now: float) -> list[Effect]:
        """Request an introduction to `peer`, if a neighbour lists it and the back-off and rate limits allow it."""
        if not self._may_try_peer(peer, now) or not self._may_request_introduction(now):
            return []
        common_neighbours = [
            key for key, neighbour in self._neighbours.items() if peer in neighbour.introducible_members
        ]
        candidates = [
            key
            for key in common_neighbours
            if self._accepted_introductions.count(now, key) < ACCEPTED_PER_INTRODUCER_MAX
        ]
        if not candidates:
            return []
        introducer = self._rng.choice(candidates)
        self._attempts[peer] = _Attempt(introducer, now + ANSWER_WITHIN_S, is_requested_by_us=True)
        if self._failures_in_a_row >= FAILURES_TO_THROTTLE:
            self._next_request_at = now + THROTTLED_INTERVAL_S
        return [Send(introducer, msg.IntroductionRequest(peer))]

    def _may_request_introduction(self, now: float) -> bool:
        pending_requests = sum(attempt.is_requested_by_us for attempt in self._attempts.values())
        return (
            now >= self._next_request_at
            and pending_requests < ATTEMPTS_MAX
            and self._accepted_introductions.count(now) < ACCEPTED_TOTAL_MAX
        )

    def _may_try_peer(self, peer: bytes, now: float) -> bool:
        is_unlinked_and_idle = peer not in self._linked_peers and peer not in self._attempts
        return is_unlinked_and_idle and (
            peer not in self._backoff_by_failed_peer or now >= self._backoff_by_failed_peer[peer].until
        )

    def _on_list(self, peer: bytes, message: msg.Neighbours) -> None:
        neighbour = self._neighbours[peer]
        neighbour.introducible_members = message.members
        neighbour.members_at_our_ip = message.at_your_ip
        neighbour.answer_due_at = -math.inf
        for wanted, attempt in list(self._attempts.items()):
            if attempt.introducer == peer and not attempt.address and wanted not in message.members:
                del self._attempts[wanted]  # the introducer declined, so this does not count as a failed punch

    # -- Introducing ---------------------------------------------------------------------------------

    def _neighbour_list_for(self, asker: bytes) -> msg.Neighbours:
        ip = self._neighbours[asker].ip
        candidates = [peer for peer in self._neighbours if self._can_introduce(asker, peer)]
        same_ip = [peer for peer, neighbour in self._neighbours.items() if peer != asker and neighbour.ip == ip]
        if len(candidates) > msg.NEIGHBOURS_MAX:
            candidates = self._rng.sample(candidates, msg.NEIGHBOURS_MAX)
        return msg.Neighbours(tuple(candidates), tuple(same_ip[: msg.NEIGHBOURS_MAX]))

    def _can_introduce(self, asker: bytes, wanted: bytes) -> bool:
        requester = self._neighbours[asker]
        target = self._neighbours.get(wanted)
        if target is None or not self._membership.is_alive(wanted):
            return False
        if requester.ip == target.ip or (requester.is_listening_port and target.is_listening_port):
            return False
        return bool(self._address_for(requester, target) and self._address_for(target, requester))

    def _address_for(self, viewer: _Neighbour, target: _Neighbour) -> str:
        """Return the address at which `viewer` can hole-punch to `target`, or "" if it is unknown."""
        if viewer.scope == target.scope or (viewer.scope, target.scope) == (PRIVATE_IPV4, PUBLIC_IPV4):
            return target.observed_address
        if (viewer.scope, target.scope) != (PUBLIC_IPV4, PRIVATE_IPV4) or target.is_listening_port:
            return ""
        public_ips = [
            parse_ip_address(address)
            for address in self._membership.address.split(",")
            if network_scope(address) == PUBLIC_IPV4
        ]
        ip = next((address for address in public_ips if address is not None), None)
        return "" if ip is None or ip == viewer.ip else f"{ip}:{target.observed_address.rpartition(':')[2]}"

    def _introduce(self, asker: bytes, wanted: bytes, now: float) -> list[Effect]:
        if self._made_introductions.count(now, asker) >= MADE_PER_REQUESTER_MAX:
            return [Send(asker, msg.Neighbours())]
        if not self._can_introduce(asker, wanted):
            return [Send(asker, self._neighbour_list_for(asker))]
        self._made_introductions.add(asker, now)
        self._membership.late_refutations.has_nat_members = True
        requester = self._neighbours[asker]
        target = self._neighbours[wanted]
        # Decide which of the two nodes dials. If we know a node's listening port, the other node dials that port.
        # Otherwise the node with the lower key dials, so that the roles are the same if both nodes request the
        # introduction simultaneously. A client accepts no connections, so it always dials.
        is_client = asker not in self._membership.members
        dials = is_client or target.is_listening_port or (not requester.is_listening_port and asker < wanted)
        return [
            Send(wanted, msg.Introduction(asker, self._address_for(target, requester), not dials)),
            Send(asker, msg.Introduction(wanted, self._address_for(requester, target), dials)),
        ]

    # -- Acting on received introductions ------------------------------------------------------------

    def _act_on_introduction(self, introducer: bytes, message: msg.Introduction, now: float) -> list[Effect]:
        peer = message.peer
        attempt = self._attempts.get(peer)
        if peer in self._linked_peers or (attempt is not None and attempt.address):
            return []  # a duplicate, because both nodes requested the introduction
        fields = {"peer": peer.hex()[:8], "address": message.address, "by": introducer.hex()[:8]}
        if refusal := self._refusal_code(introducer, message, now):
            return [Emit("introduction_refused", fields | {"code": refusal})]
        self._accepted_introductions.add(introducer, now)
        self._membership.late_refutations.has_nat_members = True
        until = now + PUNCH_DURATION_S + DIAL_TIMEOUT_S
        self._attempts[peer] = _Attempt(introducer, until, attempt is not None, message.address)
        return [Emit("introduced", fields), Punch(peer, message.address, message.dials)]

    def _refusal_code(self, introducer: bytes, message: msg.Introduction, now: float) -> str:
        if message.peer == self._membership.key or message.peer in self._membership.banned:
            return "NO_MEMBER"
        if not is_ip_and_port(message.address) or is_forbidden(message.address, self._own_addresses()):
            return "CANNOT_DIAL"
        punches = sum(bool(attempt.address) for attempt in self._attempts.values())
        is_rate_limited = (
            self._accepted_introductions.count(now, introducer) >= ACCEPTED_PER_INTRODUCER_MAX
            or self._accepted_introductions.count(now) >= ACCEPTED_TOTAL_MAX
        )
        return "BUSY" if is_rate_limited or punches >= PUNCHES_MAX else ""
