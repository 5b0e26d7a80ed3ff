"""Connects to a peer by trying its IP addresses and routes in turn, each with a new ZeroMQ DEALER socket."""

import contextlib
from collections.abc import Callable, Sequence

import zmq
from zmq.utils import z85

from gossip.swarm.net import tcp
from gossip.swarm.net.sockets import LinkContext
from gossip.swarm.net.source_port import SourcePort
from gossip.swarm.net.ways import ConnectPlan
from gossip.swarm.protocol.interface.routes import Route

DETOUR_ADDRESSES_MAX = 1_024  # max. addresses that are remembered as needing the detour


class Detour:
    """An indirect route, such as a local proxy, to members that this machine cannot reach directly."""

    def __init__(self, redirect: Callable[[str], str]) -> None:
        """Create a detour.

        Args:
            redirect: Maps a member's IP:PORT to the IP:PORT to dial instead. It may raise OSError.
        """
        self.redirect = redirect
        # Addresses that did not answer directly. Their next dial uses only the detour, which may need the whole
        # timeout.
        self._unreachable: dict[str, bool] = {}

    def mark_unreachable(self, address: str) -> None:
        self._unreachable[address] = True
        if len(self._unreachable) > DETOUR_ADDRESSES_MAX:
            del self._unreachable[next(iter(self._unreachable))]

    def pop_unreachable(self, address: str) -> bool:
        """Return whether the address is marked as not directly reachable, and clear the mark."""
        return self._unreachable.pop(address, False)


class ConnectionAttempts:
    """Tries each IP address of a host with a new socket, first directly and then through the detour.

    Alternatively, `connect_with` follows one ConnectPlan. A subclass (dialing.py) decides when to move on to the next
    address, and uses the connection.

    Args:
        context: The state that the node's links share.
        peer: The peer's public key.
        detour: The fallback route, if there is one.
        source: The local port that direct dials use where possible.

    Raises:
        ZMQError: If the process cannot open more sockets.
    """

    def __init__(
        self, context: LinkContext, peer: bytes, detour: Detour | None = None, source: SourcePort | None = None
    ) -> None:
        self.peer = peer
        self.plan = ConnectPlan(Route.DIALED, "")  # how the current attempt connects
        self.is_detour = False  # whether the current attempt goes through the detour
        self.timeout_fraction = 1.0  # the fraction of the dial's timeout that each attempt gets
        self._context = context
        self._detour = detour
        self._source = source
        self._is_connect_started = False  # whether the operating system has started to connect for the current attempt
        self._untried_routes: list[tuple[str, Detour | None]] = []
        self.socket, self.monitor = self._open(self.plan)

    def begin(self, addresses: Sequence[str]) -> None:
        """List the attempts to make for `addresses` (IP:PORT each), and start the first attempt.

        Raises:
            ZMQError: If libzmq cannot dial the first address.
        """
        detour = self._detour
        detour_addresses = [address for address in addresses if detour.pop_unreachable(address)] if detour else []
        routes: list[Detour | None] = [None]  # None stands for the direct route
        if detour_addresses:
            routes = [detour]
        elif detour:
            routes = [None, detour]
        self._untried_routes = [(address, route) for route in routes for address in detour_addresses or addresses]
        self.timeout_fraction = 1 / len(self._untried_routes)
        self._connect(*self._untried_routes.pop(0))

    def connect_with(self, plan: ConnectPlan) -> None:
        """Connect only as `plan` describes, without fallbacks.

        Raises:
            ZMQError: If libzmq cannot dial.
        """
        self._reopen(plan)
        self.plan = plan
        plan.connect(self.socket)

    def on_monitor_event(self, event: int, fd: int) -> tcp.Connection | None:
        """Record an event of the socket's monitor. Return the TCP connection if it has just been established."""
        self._is_connect_started = self._is_connect_started or event in (zmq.EVENT_CONNECT_DELAYED, zmq.EVENT_CONNECTED)
        connection = tcp.connection_from_fd(fd) if event == zmq.EVENT_CONNECTED else None
        self.plan.on_connected(connection)
        return connection

    def try_any_port(self) -> bool:
        """Dial the same address from any port, if the system has refused the source port.

        The system refuses it while an earlier connection between the same two ports is still closing. Returns whether
        a new attempt has started.
        """
        if self.plan.route is Route.DIALED and self.plan.source_port and not self._is_connect_started:
            with contextlib.suppress(zmq.ZMQError):
                self.connect_with(self.plan._replace(source_port=0))
                return True
        return False

    def try_next(self) -> bool:
        """Connect to the next IP address; False if there is none."""
        while self._untried_routes:
            address, detour = self._untried_routes.pop(0)
            if detour is not None:
                detour.mark_unreachable(address)
            with contextlib.suppress(zmq.ZMQError):
                self._reopen(self.plan)
                self._connect(address, detour)
                return True
        return False

    def _connect(self, address: str, detour: Detour | None) -> None:
        try:
            target = detour.redirect(address) if detour else address
        except OSError as error:
            raise zmq.ZMQError(zmq.EHOSTUNREACH) from error
        source_port = self._source.for_dial(address) if self._source and not detour else 0
        self.plan = ConnectPlan(Route.DIALED, target, source_port)
        self.is_detour = bool(detour)
        self._is_connect_started = False
        self.plan.connect(self.socket)

    def _open(self, plan: ConnectPlan) -> tuple[zmq.Socket, zmq.Socket]:
        socket, monitor = plan.open(self._context, zmq.DEALER)
        socket.curve_serverkey = z85.encode(self.peer)
        return socket, monitor

    def _reopen(self, plan: ConnectPlan) -> None:
        socket_and_monitor = self._open(plan)
        self.close(0)
        self.socket, self.monitor = socket_and_monitor

    def close(self, linger_s: float) -> None:
        self._context.close(self.socket, self.monitor, linger_s)
