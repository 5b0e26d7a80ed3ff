"""The simulated network: hosts with limited bandwidth, links with a delay, host crashes and link failures.

It has the interface of the real transport, and counts messages, handshakes and heartbeats in the same traffic counter
(`Ledger`). TCP's guarantees hold: frames on one link arrive in order, data sent before a close arrives before the
close, and sending on a link that the other end has dropped resets the link. Only a partition (`cut`) is harsher than in
TCP: messages in transit are lost even if the partition is too short to break the link.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

from gossip.sim.access_link import AccessLink
from gossip.sim.routers import Routers
from gossip.sim.world import World
from gossip.swarm.net.ledger import (
    HANDSHAKE_DIALER_BYTES,
    HANDSHAKE_LISTENER_BYTES,
    HEARTBEAT_INTERVAL_S,
    Ledger,
    LinkMeter,
    message_bytes,
)
from gossip.swarm.protocol.interface.messages import SEND_QUEUE_MESSAGES_MAX
from gossip.swarm.protocol.interface.routes import Route
from gossip.swarm.protocol.interface.wire_events import (
    DIAL_TIMEOUT_S,
    PUNCH_DURATION_S,
    REPLACED_REASON,
    AddressTried,
    FramesReceived,
    LinkDown,
    LinkRefused,
    LinkUp,
    Punch,
    WireEvent,
)

HEARTBEAT_TIMEOUT_S = 4.0  # a link closes after this long without heartbeats
# A *stray* message was in transit when its connection broke, and arrives over the next connection within this time.
STRAY_DELAY_S_MAX = 2.0
STRAY_DUPLICATE_SHARE = 0.3  # fraction of stray messages that arrive twice


@dataclass(frozen=True, slots=True)
class NetworkModel:
    """Delay, loss and bandwidth. Delay is one way; the bandwidth is that of each host, shared by its links."""

    delay_s: float = 0.01
    jitter_s: float = 0.005  # uniform around the delay
    loss: float = 0.0  # share of payloads (not control messages) that vanish
    upload_bytes_per_s: float = math.inf
    download_bytes_per_s: float = math.inf
    link_life_s: float = math.inf  # connections break by themselves after this long on average
    strays: float = 0.0  # fraction of a broken connection's messages in transit that still arrive later
    region_delay_s: float = 0.0  # added to the delay between hosts of different regions
    region_bytes_per_s: float = math.inf  # bandwidth that a region's hosts share to reach other regions


@dataclass(frozen=True, slots=True)
class HostProfile:
    """Per-host settings that add to or override the network model."""

    delay_s: float = 0.0  # added to the model's delay, on every link of this host
    upload_bytes_per_s: float | None = None  # None uses the network model's bandwidth
    region: int = 0


DEFAULT_PROFILE = HostProfile()


@dataclass(slots=True, eq=False)
class _Link:
    """One connection. Both hosts hold the same object, so a late close of an old link cannot affect its successor."""

    last_arrival_at: dict[bytes, float]  # by receiver, so that frames stay in order
    delay_s: float  # delay added to the network model's by the two hosts and their regions
    is_between_regions: bool
    is_broken: bool = False  # the network broke the link; some in-flight messages may still arrive


@dataclass(slots=True, eq=False)
class _Transit:
    """A message in transit."""

    link: _Link
    sender: bytes
    receiver: bytes
    arrive: Callable[[], None]
    on_peer_gone: Callable[[], None]  # called instead of `arrive` if the receiver has dropped the link


@dataclass(slots=True)
class _Host:
    deliver: Callable[[WireEvent], None]
    address: str
    ledger: Ledger
    uplink: AccessLink
    downlink: AccessLink
    links: dict[bytes, _Link] = field(default_factory=dict)
    meters: dict[bytes, list[LinkMeter]] = field(default_factory=dict)  # count each link's heartbeats, by peer
    punches: dict[bytes, Punch] = field(default_factory=dict)  # NAT hole-punching attempts in progress, by peer
    ledger_bytes_at_start: int = 0  # bytes already in the ledger when the host's process started
    next_heartbeat_at: float = 0.0


class Network:
    """The simulated network that connects all hosts of a swarm. Hosts are identified by 32-byte public keys."""

    def __init__(self, world: World, model: NetworkModel) -> None:
        self.model = model  # may be replaced while the world runs
        self.host_profiles: dict[bytes, HostProfile] = {}
        self.routers = Routers()
        # By host: a function that modifies the frames of each message that the host sends.
        self.tamper_hooks: dict[bytes, Callable[[Sequence[bytes]], Sequence[bytes]]] = {}
        self.refusal_reason: Callable[[bytes, bytes], str] = lambda key, peer: ""  # why `peer` refuses `key`, or ""
        self._cross_region_ledger = Ledger()  # counts the traffic between regions
        self._world = world
        self._hosts: dict[bytes, _Host] = {}
        self._cut_pairs: dict[tuple[bytes, bytes], None] = {}
        self._blocked_addresses: dict[tuple[bytes, str], None] = {}
        self._region_uplinks: dict[int, AccessLink] = {}  # from each region to all others

    def attach(self, key: bytes, address: str, ledger: Ledger, deliver: Callable[[WireEvent], None]) -> SimTransport:
        """Add a host. Returns the transport for its engine."""

        def upload_rate() -> float:
            host_rate = self.host_profiles.get(key, DEFAULT_PROFILE).upload_bytes_per_s
            return self.model.upload_bytes_per_s if host_rate is None else host_rate

        uplink = AccessLink(self._world, upload_rate)
        downlink = AccessLink(self._world, lambda: self.model.download_bytes_per_s)
        self._hosts[key] = _Host(
            deliver, address, ledger, uplink, downlink, ledger_bytes_at_start=_recorded_bytes(ledger)
        )
        return SimTransport(self, key)

    def crash(self, key: bytes) -> None:
        """Kill a host's process. Its peers see a connection reset, so they need not wait for a heartbeat timeout."""
        host = self._hosts.pop(key, None)
        if host is None:
            return
        host.uplink.clear()
        host.downlink.clear()
        for peer, link in host.links.items():
            self._close(peer, key, link, "connection reset")

    def cut(self, a: bytes, b: bytes, *, one_way: bool = False) -> None:
        """Drop all messages between two hosts until `heal`. With `one_way`, drop only those that `a` sends.

        Either way both ends miss each other's heartbeats, since a ping that does not arrive is not answered.
        """
        self._cut_pairs[a, b] = None
        if not one_way:
            self._cut_pairs[b, a] = None
        for key, peer in ((a, b), (b, a)):
            if key in self._hosts and peer in self._hosts[key].links:
                self._world.after(
                    HEARTBEAT_TIMEOUT_S, self._on_heartbeat_timeout, key, peer, self._hosts[key].links[peer]
                )

    def heal(self) -> None:
        """End all cuts."""
        self._cut_pairs.clear()

    def block_address(self, key: bytes, address: str) -> None:
        """Put a firewall in front of one address of a host: whoever dials it gets no answer."""
        self._blocked_addresses[key, address] = None

    def unblock_address(self, key: bytes, address: str) -> None:
        """Undo `block_address`."""
        del self._blocked_addresses[key, address]

    def record_heartbeats(self, key: bytes) -> None:
        """Record a host's heartbeats up to now in its ledger."""
        host = self._hosts.get(key)
        now = self._world.now()
        if host is not None and now >= host.next_heartbeat_at:
            host.next_heartbeat_at = now + HEARTBEAT_INTERVAL_S
            for meter in chain.from_iterable(host.meters.values()):
                meter.count_heartbeats(now)

    def bytes_sent(self, key: bytes) -> tuple[int, int]:
        """Return the bytes sent since `attach`, without heartbeats, as counted by (the ledger, the uplink)."""
        host = self._hosts[key]
        return _recorded_bytes(host.ledger) - host.ledger_bytes_at_start, host.uplink.total_bytes

    def bytes_between_regions(self) -> dict[str, int]:
        """Return the bytes sent between regions so far, by kind of message."""
        return {kind: traffic.bytes for kind, traffic in self._cross_region_ledger.totals()["sent"].items()}

    def queued_bytes(self, key: bytes) -> float:
        """Return the bytes that are waiting in a host's uplink."""
        return self._hosts[key].uplink.backlog_bytes()

    # -- For SimTransport ----------------------------------------------------------------------------

    def dial(self, key: bytes, peer: bytes, address: str, connect_s: float = DIAL_TIMEOUT_S) -> None:
        def arrive() -> None:
            if key not in self._hosts:
                return
            failure_delay_s = self._dial_failure_s(key, peer, address, connect_s)
            if failure_delay_s is None:
                self._handshake(key, peer, address)
            else:
                refusal_event = LinkRefused(peer, address, "UNREACHABLE", f"nobody answers at {address}")
                self._world.after(failure_delay_s, lambda: self._deliver(key, refusal_event))

        # The TCP and ZeroMQ CURVE handshakes take three one-way trips before the first message.
        self._world.after(3 * self._delay_s(key, peer), arrive)

    def punch(self, key: bytes, peer: bytes, address: str, dials: bool) -> None:
        """Start hole punching. A link opens if both ends target each other's source address within PUNCH_DURATION_S.

        `dials` is true for exactly one of the two ends, which becomes the link's dialer.
        """
        host = self._hosts[key]
        punch = Punch(peer, address, dials)
        host.punches[peer] = punch

        def arrive() -> None:
            peer_host = self._hosts.get(peer)
            if self._hosts.get(key) is not host or host.punches.get(peer) is not punch or peer_host is None:
                return
            peer_punch = peer_host.punches.get(key)
            if dials and self._listens_at(peer, address, key):
                del host.punches[peer]
                self._handshake(key, peer, address)
            elif peer_punch is not None and self._punches_match(punch, peer_punch):
                del host.punches[peer], peer_host.punches[key]
                dialer, dial = (key, punch) if dials else (peer, peer_punch)
                self._handshake(dialer, dial.peer, dial.address, Route.PUNCHED)

        def give_up() -> None:
            if host.punches.get(peer) is punch:
                del host.punches[peer]
                if dials and self._hosts.get(key) is host:
                    host.deliver(LinkRefused(peer, address, "UNREACHABLE", f"nobody answers at {address}"))

        self._world.after(3 * self._delay_s(key, peer), arrive)
        self._world.after(PUNCH_DURATION_S, give_up)

    def try_address(self, key: bytes, peer: bytes, address: str) -> None:
        def arrive() -> None:
            failure_delay_s = self._dial_failure_s(key, peer, address, DIAL_TIMEOUT_S)
            result = AddressTried(peer, address, "" if failure_delay_s is None else "UNREACHABLE")
            self._world.after(failure_delay_s or 0.0, lambda: self._deliver(key, result))

        self._world.after(3 * self._delay_s(key, peer), arrive)

    def is_up(self, key: bytes, peer: bytes) -> bool:
        return key in self._hosts and peer in self._hosts[key].links

    def hang_up(self, key: bytes, peer: bytes) -> None:
        link = self._hosts[key].links.get(peer)
        if link is not None:
            self._drop_link(key, peer, link, "we hung up")
            self._close(peer, key, link, "the peer hung up")

    def send(self, key: bytes, peer: bytes, frames: Sequence[bytes], kind: str) -> bool:
        """Queue a message for `peer`. Return False if there is no link or its queue is full."""
        sender = self._hosts.get(key)
        link = sender.links.get(peer) if sender is not None else None
        if sender is None or link is None or sender.uplink.queued_messages(link) >= SEND_QUEUE_MESSAGES_MAX:
            return False
        if key in self.tamper_hooks:
            frames = self.tamper_hooks[key](frames)
        size = message_bytes(frames)
        sender.ledger.record("sent", kind, size)
        if link.is_between_regions:
            self._cross_region_ledger.record("sent", kind, size)
        is_payload = len(frames) == 2  # a header and a body; control messages have a single frame
        is_lost = is_payload and self.model.loss > 0 and self._world.rng.random() < self.model.loss

        def arrive() -> None:
            if is_lost:
                return
            receiver = self._hosts[peer]
            receiver.ledger.record("received", kind, size)
            receiver.deliver(FramesReceived(key, tuple(frames)))

        def on_peer_gone() -> None:
            if link.is_broken:
                self._deliver_late(key, peer, arrive)
            else:
                self._close(key, peer, link, "connection reset")

        self._transmit(link, key, peer, arrive, on_peer_gone, size)
        return True

    # -- Links and messages --------------------------------------------------------------------------

    def _delay_s(self, a: bytes, b: bytes) -> float:
        return self._jittered(self._extra_delay_s(a, b))

    def _extra_delay_s(self, a: bytes, b: bytes) -> float:
        """Return the delay that the two hosts and their regions add to the network model's delay."""
        profile_a, profile_b = self.host_profiles.get(a, DEFAULT_PROFILE), self.host_profiles.get(b, DEFAULT_PROFILE)
        return (
            profile_a.delay_s
            + profile_b.delay_s
            + (self.model.region_delay_s if profile_a.region != profile_b.region else 0.0)
        )

    def _region_uplink(self, key: bytes) -> AccessLink:
        """Return the uplink from a host's region to all others."""
        region = self.host_profiles.get(key, DEFAULT_PROFILE).region
        if region not in self._region_uplinks:
            self._region_uplinks[region] = AccessLink(self._world, lambda: self.model.region_bytes_per_s)
        return self._region_uplinks[region]

    def _jittered(self, extra_s: float) -> float:
        model = self.model
        return max(0.0, extra_s + model.delay_s + (2 * self._world.rng.random() - 1) * model.jitter_s)

    def _dial_failure_s(self, key: bytes, peer: bytes, address: str, timeout_s: float) -> float | None:
        """Return how long a dial takes to fail, or None if it succeeds. If packets are lost, it takes `timeout_s`."""
        if (
            (key, peer) in self._cut_pairs
            or (peer, key) in self._cut_pairs
            or (peer, address) in self._blocked_addresses
        ):
            return timeout_s
        if not self.routers.accepts_connection(key, peer):
            return timeout_s
        is_listening = peer in self._hosts and address in self._hosts[peer].address.split(",")
        return None if is_listening else self._delay_s(key, peer)

    def _listens_at(self, key: bytes, address: str, dialer: bytes) -> bool:
        """Return whether a connection from `dialer` to the numeric `address` reaches the listening port of `key`."""
        addresses = self._hosts[key].address.split(",")
        is_dialable = any(
            candidate and self._dial_failure_s(dialer, key, candidate, 0.0) is None for candidate in addresses
        )
        return is_dialable and address == self.routers.listening_address(key, dialer)

    def _punches_match(self, first: Punch, second: Punch) -> bool:
        if (
            first.dials == second.dials
            or (first.peer, second.peer) in self._cut_pairs
            or (second.peer, first.peer) in self._cut_pairs
        ):
            return False
        ends = ((first, second), (second, first))
        return all(local.address == self.routers.source_address(local.peer, remote.peer) for local, remote in ends)

    def _handshake(self, key: bytes, peer: bytes, address: str, route: Route = Route.DIALED) -> None:
        """Open a link from `key` to `peer`, unless `peer` refuses it."""
        if reason := self.refusal_reason(key, peer):
            refusal_event = LinkRefused(peer, address, "TICKET_REVOKED", reason)
            self._world.after(self._delay_s(key, peer), lambda: self._deliver(key, refusal_event))
        else:
            self._connect(key, peer, route)

    def _connect(self, key: bytes, peer: bytes, route: Route) -> None:
        """Open a link, after closing any older link between the two hosts. The listener gets `LinkUp` first."""
        dialer, listener = self._hosts[key], self._hosts[peer]
        dialer_link, listener_link = dialer.links.get(peer), listener.links.get(key)
        if dialer_link is not None and dialer_link is listener_link:
            return  # the peer's own dial was quicker: one link is enough
        for local, remote, old_link in ((key, peer, dialer_link), (peer, key, listener_link)):
            if old_link is not None:
                self._drop_link(local, remote, old_link, REPLACED_REASON)
        now = self._world.now()
        is_between_regions = (
            self.host_profiles.get(key, DEFAULT_PROFILE).region != self.host_profiles.get(peer, DEFAULT_PROFILE).region
        )
        link = _Link({key: now, peer: now}, self._extra_delay_s(key, peer), is_between_regions)
        dialer.links[peer] = listener.links[key] = link
        region_ledgers = [self._cross_region_ledger] if is_between_regions else []
        dialer.meters[peer] = [LinkMeter(ledger, dialed=True, now=now) for ledger in (dialer.ledger, *region_ledgers)]
        listener.meters[key] = [
            LinkMeter(ledger, dialed=False, now=now) for ledger in (listener.ledger, *region_ledgers)
        ]
        remote_address = self.routers.listening_address if route == Route.DIALED else self.routers.source_address
        # The second argument of `LinkUp` tells whether the event's recipient has dialed.
        listener_event = LinkUp(
            key, False, dialer.address, route=route, observed_address=self.routers.source_address(key, peer)
        )
        dialer_event = LinkUp(peer, True, listener.address, route=route, observed_address=remote_address(peer, key))
        self._transmit(link, key, peer, lambda: self._hosts[peer].deliver(listener_event), size=HANDSHAKE_DIALER_BYTES)
        self._transmit(link, peer, key, lambda: self._hosts[key].deliver(dialer_event), size=HANDSHAKE_LISTENER_BYTES)
        if self.model.link_life_s < math.inf:
            self._world.after(self._world.rng.expovariate(1 / self.model.link_life_s), lambda: self._break(link))

    def _break(self, link: _Link) -> None:
        """Break a link. Both ends notice immediately, and `_deliver_late` handles the messages in transit."""
        link.is_broken = True
        a, b = link.last_arrival_at  # the dict's keys are the link's two hosts
        self._drop_link(a, b, link, "the connection was lost")
        self._drop_link(b, a, link, "the connection was lost")

    def _deliver_late(self, sender: bytes, receiver: bytes, arrive: Callable[[], None]) -> None:
        """Drop a message whose connection broke or, at random, deliver it once or twice over the next connection."""

        def arrive_late() -> None:
            host = self._hosts.get(receiver)
            if host is not None and sender in host.links and (sender, receiver) not in self._cut_pairs:
                arrive()

        rng = self._world.rng
        if rng.random() < self.model.strays:
            copies = 2 if rng.random() < STRAY_DUPLICATE_SHARE else 1
            for _ in range(copies):
                self._world.after(STRAY_DELAY_S_MAX * rng.random(), arrive_late)

    def _transmit(
        self,
        link: _Link,
        sender: bytes,
        receiver: bytes,
        arrive: Callable[[], None],
        on_peer_gone: Callable[[], None] = lambda: None,
        size: int = 0,
    ) -> None:
        """Send `size` bytes over a link, then call `arrive`, or `on_peer_gone` if the receiver has dropped the link."""
        transit = _Transit(link, sender, receiver, arrive, on_peer_gone)
        host = self._hosts.get(sender)
        if host is None:
            self._on_uploaded(size, True, transit)
        else:
            host.uplink.send(link, size, self._on_uploaded, transit)

    def _on_uploaded(self, segment_bytes: float, is_last: bool, transit: _Transit) -> None:
        """Forward a segment that has left the sender, through the region's uplink if necessary."""
        if transit.link.is_between_regions:
            self._region_uplink(transit.sender).send(transit.link, segment_bytes, self._propagate, transit, is_last)
        else:
            self._propagate(segment_bytes, True, transit, is_last)

    def _propagate(self, segment_bytes: float, is_segment_complete: bool, transit: _Transit, is_last: bool) -> None:
        """Schedule a segment's arrival after the link's delay."""
        # Arrive strictly after the previous message, because ties are broken at random.
        link = transit.link
        now = self._world.now()
        arrives_at = max(now + self._jittered(link.delay_s), link.last_arrival_at[transit.receiver] + 1e-9)
        link.last_arrival_at[transit.receiver] = arrives_at
        self._world.after(
            arrives_at - now, self._reach_receiver, segment_bytes, transit, is_last and is_segment_complete
        )

    def _reach_receiver(self, segment_bytes: float, transit: _Transit, is_last: bool) -> None:
        """Queue a segment on the receiver's downlink."""
        host = self._hosts.get(transit.receiver)
        if host is not None:
            host.downlink.send(transit.link, segment_bytes, self._on_downloaded, transit, is_last)
        elif is_last:
            self._on_downloaded(segment_bytes, True, transit, True)

    def _on_downloaded(self, segment_bytes: float, is_segment_complete: bool, transit: _Transit, is_last: bool) -> None:
        """Deliver the message once its last segment has passed the receiver's downlink."""
        if not (is_last and is_segment_complete) or (transit.sender, transit.receiver) in self._cut_pairs:
            return
        host = self._hosts.get(transit.receiver)
        if host is None or host.links.get(transit.sender) is not transit.link:
            transit.on_peer_gone()
        else:
            transit.arrive()

    def _close(self, key: bytes, peer: bytes, link: _Link, reason: str) -> None:
        """Notify `key` that `peer` has closed the link, after all data sent earlier has arrived."""
        self._transmit(link, peer, key, lambda: self._drop_link(key, peer, link, reason))

    def _drop_link(self, key: bytes, peer: bytes, link: _Link, reason: str) -> None:
        host = self._hosts.get(key)
        if host is not None and host.links.get(peer) is link:
            del host.links[peer]
            for meter in host.meters.pop(peer):
                meter.count_heartbeats(self._world.now())
            self._world.after(0.0, lambda: self._deliver(key, LinkDown(peer, reason)))

    def _deliver(self, key: bytes, event: WireEvent) -> None:
        if key in self._hosts:
            self._hosts[key].deliver(event)

    def _on_heartbeat_timeout(self, key: bytes, peer: bytes, link: _Link) -> None:
        if (key, peer) in self._cut_pairs or (peer, key) in self._cut_pairs:
            self._drop_link(key, peer, link, "heartbeats ceased")


def _recorded_bytes(ledger: Ledger) -> int:
    return sum(traffic.bytes for kind, traffic in ledger.totals()["sent"].items() if kind != "heartbeat")


class SimTransport:
    """One host's access to the network, with the methods of the live transport."""

    def __init__(self, network: Network, key: bytes) -> None:
        self.key = key
        self.dial = partial(network.dial, key)
        self.punch = partial(network.punch, key)
        self.try_address = partial(network.try_address, key)
        self.hang_up = partial(network.hang_up, key)
        self.send = partial(network.send, key)
        self.is_up = partial(network.is_up, key)

    def wake(self) -> None:
        """Do nothing: a simulation has only one thread, so no other thread needs waking."""
