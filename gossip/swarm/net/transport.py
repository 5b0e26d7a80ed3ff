"""Implements the engine's Transport interface over ZeroMQ: dial, hang up, send, and poll for events.

This module combines incoming links (incoming.py) and outgoing links (outgoing.py). Two nodes may dial each other
simultaneously, and then have two links. The caller still sees only one LinkUp, when the first link opens, and one
LinkDown, when the last link closes.

A permit is the expiring credential with which a node authenticates.

The transport does not interpret frames. Unless a method says otherwise, call it only on the thread that created the
transport.
"""

import contextlib
import math
import socket
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence

import zmq

from gossip import __version__
from gossip.swarm.description import backbone_name_in, without_owner
from gossip.swarm.net import tcp, wire
from gossip.swarm.net.accepting import LINGER_S
from gossip.swarm.net.addresses import (
    MEETING_POINTS_MAX,
    NONE,
    join_addresses,
    normalise_addresses,
    with_meeting_points,
)
from gossip.swarm.net.credentials import Credentials
from gossip.swarm.net.dialing import Detour
from gossip.swarm.net.incoming import IncomingLinks
from gossip.swarm.net.interfaces import reachable_hosts
from gossip.swarm.net.ledger import Ledger, message_bytes
from gossip.swarm.net.listening import Listener
from gossip.swarm.net.outgoing import LINKS_DIALED_MAX as LINKS_DIALED_MAX
from gossip.swarm.net.outgoing import OutgoingLinks
from gossip.swarm.net.security import FixedKeys, HelloVerifier, KeyPair, Keyring, Permit, Welcome, make_hello, spec_hash
from gossip.swarm.net.sockets import LinkContext
from gossip.swarm.protocol.interface.messages import DEFAULT_CODEC, Greeting
from gossip.swarm.protocol.interface.wire_events import (
    DIAL_TIMEOUT_S,
    AddressChanged,
    FramesDropped,
    LinkDown,
    LinkUp,
    WireEvent,
)

ADDRESS_CHECK_INTERVAL_S = 10.0  # interval between checks whether this machine's addresses have changed
WAIT_S_MAX = 1.0  # longest wait in `poll`: connections are checked, and heartbeats recorded, at least this often


