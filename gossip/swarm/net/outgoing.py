"""Manages outgoing links and address probes, made by a direct dial, by TCP hole punching or through a meeting point.

A direct dial and a hole punch to the same peer may run concurrently. The attempt that succeeds first cancels the other
attempt, unless its TCP connection is already open. In that case the peer keeps the newer link. A call is a request to a
meeting point for a connection to a peer.

All hole punches between two nodes use the same pair of ports. So the first punch keeps the ports, and a later punch in
the opposite direction only waits for its result. Restarting the punch with the dialing and accepting sides swapped does
not work: a SYN with a new sequence number leaves both ends in SYN-RECEIVED, and Linux routers then block later punches
between these ports.
"""

import math
from collections.abc import Callable, Container, Iterator, Sequence

import zmq

from gossip.errors import NetworkError
from gossip.swarm.net import tcp
from gossip.swarm.net.accepting import LINGER_S
from gossip.swarm.net.attempts import Detour
from gossip.swarm.net.calls import Accept, CallAction, Calls, Connect
from gossip.swarm.net.credentials import Credentials
from gossip.swarm.net.dialing import AddressProbe, DialedLink
from gossip.swarm.net.incoming import IncomingLinks
from gossip.swarm.net.name_lookup import NameLookup
from gossip.swarm.net.security import OTHER_KEY_CODES, Welcome
from gossip.swarm.net.sockets import LinkContext
from gossip.swarm.net.source_port import SourcePort
from gossip.swarm.net.ways import ConnectPlan
from gossip.swarm.protocol.interface.routes import Route, parse_meeting_point
from gossip.swarm.protocol.interface.wire_events import DIAL_TIMEOUT_S, AddressTried, LinkRefused, LinkUp, WireEvent

LINKS_DIALED_MAX = 64  # max. outgoing links; each needs three sockets and up to 32 MiB of receive queue
ADDRESS_PROBES_MAX = 8  # max. concurrent probes of other members' addresses


