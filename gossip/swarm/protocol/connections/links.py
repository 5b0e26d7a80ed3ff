"""Keeps 8 to 16 links to other members open, and periodically replaces one link (*rotation*).

Failure detection and model averaging use these links. A new connection is expensive (a CURVE handshake transfers about
1 kB), so a node keeps a few links and replaces them slowly. Over time, models still mix as well as with random peers.
This module does no I/O: it returns a `Dial` effect for the caller to execute, and a link exists once `LinkUp` arrives.

Before a node closes a link, it sends `Parting`, because the peer would otherwise suspect a crash. *Lost peers* are
members that were declared dead, and absent seeds. They are redialed indefinitely, with exponential back-off. If several
members are lost at the same time, they are dialed twice a second for ten minutes (network_partition.py).

A member behind NAT is reached by an *introduction*: a common neighbour helps both nodes with hole punching
(introductions.py). Only if that fails is the member dialed through a meeting point, which may have to relay all traffic
of the link.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from gossip.swarm.protocol.connections.duplicate_keys import DuplicateKeys
from gossip.swarm.protocol.connections.introductions import IntroductionMessage, Introductions
from gossip.swarm.protocol.connections.network_partition import NetworkPartition
from gossip.swarm.protocol.connections.reachability import Reachability
from gossip.swarm.protocol.connections.room import LINKS_MAX, LINKS_WANTED, closable_links, depends_on_us, surplus_links
from gossip.swarm.protocol.connections.split_detection import SplitDetection
from gossip.swarm.protocol.connections.targets import is_private
from gossip.swarm.protocol.interface.bookkeeping import Backoff, put_newest
from gossip.swarm.protocol.interface.events import Dial, Effect, Emit, HangUp, Send
from gossip.swarm.protocol.interface.messages import MembersRequest, Neighbours, Parting, State, Update
from gossip.swarm.protocol.interface.routes import Route, direct_addresses_in, parse_meeting_point
from gossip.swarm.protocol.interface.wire_events import DIAL_TIMEOUT_S, REPLACED_REASON, LinkUp, ShutOut
from gossip.swarm.protocol.members.member import LINKS_FEW
from gossip.swarm.protocol.members.membership import Member, Membership

__all__ = ["LINKS_MAX", "LINKS_WANTED", "Links"]

ROTATE_EVERY_S = 30.0  # mean time between two rotations
CHECK_EVERY_S = 0.5  # time between two checks whether to dial or to close a link
# If two nodes can reach each other, the node with the lower key dials first, and the other node waits this long.
# Without this rule, every pair in a small swarm would open two connections. A node with fewer than LINKS_FEW links does
# not wait, because a joining node needs a second member to download the model from.
SECOND_DIALER_DELAY_S = 2.0
DIAL_CANDIDATES = 64  # size of the random sample of members from which peers to dial are chosen
# Wait before a peer is dialed again after a failure: doubles each time, up to the maximum.
RETRY_FIRST_S = 0.5
RETRY_MAX_S = 30.0
LOST_PEER_DIAL_INTERVAL_S = 2.0  # time between two dials to lost peers, however many there are
DEPARTED_SEED_RETRY_S = 5.0  # the first wait for a seed that has left; it may return without knowing any member
# A short TCP connect timeout, used if the peer has another address to try or will be redialed soon.
SHORT_CONNECT_TIMEOUT_S = 1.0
# A repeated refusal by the same peer is logged again only after this long.
REFUSAL_LOG_INTERVAL_S = 600.0
LOGGED_REFUSALS_MAX = 1_024
NOT_FOUND_CODES = ("UNREACHABLE", "NO_HANDSHAKE")  # nothing answers at the address, or another machine does


@dataclass(slots=True)
class _Retry(Backoff):
    """Back-off of one peer."""

    failures: int = 0  # number of failed dials, which selects the next address to try


@dataclass(slots=True)
class _LoggedRefusal:
    """The last logged refusal by one peer at one address."""

    code: str
    at: float
    repeats: int = 0  # number of identical refusals since then, which were not logged


class Links:
    """Tracks the open links, and decides which peer to dial next."""

    def __init__(self, membership: Membership, rng: random.Random) -> None:
        self._membership = membership
        self._rng = rng
        self.up: dict[bytes, float] = {}  # peer -> when its link opened; excludes links that we have begun to close
        # Returns the peers that are downloading the model from us or serving it to us. Their links are kept open.
        self.protected_peers: Callable[[], list[bytes]] = list
        self._routes: dict[bytes, Route] = {}  # whether each open link is dialed, hole-punched or relayed
        self._parting_peers: dict[bytes, None] = {}  # peers that have announced the end of their link
        self._seeds: dict[bytes, str] = {}
        self._dialing: dict[bytes, str] = {}  # peer -> the address being dialed
        self._retry: dict[bytes, _Retry] = {}
        self._partition = NetworkPartition(membership)
        self._duplicate_keys = DuplicateKeys()
        self._split_detection = SplitDetection(membership)
        self.reachability = Reachability(membership, rng)
        self.introductions = Introductions(membership, rng, lambda: self.reachability.addresses)
        self._failed_addresses: dict[bytes, set[str]] = {}  # member -> its addresses at which our dials have failed
        # Peers that closed our link because they had too many links, with the time until which we avoid them.
        self._full_until: dict[bytes, float] = {}
        self._most_recent_peer: bytes | None = None  # the peer whose link ended last
        self._replacement_peer: bytes | None = None  # once the link to this peer is up, rotation closes an old link
        self._rotates_by_introduction = False  # whether the current rotation still has to request an introduction
        self._logged_refusals: dict[tuple[bytes, str], _LoggedRefusal] = {}
        self._rotate_at: float | None = None
        self._next_check_at = 0.0
        self._next_lost_peer_dial_at = 0.0

    @property
    def relayed_count(self) -> int:
        """How many of our links a meeting point relays."""
        return sum(self._routes[peer] == Route.RELAYED for peer in self.up)

    def is_out_of_reach(self, peer: bytes, now: float) -> bool:
        """Return whether hole punching and dialing are unlikely to reach `peer`, and no meeting point is untried."""
        if not self._needs_introduction(peer):
            return False
        untried = set(self._membership.members[peer].address.split(",")) - self._failed_addresses.get(peer, set())
        if self.introductions.is_punch_unlikely(peer):
            return not any(map(parse_meeting_point, untried))
        return not any(untried) and self.introductions.is_unlisted(peer, now)

    def next_deadline(self) -> float:
        return self._next_check_at

    def check_soon(self, now: float) -> None:
        """Check the links at the next tick instead of after CHECK_EVERY_S. Call this when the member list changes."""
        self._next_check_at = min(self._next_check_at, now)

    def on_members(self, peer: bytes, updates: Iterable[Update], now: float) -> None:
        """Handle a member list from `peer`.

        If we requested the list because the swarm seemed split, redial the lost members that `peer` reports as alive.
        """
        for lost in self._split_detection.on_members(peer, updates):
            self._retry.pop(lost, None)
            self._next_lost_peer_dial_at = now
        self.check_soon(now)

    def dial_seed(self, peer: bytes, address: str) -> list[Effect]:
        """Dial a seed, which need not be in the member table yet."""
        if peer == self._membership.key:
            return []  # this node is itself one of the seeds
        self._seeds[peer] = address
        return [] if peer in self.up or peer in self._dialing else [self._dial(peer, address)]

    def connect_to_members(self, peers: Iterable[bytes], now: float) -> list[Effect]:
        """Connect to specific members, even if we have LINKS_WANTED links already. The back-off still applies."""
        effects: list[Effect] = []
        for peer in peers:
            member = self._membership.members[peer]
            retry = self._retry.get(peer)
            if self._needs_introduction(peer):
                effects += self.introductions.ask_for_lists(now)
                effects += self.introductions.request_introduction(peer, now)
            address = self._addresses_to_dial(member, now)
            may_dial = retry is None or retry.wait_s == RETRY_FIRST_S or now >= retry.until
            if address and may_dial and self._may_be_dialed(peer):
                effects.append(self._dial(peer, address))
        return effects

    def on_link_up(self, link: LinkUp, now: float) -> list[Effect]:
        peer = link.peer
        self._dialing.pop(peer, None)
        self._parting_peers.pop(peer, None)
        self._retry.pop(peer, None)
        if link.route == Route.DIALED:
            self._failed_addresses.pop(peer, None)
        self._logged_refusals = {
            peer_address: logged for peer_address, logged in self._logged_refusals.items() if peer_address[0] != peer
        }
        if peer in self.up:
            return []
        self.up[peer] = now
        self._routes[peer] = link.route
        fields = {"peer": peer.hex()[:8], "dialed": link.dialed, "route": link.route.value}
        effects: list[Effect] = [Emit("link_up", fields), *self.reachability.on_link_up(link, now)]
        introducer = self.introductions.on_link_up(link)
        if self._membership.members.state_of(peer) == State.DEAD:
            # A partition may have ended, so ask the peer which other members are alive.
            effects.append(Send(peer, MembersRequest()))
        if peer == self._replacement_peer:
            effects += self._end_rotation(peer, introducer)
        return effects + self._close_surplus_links(peer)

    def on_introduction(self, peer: bytes, message: IntroductionMessage, now: float) -> list[Effect]:
        if isinstance(message, Neighbours):
            self.check_soon(now)
        return self.introductions.on_message(peer, message, now)

    def on_address_changed(self, address: str, now: float) -> list[Effect]:
        """Handle a change of this machine's addresses."""
        self.introductions.on_address_changed()
        return self.reachability.on_address_changed(address, now)

    def on_parting(self, peer: bytes) -> None:
        """Record that `peer` will close our link on purpose, so that it is not suspected of a crash."""
        if peer in self.up:
            self._parting_peers[peer] = None

    def on_link_down(self, peer: bytes, now: float, reason: str) -> list[Effect]:
        if peer in self._parting_peers and peer in self._membership.members:
            self._full_until[peer] = now + RETRY_MAX_S
        self._parting_peers.pop(peer, None)
        self._dialing.pop(peer, None)
        self._routes.pop(peer, None)
        self.introductions.on_link_down(peer)
        self.reachability.on_link_down(peer)
        if self.up.pop(peer, None) is None:
            return []
        self._back_off(peer, now)
        self._most_recent_peer = peer
        effects: list[Effect] = [Emit("link_down", {"peer": peer.hex()[:8], "reason": reason})]
        return effects + self._duplicate_keys.on_replaced(peer, now) if reason == REPLACED_REASON else effects

    def is_disconnect_unexpected(self, peer: bytes) -> bool:
        """Return whether `peer` is linked and has not announced a disconnect. Call this before `on_link_down`."""
        return peer in self.up and peer not in self._parting_peers

    def on_link_refused(self, peer: bytes, address: str, code: str, reason: str, now: float) -> list[Effect]:
        if self.introductions.is_punching(peer, address) and self._dialing.get(peer) != address:
            return self.introductions.on_failed(peer, now)
        dialed = self._dialing.pop(peer, None)
        if dialed is not None:
            self._back_off(peer, now)
            self._failed_addresses.setdefault(peer, set()).add(dialed)
        logged = self._logged_refusals.get((peer, address))
        if logged is not None and logged.code == code and now < logged.at + REFUSAL_LOG_INTERVAL_S:
            logged.repeats += 1  # lost peers are redialed indefinitely: one line in the log is enough
            return []
        fields: dict[str, object] = {"peer": peer.hex()[:8], "address": address, "code": code, "reason": reason}
        if self._may_be_on_another_lan(peer, address, code):
            fields["is_expected"] = True
        if logged is not None:
            # "is_known": the same code was logged before. "untold": how many refusals were not logged since then.
            fields |= {"is_known": logged.code == code, "untold": logged.repeats}
        put_newest(self._logged_refusals, (peer, address), _LoggedRefusal(code, now), LOGGED_REFUSALS_MAX)
        return [Emit("link_refused", fields)]

    def on_tick(self, now: float) -> list[Effect]:
        if now < self._next_check_at:
            return []
        self._next_check_at = now + CHECK_EVERY_S
        missing_links = max(0, LINKS_WANTED - self._count_useful_links())
        should_rotate = self._rotate_at is not None and now >= self._rotate_at
        effects = self.introductions.on_tick(now) + self._close_surplus_links() + self._redial_most_recent_peer(now)
        if missing_links > len(self._dialing) or should_rotate:
            effects += self._dial_random_members(missing_links, should_rotate, now)
        elif missing_links or self._rotates_by_introduction:
            effects += self._ask_for_introductions(missing_links, now)
        if should_rotate:
            self._forget_unknown_peers()
        if self._rotate_at is None or should_rotate:
            self._rotate_at = now + ROTATE_EVERY_S * self._rng.uniform(0.5, 1.5)
        effects += (
            self._split_detection.on_tick(now, self.up) + self.reachability.on_tick(now) + self._partition.on_tick(now)
        )
        for peer, address in self._partition.next_to_dial(self._dialable_peers(self._partition.addresses()), now):
            effects.append(self._dial(peer, address, SHORT_CONNECT_TIMEOUT_S))
        if now >= self._next_lost_peer_dial_at:
            for peer, address in self._peers_due_for_dial(self._lost_peers(), now)[:1]:
                self._next_lost_peer_dial_at = now + LOST_PEER_DIAL_INTERVAL_S
                effects.append(self._dial(peer, address))
        return effects

    def hang_up(self, peer: bytes, reason: str) -> list[Effect]:
        """Announce the end of our link and close it, so that the peer does not suspect us of a crash."""
        if self.up.pop(peer, None) is None:
            return []
        self.introductions.on_link_down(peer)
        event = Emit("link_down", {"peer": peer.hex()[:8], "reason": reason})
        return [event, Send(peer, Parting()), HangUp(peer)]

    def shut_out(self, peer: bytes) -> list[Effect]:
        """Close our link to a banned peer, if there is such a link, and refuse the peer's future connections."""
        return [*self.hang_up(peer, "banned by the owner"), ShutOut(peer)] if peer in self.up else []

    # -- Decisions -----------------------------------------------------------------------------------

    def _count_useful_links(self) -> int:
        """Count our links, except links to peers that have no direct address and also depend on their link to us."""
        linked = map(self._membership.members.get, self.up)
        return sum(
            member is None or not depends_on_us(member) or bool(direct_addresses_in(member.address))
            for member in linked
        )

    def _redial_most_recent_peer(self, now: float) -> list[Effect]:
        """Redial the most recent peer if no link is left.

        If most members are behind NAT, dialing random members would seldom find one that accepts connections.
        """
        if self.up or self._most_recent_peer is None or not self._membership.is_alive(self._most_recent_peer):
            return []
        return self.connect_to_members([self._most_recent_peer], now) if self._any_needs_introduction() else []

    def _any_needs_introduction(self) -> bool:
        return any(self._needs_introduction(member.key) for member in self._membership.members.alive())

    def _dial_random_members(self, missing_links: int, should_rotate: bool, now: float) -> list[Effect]:
        """Dial random members. Also request introductions, since most dials to members behind NAT fail."""
        effects = self._ask_for_introductions(missing_links, now)
        sample = [member for member in self._membership.random_members(DIAL_CANDIDATES) if member.is_alive]
        undialable_count = sum(self._needs_introduction(member.key) for member in sample)
        # If few members accept connections, these members soon reach their link limit. Redialing such a member
        # immediately would only make it drop another peer.
        avoids_full_peers = undialable_count > 0 and len(self.up) >= LINKS_FEW
        eligible = [m for m in sample if not (avoids_full_peers and now < self._full_until.get(m.key, now))]
        may_relay = missing_links > 0 and (len(self.up) < LINKS_FEW or not self.introductions.pending_count)
        candidates = self._peers_due_for_dial(
            ((m.key, self._addresses_to_dial(m, now, may_relay)) for m in eligible), now
        )
        # Prefer members to which we can be introduced if the dial fails.
        if introducible := self.introductions.introducible_members():
            candidates.sort(key=lambda entry: (self._needs_introduction(entry[0]), entry[0] not in introducible))
        count = max(0, missing_links - len(self._dialing))
        effects += [self._dial(peer, address) for peer, address in candidates[:count]]
        return effects + self._begin_rotation(candidates[count:], undialable_count) if should_rotate else effects

    def _ask_for_introductions(self, missing_links: int, now: float) -> list[Effect]:
        introductions = self.introductions
        count = max(missing_links - introductions.pending_count, 1 if self._rotates_by_introduction else 0)
        if not count or not self._any_needs_introduction():
            return []
        effects = introductions.ask_for_lists(now)
        for peer in introductions.shuffled_candidates(self._needs_introduction, now)[:count]:
            request = introductions.request_introduction(peer, now)
            if request and self._rotates_by_introduction:
                self._rotates_by_introduction = False
                self._replacement_peer = peer
            effects += request
        return effects

    def _needs_introduction(self, peer: bytes) -> bool:
        """Return whether `peer` is alive and unlinked, and has no address at which a dial is likely to work."""
        member = self._membership.members[peer]
        if member.state != State.ALIVE or peer in self.up:
            return False
        untried = [
            address
            for address in direct_addresses_in(member.address)
            if address not in self._failed_addresses.get(peer, ())
        ]
        return not untried or (all(map(is_private, untried)) and self.introductions.has_outside_neighbour)

    def _may_be_on_another_lan(self, peer: bytes, address: str, code: str) -> bool:
        """Return whether a failed dial was to be expected, because the private address may belong to another LAN."""
        if code not in NOT_FOUND_CODES or not is_private(address):
            return False
        member = self._membership.members.get(peer)
        addresses = self._seeds.get(peer, "") if member is None else member.address
        has_public_address = any(candidate and not is_private(candidate) for candidate in addresses.split(","))
        return has_public_address or self.introductions.has_outside_neighbour

    def _addresses_to_dial(self, member: Member, now: float, may_relay: bool = True) -> str:
        """Return the addresses at which to dial a member. Omit meeting points while an introduction may succeed."""
        is_on_our_lan = member.original_addresses and self.introductions.shares_our_router(member.key)
        addresses = member.original_addresses if is_on_our_lan else member.address
        direct = ",".join(direct_addresses_in(addresses))
        if direct == addresses or (may_relay and not self.introductions.may_reach(member.key, now)):
            return addresses
        return direct

    def _dial(self, peer: bytes, addresses: str, connect_s: float = DIAL_TIMEOUT_S) -> Effect:
        """Dial the next of the comma-separated addresses. The timeout `connect_s` applies if there is only one."""
        choices = addresses.split(",")
        failures = self._retry[peer].failures if peer in self._retry else 0
        address = choices[failures % len(choices)]
        self._dialing[peer] = address
        if parse_meeting_point(address):
            return Dial(peer, address, DIAL_TIMEOUT_S)
        return Dial(peer, address, SHORT_CONNECT_TIMEOUT_S if len(choices) > 1 else connect_s)

    def _lost_peers(self) -> list[tuple[bytes, str]]:
        """Return (key, address) of dead members, which may only be unreachable, and of unknown or departed seeds."""
        members = self._membership.members
        dead = [(m.key, m.address) for m in members.gone() if m.state == State.DEAD]
        gone = (peer for peer in self._seeds if members.state_of(peer) in (None, State.LEFT))
        return dead + [(peer, self._seeds[peer]) for peer in gone]

    def _dialable_peers(self, peers: Iterable[tuple[bytes, str]]) -> list[tuple[bytes, str]]:
        return [(peer, address) for peer, address in peers if address and self._may_be_dialed(peer)]

    def _may_be_dialed(self, peer: bytes) -> bool:
        is_under_way = peer in self._dialing or self.introductions.is_under_way(peer)
        return peer not in self.up and not is_under_way and peer not in self._membership.banned

    def _peers_due_for_dial(self, peers: Iterable[tuple[bytes, str]], now: float) -> list[tuple[bytes, str]]:
        """Return the unlinked peers whose back-off has expired, in random order."""
        due_peers = []
        for peer, address in self._dialable_peers(peers):
            retry = self._retry.setdefault(peer, self._first_retry(peer, now))
            if now >= retry.until:
                due_peers.append((peer, address))
        self._rng.shuffle(due_peers)
        return due_peers

    def _first_retry(self, peer: bytes, now: float) -> _Retry:
        if self._membership.members.state_of(peer) == State.LEFT:
            return _Retry(DEPARTED_SEED_RETRY_S, until=now + DEPARTED_SEED_RETRY_S)
        peer_dials_first = bool(self._membership.address) and peer < self._membership.key and len(self.up) >= LINKS_FEW
        return _Retry(RETRY_FIRST_S, until=now + (SECOND_DIALER_DELAY_S if peer_dials_first else 0.0))

    def _back_off(self, peer: bytes, now: float) -> None:
        """Delay the next dial to `peer` by exponential back-off.

        The delay has jitter, so that nodes do not all dial simultaneously when a network is repaired. If the peer has
        several addresses, the delay applies only after all of them have failed.
        """
        retry = self._retry.setdefault(peer, _Retry(RETRY_FIRST_S, until=now))
        member = self._membership.members.get(peer)
        addresses = self._seeds.get(peer, "") if member is None else member.address
        retry.failures += 1
        if retry.failures % len(addresses.split(",")) == 0:
            retry.fail(now, RETRY_MAX_S, self._rng)

    def _forget_unknown_peers(self) -> None:
        """Drop the back-off of peers that are no longer in the member table."""
        members = self._membership.members
        self._retry = {p: retry for p, retry in self._retry.items() if p in members or p in self._seeds}
        self._full_until = {p: until for p, until in self._full_until.items() if p in members}
        addresses_by_peer = {p: {*members[p].address.split(",")} for p in self._failed_addresses if p in members}
        self._failed_addresses = {
            p: self._failed_addresses[p] & addresses for p, addresses in addresses_by_peer.items()
        }

    def _begin_rotation(self, candidates: list[tuple[bytes, str]], undialable_count: int) -> list[Effect]:
        """Open a link that will replace an old one, if there are more members than links.

        Args:
            candidates: (key, address) of the members that could be dialed.
            undialable_count: How many of the sampled members need an introduction.
        """
        self._replacement_peer = None
        self._rotates_by_introduction = False
        if len(self.up) < LINKS_WANTED:
            return []
        candidates = [(peer, address) for peer, address in candidates if not self._needs_introduction(peer)]
        if undialable_count and self._rng.random() * (undialable_count + len(candidates)) < undialable_count:
            self._rotates_by_introduction = True
        elif candidates:
            self._replacement_peer = candidates[0][0]
            return [self._dial(*candidates[0])]
        return []

    def _end_rotation(self, replacement: bytes, introducer: bytes | None) -> list[Effect]:
        """Complete a rotation: close the link to the new peer's introducer if possible, or else the oldest link.

        The introducer remains reachable in two hops, through the new peer. Keeping the direct link would add a triangle
        to the graph with every rotation, and models mix slowly in a highly clustered graph.
        """
        self._replacement_peer = None
        candidates = closable_links(self.up, self._membership.members, [replacement, *self.protected_peers()])
        if not candidates or self._count_useful_links() <= LINKS_WANTED:
            return []
        return self.hang_up(
            introducer if introducer is not None and introducer in candidates else candidates[0], "rotated"
        )

    def _close_surplus_links(self, *newest: bytes) -> list[Effect]:
        if len(self.up) <= LINKS_MAX:
            return []
        closed = surplus_links(self.up, self._membership.members, [*newest, *self.protected_peers()])
        return [effect for peer in closed for effect in self.hang_up(peer, "rotated")]
