"""The neighbour list: keeps 8 to 16 links to other members open, and replaces one now and then.

Probes and exchanges use these links. A new connection is expensive (a CURVE handshake moves about 1 kB), so a node
keeps a few and replaces them slowly; over time that still mixes models like random peers. This module knows peers and
addresses, not sockets: dialing is an effect, and a link exists once LinkUp has come.

A link that is closed on purpose is announced first (Parting), because one that ends unannounced is taken for a crash.
Lost peers, that is seeds and members declared dead, are dialed again without end, with exponential back-off. Members
that were lost together are dialed twice a second for ten minutes (network_partition.py).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from gossip.protocol.connections.duplicate_keys import DuplicateKeys
from gossip.protocol.connections.network_partition import NetworkPartition
from gossip.protocol.connections.reachability import Reachability
from gossip.protocol.connections.split_detection import SplitDetection
from gossip.protocol.interface.events import Dial, Effect, Emit, HangUp, Send
from gossip.protocol.interface.messages import MembersRequest, Parting, State, Update
from gossip.protocol.interface.routes import Route
from gossip.protocol.interface.wire_events import DIAL_PATIENCE_S, REPLACED, ShutOut
from gossip.protocol.members.membership import Membership, is_trained

LINKS_WANTED = 8
LINKS_MAX = 16
ROTATE_EVERY_S = 30.0  # on average
CHECK_EVERY_S = 0.5  # time between two checks whether to dial or to close a link
# Of two nodes that can reach each other, the one with the lower key dials; the other waits this long before it dials
# too. Without that rule every pair of a small swarm opens two connections. A node with fewer than LINKS_FEW links does
# not wait: a newcomer needs a second donor.
GRACE_S = 2.0
LINKS_FEW = 2
ASKED = 64  # candidates for a dial, drawn at random from a larger swarm's members
# Wait before a peer is dialed again after a failure: doubles each time, up to the maximum.
RETRY_FIRST_S = 0.5
RETRY_MAX_S = 30.0
LOST_EVERY_S = 2.0  # time between two dials to lost peers, however many there are
RESEED_EVERY_S = 180.0  # wait between dials to a seed that left: it may be started again, and has to be found
# Timeout of the TCP connection where there is another address to try, or the same one is dialed again soon.
CONNECT_QUICKLY_S = 1.0
# The same refusal by the same peer is logged again after this long. So many refusals are remembered.
TELL_REFUSAL_AGAIN_S = 600.0
REFUSALS_TOLD_MAX = 1_024


@dataclass(slots=True)
class _Retry:
    """Back-off of one peer."""

    not_before: float
    wait_s: float
    failures: int = 0  # failed dials so far: selects the address that is next


@dataclass(slots=True)
class _LoggedRefusal:
    """The last logged refusal by one peer at one address."""

    code: str
    at: float
    repeats: int = 0  # the same refusals since then, not logged


class Links:
    """Which peers we are connected to, and whom to dial next."""

    def __init__(self, membership: Membership, rng: random.Random) -> None:
        self._membership = membership
        self._rng = rng
        self.up: dict[bytes, float] = {}  # peer -> when the link opened; without links that we have closed
        self.spared: Callable[[], list[bytes]] = list  # peers that a state is sent to or received from: never rotated
        self._routes: dict[bytes, Route] = {}  # of open links
        self._parting: dict[bytes, None] = {}  # peers that have announced the end of their link
        self._seeds: dict[bytes, str] = {}
        self._dialing: dict[bytes, str] = {}
        self._retry: dict[bytes, _Retry] = {}
        self._partition = NetworkPartition(membership)
        self._duplicate_keys = DuplicateKeys()
        self._split_detection = SplitDetection(membership)
        self.reachability = Reachability(membership, rng)
        self._logged_refusals: dict[tuple[bytes, str], _LoggedRefusal] = {}
        self._rotate_at: float | None = None
        self._next_check_at = 0.0
        self._next_lost_at = 0.0

    @property
    def relayed(self) -> int:
        """How many of our links a meeting point relays."""
        return sum(self._routes[peer] == Route.RELAYED for peer in self.up)

    def next_deadline(self) -> float:
        return self._next_check_at

    def check_soon(self, now: float) -> None:
        """Members have changed: check at the next tick instead of after CHECK_EVERY_S."""
        self._next_check_at = min(self._next_check_at, now)

    def on_members(self, peer: bytes, updates: Iterable[Update], now: float) -> None:
        """`peer` sent its member list. If it was asked because of a split, dial lost members that are alive there."""
        for lost in self._split_detection.on_members(peer, updates):
            self._retry.pop(lost, None)
            self._next_lost_at = now
        self.check_soon(now)

    def dial_seed(self, peer: bytes, address: str) -> list[Effect]:
        """Dial a seed that a ticket names; it need not be a known member."""
        if peer == self._membership.key:
            return []  # our own ticket
        self._seeds[peer] = address
        return [] if peer in self.up or peer in self._dialing else [self._dial(peer, address)]

    def seek(self, peers: Iterable[bytes], now: float) -> list[Effect]:
        """Dial members that are needed now, such as donors, even beyond LINKS_WANTED. Back-off after failures holds."""
        effects: list[Effect] = []
        for peer in peers:
            address, retry = self._membership.members[peer].address, self._retry.get(peer)
            may_dial = retry is None or retry.wait_s == RETRY_FIRST_S or now >= retry.not_before
            if address and may_dial and peer not in self.up and peer not in self._dialing:
                effects.append(self._dial(peer, address))
        return effects

    def on_link_up(
        self, peer: bytes, dialed: bool, now: float, address: str = "", route: Route = Route.DIALED
    ) -> list[Effect]:
        """address: where the peer was dialed, or where it says that it listens."""
        self._dialing.pop(peer, None)
        self._parting.pop(peer, None)
        self._retry.pop(peer, None)
        self._logged_refusals = {place: logged for place, logged in self._logged_refusals.items() if place[0] != peer}
        if peer in self.up:
            return []
        self.up[peer], self._routes[peer] = now, route
        effects: list[Effect] = [Emit("link_up", {"peer": peer.hex()[:8], "dialed": dialed, "route": route.value})]
        effects += self.reachability.on_link_up(peer, dialed, address, now)
        member = self._membership.members.get(peer)
        if member is not None and member.state == State.DEAD:
            effects.append(Send(peer, MembersRequest()))  # a partition may have ended: who else is on its side?
        return effects + self._drop_oldest(keep=peer) if len(self.up) > LINKS_MAX else effects

    def on_parting(self, peer: bytes) -> list[Effect]:
        """`peer` announces that it will close our link: that is no crash."""
        if peer in self.up:
            self._parting[peer] = None
        return []

    def on_link_down(self, peer: bytes, now: float, reason: str) -> list[Effect]:
        self._parting.pop(peer, None)
        self._dialing.pop(peer, None)
        self._routes.pop(peer, None)
        self.reachability.on_link_down(peer)
        if self.up.pop(peer, None) is None:
            return []
        self._back_off(peer, now)
        effects: list[Effect] = [Emit("link_down", {"peer": peer.hex()[:8], "reason": reason})]
        return effects + self._duplicate_keys.on_replaced(peer, now) if reason == REPLACED else effects

    def is_surprise(self, peer: bytes) -> bool:
        """Would the end of our link to `peer` be unannounced? Call this before `on_link_down`."""
        return peer in self.up and peer not in self._parting

    def on_link_refused(self, peer: bytes, address: str, code: str, reason: str, now: float) -> list[Effect]:
        if self._dialing.pop(peer, None) is not None:
            self._back_off(peer, now)
        logged = self._logged_refusals.get((peer, address))
        if logged is not None and logged.code == code and now < logged.at + TELL_REFUSAL_AGAIN_S:
            logged.repeats += 1  # lost peers are dialed without end: one line in the log is enough
            return []
        fields: dict[str, object] = {"peer": peer.hex()[:8], "address": address, "code": code, "reason": reason}
        if logged is not None:
            fields |= {"is_known": logged.code == code, "untold": logged.repeats}
        self._logged_refusals.pop((peer, address), None)
        self._logged_refusals[peer, address] = _LoggedRefusal(code, now)
        if len(self._logged_refusals) > REFUSALS_TOLD_MAX:
            del self._logged_refusals[next(iter(self._logged_refusals))]
        return [Emit("link_refused", fields)]

    def on_tick(self, now: float) -> list[Effect]:
        if now < self._next_check_at:
            return []
        self._next_check_at = now + CHECK_EVERY_S
        missing = max(0, LINKS_WANTED - len(self.up) - len(self._dialing))
        shall_rotate = self._rotate_at is not None and now >= self._rotate_at
        effects: list[Effect] = []
        if missing or shall_rotate:
            candidates = self._due(((m.key, m.address) for m in self._membership.panel(ASKED) if m.is_alive), now)
            effects += [self._dial(peer, address) for peer, address in candidates[:missing]]
            if shall_rotate:
                effects += self._rotate(candidates[missing:])
                self._forget_unknown()
        if self._rotate_at is None or shall_rotate:
            self._rotate_at = now + ROTATE_EVERY_S * self._rng.uniform(0.5, 1.5)
        effects += (
            self._split_detection.on_tick(now, self.up) + self.reachability.on_tick(now) + self._partition.on_tick(now)
        )
        for peer, address in self._partition.next_to_dial(self._undialed(self._partition.addresses()), now):
            effects.append(self._dial(peer, address, CONNECT_QUICKLY_S))
        if now >= self._next_lost_at:
            for peer, address in self._due(self._lost(), now)[:1]:
                self._next_lost_at = now + LOST_EVERY_S
                effects.append(self._dial(peer, address))
        return effects

    def hang_up(self, peer: bytes, reason: str) -> list[Effect]:
        """Announce the end of our link and close it, so that the peer does not suspect us of a crash."""
        if self.up.pop(peer, None) is None:
            return []
        note = Emit("link_down", {"peer": peer.hex()[:8], "reason": reason})
        return [note, Send(peer, Parting()), HangUp(peer)]

    def shut_out(self, peer: bytes) -> list[Effect]:
        """Close our link to a banned peer, if there is one. It is told why first, and refused from then on."""
        return [*self.hang_up(peer, "banned by the owner"), ShutOut(peer)] if peer in self.up else []

    # -- Decisions -----------------------------------------------------------------------------------

    def _dial(self, peer: bytes, addresses: str, connect_s: float = DIAL_PATIENCE_S) -> Effect:
        """Dial one of the comma-separated addresses, after each refusal the next. connect_s: if there is only one."""
        choices = addresses.split(",")
        failures = self._retry[peer].failures if peer in self._retry else 0
        address = choices[failures % len(choices)]
        self._dialing[peer] = addresses
        return Dial(peer, address, CONNECT_QUICKLY_S if len(choices) > 1 else connect_s)

    def _lost(self) -> list[tuple[bytes, str]]:
        """Members declared dead, which may only be out of reach, and seeds that are unknown or have left."""
        members = self._membership.members
        dead = [(m.key, m.address) for m in members.gone() if m.state == State.DEAD]
        gone = (peer for peer in self._seeds if peer not in members or members[peer].state == State.LEFT)
        return dead + [(peer, self._seeds[peer]) for peer in gone]

    def _undialed(self, known: Iterable[tuple[bytes, str]]) -> list[tuple[bytes, str]]:
        return [(peer, address) for peer, address in known if address and self._may_be_dialed(peer)]

    def _may_be_dialed(self, peer: bytes) -> bool:
        return peer not in self.up and peer not in self._dialing and peer not in self._membership.banned

    def _due(self, known: Iterable[tuple[bytes, str]], now: float) -> list[tuple[bytes, str]]:
        """The peers without a link whose wait is over, in random order."""
        found = []
        for peer, address in self._undialed(known):
            retry = self._retry.setdefault(peer, self._first_retry(peer, now))
            if now >= retry.not_before:
                found.append((peer, address))
        self._rng.shuffle(found)
        return found

    def _first_retry(self, peer: bytes, now: float) -> _Retry:
        if self._has_left(peer):
            return _Retry(now + RESEED_EVERY_S, RESEED_EVERY_S)
        we_wait = bool(self._membership.address) and peer < self._membership.key and len(self.up) >= LINKS_FEW
        return _Retry(now + (GRACE_S if we_wait else 0.0), RETRY_FIRST_S)

    def _back_off(self, peer: bytes, now: float) -> None:
        """Exponential back-off, with jitter, so that not all nodes dial at once when a network is repaired.

        A peer's next address is tried at once; only after the last one does the wait begin.
        """
        retry = self._retry.get(peer) or _Retry(now, RETRY_FIRST_S)
        member = self._membership.members.get(peer)
        addresses = self._seeds.get(peer, "") if member is None else member.address
        retry.failures += 1
        if retry.failures % len(addresses.split(",")) == 0:
            longest_s = RESEED_EVERY_S if self._has_left(peer) else RETRY_MAX_S
            retry.not_before = now + retry.wait_s * self._rng.uniform(0.5, 1.5)
            retry.wait_s = min(longest_s, 2 * retry.wait_s)
        self._retry[peer] = retry

    def _has_left(self, peer: bytes) -> bool:
        member = self._membership.members.get(peer)
        return member is not None and member.state == State.LEFT

    def _forget_unknown(self) -> None:
        """Drop the back-off of peers that are no longer in the member table."""
        members = self._membership.members
        self._retry = {p: retry for p, retry in self._retry.items() if p in members or p in self._seeds}

    def _rotate(self, fresh: list[tuple[bytes, str]]) -> list[Effect]:
        """Replace the oldest link by a new one, where there are more members than links."""
        if not fresh or len(self.up) < LINKS_WANTED:
            return []
        return [*self._drop_oldest(), self._dial(*fresh[0])]

    def _drop_oldest(self, keep: bytes | None = None) -> list[Effect]:
        """Close the oldest link to a peer without a trained model, else the oldest of all; never a spared one.

        A burst of newcomers would otherwise push out links that training needs, and each other before any is served.
        """
        spared, members = self.spared(), self._membership.members

        def priority(peer: bytes) -> tuple[bool, float, bytes]:
            return peer in members and is_trained(members[peer]), self.up[peer], peer

        return self.hang_up(min((p for p in self.up if p != keep and p not in spared), key=priority), "rotated")
