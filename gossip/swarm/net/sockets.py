"""Options, size limits and read helpers that all of a node's ZeroMQ sockets share."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, cast

import zmq
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from gossip.platforms.limits import allow_open_files
from gossip.swarm.net.flooding import FloodGuard
from gossip.swarm.net.ledger import HEARTBEAT_INTERVAL_S, Ledger, frame_bytes
from gossip.swarm.net.security import KeyPair
from gossip.swarm.protocol.interface.messages import (
    BODY_BYTES_MAX,
    CONTROL_BYTES_MAX,
    HEADER_BYTES_MAX,
    SEND_QUEUE_MESSAGES_MAX,
    Greeting,
)
from gossip.swarm.protocol.interface.wire_events import FramesDropped, FramesReceived

# Limits per read, so that a flood of messages or frames cannot keep `poll` from returning.
MESSAGES_PER_READ_MAX = 256
FRAMES_PER_READ_MAX = 4_096
# The limit on open files to request. macOS defaults to 256, but a node may have 128 dialed and hole-punched links, each
# with seven file descriptors.
OPEN_FILES_WANTED = 2_048

# Converted to int because arithmetic on pyzmq's enums is slower than the socket calls that use them.
_POLLIN = int(zmq.POLLIN)
_LAST_FRAME_FLAGS = int(zmq.NOBLOCK)
_MORE_FRAMES_FLAGS = int(zmq.NOBLOCK | zmq.SNDMORE)

_OPTIONS = {
    # Close a link after 3 s without traffic, so that a network partition is detected within 4 s.
    zmq.HEARTBEAT_IVL: int(HEARTBEAT_INTERVAL_S * 1000),
    zmq.HEARTBEAT_TIMEOUT: 3000,
    zmq.HANDSHAKE_IVL: 3000,
    # No automatic reconnect: a lost link is an event, and the protocol decides whether to dial again.
    zmq.RECONNECT_IVL: -1,
    # An encrypted frame is 33 bytes longer than its content. libzmq closes a link that sends a larger one.
    zmq.MAXMSGSIZE: BODY_BYTES_MAX + 64,
    zmq.SNDHWM: SEND_QUEUE_MESSAGES_MAX,
    # The receive queue has no limit, because libzmq 4.3.5 aborts the process if a link with a full receive queue is
    # reset and a heartbeat is due (its issue 4364). `tcp.BacklogGuard` limits the bytes instead.
    zmq.RCVHWM: 0,
    zmq.IPV6: 1,
    zmq.LINGER: 0,
}


HANDSHAKE_FAILURES = (
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL,
    zmq.EVENT_HANDSHAKE_FAILED_AUTH,
)


def queue(socket: zmq.Socket, frames: Sequence[bytes]) -> bool:
    """Hand a message to libzmq without waiting; False if its queue is full. A ROUTER may raise EHOSTUNREACH."""
    for _ in range(2):
        try:
            for frame in frames[:-1]:
                socket.send(frame, _MORE_FRAMES_FLAGS)
            socket.send(frames[-1], _LAST_FRAME_FLAGS)
            return True
        except zmq.Again:
            # Make libzmq refresh its count of queued messages, which `send` does only occasionally.
            socket.get(zmq.EVENTS)
    return False


def _has_message(source: zmq.Socket) -> bool:
    """Return whether a message is waiting. This is several times cheaper than catching the exception of `recv`."""
    return bool(cast(int, source.get(zmq.EVENTS)) & _POLLIN)


class Message(NamedTuple):
    """One message as it arrived. At most three frames are kept, but all are counted."""

    routing_id: bytes
    frames: tuple[zmq.Frame, ...]
    frame_count: int
    wire_bytes: int

    def bodies(self) -> tuple[bytes, ...]:
        return tuple(frame.bytes for frame in self.frames)


def messages(source: zmq.Socket, *, is_routed: bool = False) -> Iterator[Message]:
    """Yield the messages that have arrived, without blocking.

    Frames are counted here, because MAXMSGSIZE does not limit their number.

    Args:
        source: The socket to read.
        is_routed: Whether it is a ROUTER, which prepends a routing id that was not sent over the network.
    """
    total_frames = 0
    for _ in range(MESSAGES_PER_READ_MAX):
        if total_frames > FRAMES_PER_READ_MAX or not _has_message(source):
            return
        try:
            routing_id = source.recv(zmq.NOBLOCK) if is_routed else b""
            frame = source.recv(zmq.NOBLOCK, copy=False)
        except zmq.Again:
            return
        frames = [frame]
        count = 1
        wire_bytes = frame_bytes(len(frame))
        while frame.more:
            frame = source.recv(copy=False)
            count = count + 1
            wire_bytes = wire_bytes + frame_bytes(len(frame))
            if len(frames) < 3:
                frames.append(frame)
        total_frames += count
        yield Message(routing_id, tuple(frames), count, wire_bytes)


def monitor_events(monitor: zmq.Socket) -> Iterator[tuple[int, int]]:
    """Yield (event, value) for each event of a socket. The value is a file descriptor where the event has one."""
    while _has_message(monitor):
        try:
            event = parse_monitor_message(monitor.recv_multipart(zmq.NOBLOCK))
        except zmq.Again:
            return
        yield event["event"], event["value"]


class LinkContext:
    """The state that all links of a node share: its identity, the socket poller, and the traffic counters.

    `traffic_kind` maps a received message's frames to the kind of traffic under which the ledger counts them.
    """

    def __init__(
        self, keys: KeyPair, greeting: Greeting, ledger: Ledger, traffic_kind: Callable[[Sequence[bytes]], str]
    ) -> None:
        self.keys = keys
        self.greeting = greeting
        self.ledger = ledger
        self._traffic_kind = traffic_kind
        allow_open_files(OPEN_FILES_WANTED)
        self.guard = FloodGuard()
        self.poller = zmq.Poller()
        # Each node needs a separate ZeroMQ context, because a context has only one authentication (ZAP) handler, and
        # `term` ends all of its sockets.
        self.zmq_context = zmq.Context()

    def open(self, kind: int, events: int = zmq.EVENT_ALL) -> tuple[zmq.Socket, zmq.Socket]:
        """Open a socket and its event monitor, and add both to the poller.

        Raises:
            ZMQError: If no socket is available.
        """
        socket = self.zmq_context.socket(kind)
        try:
            for option, value in _OPTIONS.items():
                socket.setsockopt(option, value)
            socket.curve_publickey = z85.encode(self.keys.public)
            socket.curve_secretkey = z85.encode(self.keys.secret)
            monitor = socket.get_monitor_socket(events)
        except zmq.ZMQError:
            socket.close(linger=0)  # left open it would keep the context from terminating
            raise
        self.poller.register(socket, zmq.POLLIN)
        self.poller.register(monitor, zmq.POLLIN)
        return socket, monitor

    def close(self, socket: zmq.Socket, monitor: zmq.Socket, linger_s: float) -> None:
        self.poller.unregister(socket)
        self.poller.unregister(monitor)
        socket.disable_monitor()
        monitor.close(linger=0)
        socket.close(linger=int(linger_s * 1000))

    def receive(self, peer: bytes, message: Message) -> FramesReceived | FramesDropped:
        """Accept one frame (control) or two (payload), each within its limit. Anything else is dropped, with a code."""
        sizes = [len(frame) for frame in message.frames]
        if message.frame_count > 2:
            return self.drop(peer, message, "TOO_MANY_FRAMES")
        limits = (CONTROL_BYTES_MAX,) if message.frame_count == 1 else (HEADER_BYTES_MAX, BODY_BYTES_MAX)
        if any(size > limit for size, limit in zip(sizes, limits, strict=True)):
            return self.drop(peer, message, "TOO_LARGE")
        frames = message.bodies()
        self.ledger.record("received", self._traffic_kind(frames), message.wire_bytes)
        return FramesReceived(peer, frames)

    def drop(self, peer: bytes | None, message: Message, code: str) -> FramesDropped:
        """Discard a message, count it in the ledger, and charge it to its sender for flood control."""
        self.ledger.record("received", "dropped", message.wire_bytes)
        if peer:
            self.guard.on_discarded_message(peer, code, message.wire_bytes, message.frame_count)
        return FramesDropped(peer, code, 1)