class OutgoingLinks:
    """Opens and tracks a node's outgoing links. Methods return immediate events; later ones come from `poll`.

    Args:
        context: The state that the node's links share.
        incoming: Accepts the links that peers request by hole punching or at a meeting point.
        credentials: Chooses the swarm key for each peer.
        detour: The fallback route, if there is one.
        hello_for: Builds the hello for a peer. It may raise NetworkError.
        is_up: Returns whether a peer has any link, according to the events so far.
        wake: Called from another thread when `poll` has something to do.
    """

    def __init__(
        self,
        context: LinkContext,
        *,
        incoming: IncomingLinks,
        credentials: Credentials,
        detour: Detour | None,
        hello_for: Callable[[bytes], bytes],
        is_up: Callable[[bytes], bool],
        wake: Callable[[], None],
    ) -> None:
        self._context = context
        self._incoming = incoming
        self._credentials = credentials
        self._detour = detour
        self._hello_for = hello_for
        self._is_up = is_up
        self.source = SourcePort()
        self.calls = Calls(context.keys, self.source.port, wake)
        self.links: list[DialedLink] = []
        self._newest_links: dict[bytes, DialedLink] = {}  # by peer: the link that has come up last
        self._probes: list[AddressProbe] = []
        self._resolver = NameLookup(wake)

    def dial(self, peer: bytes, address: str, now: float, connect_s: float = DIAL_TIMEOUT_S) -> list[WireEvent]:
        """Start dialing `peer`, unless it is linked or already being dialed."""
        is_dialed = any(link.peer == peer and not _is_punch_via_member(link) for link in self.links)
        if is_dialed or self._is_up(peer) or self.calls.is_calling(peer):
            return []
        if not parse_meeting_point(address):
            return self._connect(peer, address, None, now, connect_s)
        try:
            self._check_may_dial(peer, now)
            self.calls.call(peer, address, now, is_probe=False)
        except NetworkError as error:
            return [LinkRefused(peer, address, "CANNOT_DIAL", str(error))]
        return []

    def punch(self, peer: bytes, address: str, dials: bool, now: float) -> list[WireEvent]:
        """Start hole punching to `peer` at IP:PORT, as the dialing side if `dials` is set, else as the accepting side.

        The dialing side does nothing if `peer` is linked, or if a punch is already in progress.
        """
        if not tcp.is_numeric_address(address):
            return [LinkRefused(peer, address, "CANNOT_DIAL", "hole punching needs a numeric IP:PORT")] if dials else []
        plan = ConnectPlan(Route.PUNCHED, address, self.source.port)
        if not dials:
            return self._accept(Accept(peer, plan, address), now)
        if self._is_up(peer) or any(link.peer == peer and _is_punch_via_member(link) for link in self.links):
            return []
        return self._connect(peer, address, plan, now)

    def try_address(self, peer: bytes, address: str, now: float) -> list[WireEvent]:
        if len(self._probes) + self.calls.count(is_probe=True) >= ADDRESS_PROBES_MAX:
            return [AddressTried(peer, address, "CANNOT_DIAL")]
        if not parse_meeting_point(address):
            return self._start_probe(peer, address, None, now)
        try:  # an existing link may occupy the only pair of ports that hole punching can use
            self.calls.call(peer, address, now, is_probe=True, may_punch=not self._is_up(peer))
        except NetworkError:
            return [AddressTried(peer, address, "CANNOT_DIAL")]
        return []

    def send(self, peer: bytes, frames: Sequence[bytes]) -> bool | None:
        """Queue a message. Return whether it was queued, or None if `peer` has no outgoing link."""
        link = self._newest_links.get(peer)
        return link.send(frames) if link is not None else None

    def welcome_from(self, peer: bytes) -> Welcome | None:
        link = self._newest_links.get(peer)
        return link.welcome if link is not None else None

    def hang_up(self, peer: bytes, now: float, linger_s: float) -> None:
        self.calls.cancel(peer)
        for link in [link for link in self.links if link.peer == peer]:
            self._drop(link, linger_s if link.is_up else 0, now)

    def poll(self, ready: Container[object], now: float) -> Iterator[WireEvent]:
        """Read the sockets that are in `ready`, handle timeouts, and yield the resulting events."""
        for link in list(self.links):
            if not link.is_over:  # an earlier iteration may have closed it as redundant
                yield from self._poll_link(link, ready, now)
        for probe in list(self._probes):
            if (result := probe.outcome(now)) is not None:
                self._probes.remove(probe)
                probe.close(0)
                if not self.calls.fall_back_to_relay(result, now):
                    yield result
        for action in self.calls.poll(now):
            yield from self._run_action(action, now)

    def next_deadline(self) -> float:
        attempts: list[DialedLink | AddressProbe] = [*(link for link in self.links if not link.is_up), *self._probes]
        return min((attempt.deadline for attempt in attempts), default=math.inf)

    def close(self, now: float) -> None:
        """Close all outgoing links. Queued messages get LINGER_S to be sent."""
        self.calls.close()
        while self._probes:
            self._probes.pop().close(0)
        for link in list(self.links):
            self._drop(link, LINGER_S if link.is_up else 0, now)
        self.source.close()

    def _poll_link(self, link: DialedLink, ready: Container[object], now: float) -> Iterator[WireEvent]:
        events = list(link.read(now)) if link.socket in ready or link.monitor in ready else []
        if not link.is_over:
            events += link.check_timers(now)
        if link.is_over:
            self._drop(link, 0, now)
        elif link.is_punching and self._is_up(link.peer):
            self._drop(link, 0, now)
            self.calls.cancel(link.peer)
        for event in events:
            if isinstance(event, LinkRefused):
                yield from self._on_refused(link, event, now)
                continue
            if isinstance(event, LinkUp):
                self._on_up(link, now)
            yield event

    def _on_up(self, link: DialedLink, now: float) -> None:
        self._credentials.reset(link.peer)
        self.calls.cancel(link.peer)
        if not link.is_over:
            self._newest_links[link.peer] = link
            for other in [other for other in self.links if other.peer == link.peer and not other.is_connected]:
                self._drop(other, 0, now)

    def _on_refused(self, link: DialedLink, refusal: LinkRefused, now: float) -> list[WireEvent]:
        if self.calls.fall_back_to_relay(refusal, now):
            return []
        if refusal.code not in OTHER_KEY_CODES or not self._credentials.try_earlier_key(link.peer):
            self._credentials.reset(link.peer)
            return [refusal]
        # Retry with the earlier swarm key. A hole punch cannot be retried here, because another member has to arrange
        # it again; the next punch will use the earlier key.
        return [refusal] if _is_punch_via_member(link) else self.dial(link.peer, link.address, now)

    def _run_action(self, action: CallAction, now: float) -> list[WireEvent]:
        """Carry out the next action of a call at a meeting point."""
        match action:
            case Accept():
                return self._accept(action, now)
            case Connect(peer, address, plan, is_probe=True):
                return self._start_probe(peer, address, plan, now)
            case Connect(peer, address, plan) if not self._is_up(peer):
                return self._connect(peer, address, plan, now)
            case Connect(peer):
                self.calls.cancel(peer)
                return []
            case LinkRefused(peer=peer):
                self._credentials.reset(peer)
        return [action]

    def _connect(
        self, peer: bytes, address: str, plan: ConnectPlan | None, now: float, connect_s: float = DIAL_TIMEOUT_S
    ) -> list[WireEvent]:
        """Open a link as `plan` describes, or by a direct dial of `address` if it is None."""
        if plan is not None and self._incoming.is_punching(plan.address):
            plan = plan._replace(is_idle=True)  # do not connect; wait for the result of the incoming punch
        try:
            self._check_may_dial(peer, now)
            hello = self._hello_for(peer)
            target = plan or self._resolver.look_up(tcp.checked_address(address))
            is_member = self._credentials.keys is not None
            link = DialedLink(
                self._context, peer, address, target, now, self._detour, self.source, hello, is_member, connect_s
            )
        except (NetworkError, zmq.ZMQError) as error:
            refusal = LinkRefused(peer, address, "CANNOT_DIAL", str(error))
            return [] if self.calls.fall_back_to_relay(refusal, now) else [refusal]
        self.links.append(link)
        return []

    def _start_probe(self, peer: bytes, address: str, plan: ConnectPlan | None, now: float) -> list[WireEvent]:
        try:
            target = plan or self._resolver.look_up(tcp.checked_address(address))
            probe = AddressProbe(self._context, peer, address, target, now, self._detour)
        except NetworkError, zmq.ZMQError:
            result = AddressTried(peer, address, "CANNOT_DIAL")
            return [] if self.calls.fall_back_to_relay(result, now) else [result]
        self._probes.append(probe)
        return []

    def _accept(self, accept: Accept, now: float) -> list[WireEvent]:
        pending_links = (link for link in self.links if not link.is_up and not link.plan.is_idle)
        if any(link.plan.is_punch_to(accept.plan.address) for link in pending_links):
            return []
        return self._incoming.accept_peer(accept.peer, accept.plan, accept.host, now)

    def _check_may_dial(self, peer: bytes, now: float) -> None:
        """Raise NetworkError if `peer` is this node or is blocked, or if too many links are open."""
        if peer == self._context.keys.public:
            raise NetworkError("that public key is this node's own")
        if blocked_s := self._context.guard.blocked_seconds_left(peer, now):
            raise NetworkError(f"it flooded this node, and is refused for another {blocked_s:.0f} s")
        if len(self.links) + self.calls.count(is_probe=False) >= LINKS_DIALED_MAX:
            raise NetworkError(f"{LINKS_DIALED_MAX} links are open already")

    def _drop(self, link: DialedLink, linger_s: float, now: float) -> None:
        self.links.remove(link)
        link.end(linger_s, now)
        if self._newest_links.get(link.peer) is link:
            del self._newest_links[link.peer]
            self._newest_links.update(
                (other.peer, other) for other in self.links if other.peer == link.peer and other.is_up
            )


def _is_punch_via_member(link: DialedLink) -> bool:
    """Return whether another member arranged this hole punch.

    In that case `link.address` is the punch's target. If a meeting point arranged the punch, `link.address` is the
    meeting point's address.
    """
    return link.plan.is_punch_to(link.address)
