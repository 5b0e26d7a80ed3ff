"""The TCP connections that one dial tries, one after the other, each with a DEALER socket of its own."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

import zmq
from zmq.utils import z85

from gossip.net import tcp
from gossip.net.sockets import LinkContext
from gossip.net.source_port import SourcePort
from gossip.net.ways import Way
from gossip.protocol.interface.routes import Route

TURNS_MAX = 1_024  # addresses that are remembered to be dialed by the detour next


class Detour:
    """Another way to members that this machine cannot reach by itself."""

    def __init__(self, lead: Callable[[str], str]) -> None:
        """lead(IP:PORT) -> the IP:PORT to dial in its place. It may raise OSError."""
        self.lead = lead
        # IP:PORT that did not answer us directly. The next dial takes the detour alone: all of its time may be needed.
        self._turns: dict[str, bool] = {}

    def begin_turn(self, number: str) -> None:
        self._turns[number] = True
        if len(self._turns) > TURNS_MAX:
            del self._turns[next(iter(self._turns))]

    def end_turn(self, number: str) -> bool:
        """Whether this dial takes the detour alone. The one after it does not."""
        return self._turns.pop(number, False)


class Attempts:
    """Connects to the IP addresses of one host, one after the other, each with a new socket; then by the detour.

    Or by one given Way. source: plain dials come from its port where they can.
    A subclass (dialing.py) decides when to go on, and uses the connection.
    Raises ZMQError where the process may have no more sockets.
    """

    def __init__(
        self, context: LinkContext, peer: bytes, detour: Detour | None = None, source: SourcePort | None = None
    ) -> None:
        self.peer = peer
        self.way = Way(Route.DIALED, "")  # the current one
        self.is_detour = False
        self.share = 1.0  # of the dial's time: what each IP address gets
        self._context, self._detour, self._source = context, detour, source
        self._has_begun = False  # the system has accepted the current attempt
        self._untried: list[tuple[str, Detour | None]] = []
        self.socket, self.monitor = self._open(self.way)

    def begin(self, numbers: Sequence[str]) -> None:
        """Connect to the first of `numbers`, IP:PORT each. Raises ZMQError if libzmq cannot dial it."""
        detour = self._detour
        turns = [number for number in numbers if detour.end_turn(number)] if detour else []
        ways = [detour] if turns else [None, detour] if detour else [None]
        self._untried = [(number, way) for way in ways for number in turns or numbers]
        self.share = 1 / len(self._untried)
        self._connect(*self._untried.pop(0))

    def follow(self, way: Way) -> None:
        """Connect by `way` alone. Raises ZMQError."""
        self._reopen(way)
        self.way = way
        way.connect(self.socket)

    def note_event(self, event: int, fd: int) -> tcp.Connection | None:
        """Take note of an event of the monitor. Returns the connection if it has just been made."""
        self._has_begun = self._has_begun or event in (zmq.EVENT_CONNECT_DELAYED, zmq.EVENT_CONNECTED)
        connection = tcp.connection_of(fd) if event == zmq.EVENT_CONNECTED else None
        self.way.on_connected(connection)
        return connection

    def try_any_port(self) -> bool:
        """Dial the same address from any port, if the system has refused the source port.

        It does while an earlier connection between the same two ports is still closing.
        """
        if self.way.route is Route.DIALED and self.way.source_port and not self._has_begun:
            with contextlib.suppress(zmq.ZMQError):
                self.follow(self.way._replace(source_port=0))
                return True
        return False

    def try_next(self) -> bool:
        """Connect to the next IP address; False if there is none."""
        while self._untried:
            number, way = self._untried.pop(0)
            if way is not None:
                way.begin_turn(number)
            with contextlib.suppress(zmq.ZMQError):
                self._reopen(self.way)
                self._connect(number, way)
                return True
        return False

    def _connect(self, number: str, detour: Detour | None) -> None:
        try:
            place = detour.lead(number) if detour else number
        except OSError as error:
            raise zmq.ZMQError(zmq.EHOSTUNREACH) from error
        source_port = self._source.for_dial(number) if self._source and not detour else 0
        self.way, self.is_detour, self._has_begun = Way(Route.DIALED, place, source_port), bool(detour), False
        self.way.connect(self.socket)

    def _open(self, way: Way) -> tuple[zmq.Socket, zmq.Socket]:
        socket, monitor = way.open(self._context, zmq.DEALER)
        socket.curve_serverkey = z85.encode(self.peer)
        return socket, monitor

    def _reopen(self, way: Way) -> None:
        opened = self._open(way)
        self.close(0)
        self.socket, self.monitor = opened

    def close(self, linger_s: float) -> None:
        self._context.close(self.socket, self.monitor, linger_s)