class ZmqTransport:
    """Manages all of a node's links.

    Attributes:
        key: The node's public key.
        address: The advertised HOST:PORT, or several separated by commas; "" if the node only dials out.
    """

    def __init__(
        self,
        keys: KeyPair,
        ledger: Ledger,
        *,
        advertise: str = "",
        traffic_kind: Callable[[Sequence[bytes]], str] = wire.kind_of_frames,
        clock: Callable[[], float] = time.perf_counter,
        wall_clock: Callable[[], float] = time.time,
        detour: Detour | None = None,
        name: str = "",
        rule: str = "",
        codec: str = DEFAULT_CODEC,
    ) -> None:
        """Create a transport that has no links and does not listen yet.

        Args:
            keys: The node's key pair.
            ledger: Counts the traffic.
            advertise: The address to advertise instead of the listening address; "none" to advertise neither.
            traffic_kind: Maps received frames to their kind in the ledger.
            clock: Returns monotonic seconds.
            wall_clock: Returns the Unix time, for the expiry of permits.
            detour: A fallback route to peers that cannot be reached directly.
            name: The display name that is sent to every peer. It must pass `is_name`.
            rule: The update rule's name. Nodes with different rules cannot link. A client has none, and can link to any
                node.
            codec: The codec's name, which must match like the rule's.
        """
        self.key = keys.public
        advertise = normalise_addresses(advertise)
        self.address = self._local_address = tcp.checked_addresses(advertise) if advertise not in ("", NONE) else ""
        self._mapped_address = ""
        self._points: list[str] = []  # meeting points at which we register
        self._advertises_listener = not advertise
        self._next_address_check_at = math.inf  # when to check this machine's addresses again
        self.endpoint = ""  # tcp://HOST:PORT as bound, once we listen
        self.dropped: Counter[str] = Counter()  # the number of dropped messages since the start, by error code
        self._clock = clock
        self._wall_clock = wall_clock
        self._credentials = Credentials(wall_clock)
        self._spec = b""

        greeting = Greeting(version=__version__, name=name, rule=rule, codec=codec)
        self._context = LinkContext(keys, greeting, ledger, traffic_kind)
        self._incoming = IncomingLinks(self._context)
        self._outgoing = OutgoingLinks(
            self._context,
            incoming=self._incoming,
            credentials=self._credentials,
            detour=detour,
            hello_for=self._hello_for,
            is_up=self.is_up,
            wake=self.wake,
        )
        self._link_counts: Counter[bytes] = Counter()  # the number of open links to each peer
        self._pending_events: list[WireEvent] = []
        self._drops_since_poll: Counter[tuple[bytes | None, str]] = Counter()
        self._callback_by_fd: dict[int, Callable[[], object]] = {}
        self._callbacks: deque[Callable[[], object]] = deque()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        self.watch(self._wake_reader.fileno(), lambda: self._wake_reader.recv(4096))

    # Identity

    def derived_secret(self, purpose: bytes) -> bytes:
        """Derive a 32-byte secret for `purpose` from this node's secret key."""
        return self._context.keys.derive_secret(purpose)

    def use_permit(self, permit: Permit, spec: bytes = b"") -> None:
        """Authenticate with a ticket's permit from now on.

        If `spec` is empty, the peer sends the swarm's experiment.
        """
        self._credentials.permit = permit
        self._spec = spec

    def become_member(self, swarm_key: bytes, spec: bytes) -> None:
        """Start admitting peers, and dial with permits made from the swarm key. `spec` is the canonical experiment."""
        self._spec = spec
        self.use_keys(FixedKeys(swarm_key))

    def use_keys(self, keys: Keyring) -> None:
        """Use this keyring to admit and to dial peers. Its keys may change at any time."""
        self._credentials.keys = keys
        file_hash = spec_hash(without_owner(self._spec))
        verifier = HelloVerifier(
            keys, self.key, spec_hash(self._spec), self._wall_clock, file_hash, backbone_name_in(self._spec)
        )
        self._incoming.admission.admit(verifier, self._spec)

    def listen(self, endpoint: str) -> None:
        """Accept links at tcp://HOST:PORT; port 0 picks a free one. Raises NetworkError if binding fails."""
        listener = self._incoming.listen(endpoint)
        if self._advertises_listener:
            self._local_address = self._listener_addresses(listener)
            self.address = self._advertised_address()
            self._next_address_check_at = self._clock() + ADDRESS_CHECK_INTERVAL_S
        self.endpoint = f"tcp://{listener.host}:{listener.port}"

    def register_at(self, points: Sequence[str]) -> None:
        """Register at these meeting points, HOST:PORT each, until `close`, and advertise them. Does not wait."""
        self._points = list(dict.fromkeys([*self._points, *points]))[:MEETING_POINTS_MAX]
        self._next_address_check_at = -math.inf
        self.address = self._advertised_address()
        self._outgoing.calls.register_at(self._points)

    def wait_for_registration(self, timeout_s: float) -> str:
        """Wait until a meeting point has registered us. Return "", or an error message after `timeout_s`.

        Events that arrive meanwhile are returned by the next `poll`.
        """
        deadline = time.perf_counter() + timeout_s
        events = self.poll(0)
        while self._outgoing.calls.problem() and (remaining_s := deadline - time.perf_counter()) > 0:
            events += self.poll(remaining_s)
        self.put_back(events)
        return self._outgoing.calls.problem()

    def meeting_outages(self) -> dict[str, str]:
        """Return the reason for each of our meeting points that was unreachable at the last `poll`."""
        return self._outgoing.calls.outages()

    def set_mapped_address(self, address: str) -> None:
        """Set the HOST:PORT that the router forwards to this node, or "" for none. Any thread may call this.

        It becomes the first entry of `self.address` after the next `poll`, which returns AddressChanged, or after
        `register_at`.
        """
        self._mapped_address = address
        self._next_address_check_at = -math.inf
        self.wake()

    # Methods for the engine

    def dial(self, peer: bytes, address: str, connect_s: float = DIAL_TIMEOUT_S) -> None:
        """Open a link. LinkUp or LinkRefused follows within 3 s, including any name lookup.

        A member that does not know the latest swarm key is dialed again with an earlier key, which takes up to 3 s
        more. Through a meeting point, each of the point's answers adds a round trip (4 s at most), and hole punching up
        to PUNCH_DURATION_S. No event follows if `peer` is linked or already being dialed.

        Args:
            peer: The peer's public key.
            address: One of its advertised addresses.
            connect_s: The timeout of the TCP connection alone.
        """
        self._queue_events(self._outgoing.dial(peer, address, self._clock(), connect_s))

    def punch(self, peer: bytes, address: str, dials: bool) -> None:
        """Start hole punching to `peer` at IP:PORT, even while it is being dialed.

        `dials` says whether this node is the dialing side. The dialing side gets no event if `peer` is already linked
        or a punch is already in progress.
        """
        self._queue_events(self._outgoing.punch(peer, address, dials, self._clock()))

    def try_address(self, peer: bytes, address: str) -> None:
        """Test whether `peer` answers at `address`, without a link. AddressTried follows within a dial's timeout."""
        self._queue_events(self._outgoing.try_address(peer, address, self._clock()))
        self.wake()  # a numeric address needs no DNS lookup, so `poll` can start the probe immediately

    def hang_up(self, peer: bytes) -> None:
        """Close every link with `peer`; queued messages get half a second to be sent. LinkDown follows if it was up."""
        self._end_links(peer, LINGER_S, "we hung up")

    def send(self, peer: bytes, frames: Sequence[bytes], kind: str) -> bool:
        """Queue 1 frame (control) or 2 (payload). Return False if `peer` is not linked, or its queue is full."""
        is_queued = self._outgoing.send(peer, frames)
        if is_queued is None:
            is_queued = self._incoming.send(peer, frames)
        if is_queued:
            self._context.ledger.record("sent", kind, message_bytes(frames))
        return is_queued

    def close(self) -> None:
        """Close all links and sockets; queued messages get half a second to be sent. A second call does nothing."""
        self._outgoing.close(self._clock())
        self._incoming.close()
        self._context.zmq_context.term()
        self._wake_reader.close()
        self._wake_writer.close()

    # Methods for the main loop

    def poll(self, timeout_s: float) -> list[WireEvent]:
        """Return the events since the last call, in order. Waits up to `timeout_s` for the first one."""
        self._disconnect_flooding_peers()
        ready = dict(self._context.poller.poll(self._wait_ms(timeout_s)))
        for fd in [fd for fd in self._callback_by_fd if fd in ready]:
            self._callback_by_fd[fd]()
        while self._callbacks:
            self._callbacks.popleft()()
        now = self._clock()
        self._queue_events(self._incoming.poll(ready, now))
        self._queue_events(self._outgoing.poll(ready, now))
        if now >= self._next_address_check_at:
            self._check_addresses(now)
        dropped = [FramesDropped(*source, count) for source, count in self._drops_since_poll.items()]
        events = self._pending_events + dropped
        self._pending_events = []
        self._drops_since_poll.clear()
        return events

    def wake(self) -> None:
        """Make `poll` return now. Any thread may call this, even after `close`."""
        with contextlib.suppress(OSError):  # the socket is closed, or full of pending wake-ups
            self._wake_writer.send(b"!")

    def call_soon(self, action: Callable[[], object]) -> None:
        """Have the next `poll` call `action`. Any thread may call this."""
        self._callbacks.append(action)
        self.wake()

    def watch(self, fd: int, on_readable: Callable[[], object]) -> None:
        """Have `poll` call `on_readable` whenever `fd` is readable or at end of file."""
        self._callback_by_fd[fd] = on_readable
        self._context.poller.register(fd, zmq.POLLIN)

    def put_back(self, inputs: Sequence[WireEvent]) -> None:
        """Requeue events for the next `poll`. Code that polls before the engine starts uses this to hand them over."""
        self._pending_events[:0] = inputs

    def on_discarded_message(self, peer: bytes, code: str, wire_bytes: int) -> None:
        """Charge `peer` for a message that was discarded for the reason `code`. Too many of these close its link."""
        self._context.guard.on_discarded_message(peer, code, wire_bytes)

    def ban(self, peer: bytes) -> None:
        """Close every link with this key, and never let it in again."""
        self._incoming.admission.ban(peer)
        self.hang_up(peer)

    def is_up(self, peer: bytes) -> bool:
        return self._link_counts[peer] > 0

    def welcome_from(self, peer: bytes) -> Welcome | None:
        """Return the welcome that `peer` answered our dial with, if that link is still there."""
        return self._outgoing.welcome_from(peer)

    def _hello_for(self, peer: bytes) -> bytes:
        return make_hello(self._credentials.permit_for(peer), self.key, peer, self._spec, self.address)

    def _queue_events(self, events: Iterable[WireEvent]) -> None:
        """Queue events for `poll`. Keep only a peer's first LinkUp and last LinkDown, and sum FramesDropped events."""
        for event in events:
            match event:
                case LinkUp(peer=peer):
                    self._link_counts[peer] += 1
                    if self._link_counts[peer] == 1:
                        self._pending_events.append(event)
                case LinkDown(peer=peer):
                    self._link_counts[peer] -= 1
                    if not self._link_counts[peer]:
                        del self._link_counts[peer]
                        self._pending_events.append(event)
                case FramesDropped(peer=source, code=code, count=count):
                    self._drops_since_poll[source, code] += count
                    self.dropped[code] += count
                case _:
                    self._pending_events.append(event)

    def _disconnect_flooding_peers(self) -> None:
        for verdict in self._context.guard.peers_to_cut_off(self._clock()):
            self._end_links(verdict.peer, 0, verdict.why)
            self._pending_events.append(verdict)

    def _end_links(self, peer: bytes, linger_s: float, reason: str) -> None:
        self._outgoing.hang_up(peer, self._clock(), linger_s)
        self._incoming.hang_up(peer, self._clock(), linger_s)
        if self._link_counts.pop(peer, 0):
            self._pending_events.append(LinkDown(peer, reason))

    def _check_addresses(self, now: float) -> None:
        self._next_address_check_at = now + ADDRESS_CHECK_INTERVAL_S
        if self._incoming.listener is not None and self._advertises_listener:
            local_address = self._listener_addresses(self._incoming.listener)
            # an offline machine has only loopback; keep the old address then
            if local_address and not local_address.startswith("127."):
                self._local_address = local_address
        if (address := self._advertised_address()) != self.address:
            self.address = address
            self._pending_events.append(AddressChanged(address))

    def _advertised_address(self) -> str:
        return with_meeting_points(",".join(filter(None, (self._mapped_address, self._local_address))), self._points)

    @staticmethod
    def _listener_addresses(listener: Listener) -> str:
        return join_addresses(f"{host}:{listener.port}" for host in reachable_hosts(listener.host))

    def _wait_ms(self, timeout_s: float) -> int:
        if self._pending_events:
            return 0
        until_deadline_s = min(self._incoming.next_deadline(), self._outgoing.next_deadline()) - self._clock()
        return math.ceil(1000 * max(0.0, min(timeout_s, until_deadline_s, WAIT_S_MAX)))
