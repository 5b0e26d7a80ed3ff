"""The interface between a node and its transport: *effects* (requests to the transport) and *inputs* (its events).

Both the ZeroMQ transport and the simulated transport use these classes. A peer is identified by its 32-byte public key.
"""

from dataclasses import dataclass, field

from gossip.swarm.protocol.interface.messages import Greeting
from gossip.swarm.protocol.interface.routes import Route

REPLACED_REASON = "replaced by a newer connection"  # reason of a LinkDown: the same key has connected again
# Time allowed from the start of a dial until the handshake is complete. It is short enough that a user who joins with
# wrong credentials or a dead address sees an error within 5 s.
DIAL_TIMEOUT_S = 3.0
PUNCH_DURATION_S = 1.5  # how long both ends of a Punch try to connect


@dataclass(frozen=True, slots=True)
class Dial:
    """Effect: open a link. Answered by LinkUp or LinkRefused."""

    peer: bytes
    address: str  # one HOST:PORT
    connect_s: float = DIAL_TIMEOUT_S  # how long the other machine may take to accept the connection


@dataclass(frozen=True, slots=True)
class Punch:
    """Effect: open a link by TCP simultaneous open, while `peer` does the same towards us.

    The node for which `dials` is true starts the handshake, and gets LinkUp or LinkRefused within PUNCH_DURATION_S +
    DIAL_TIMEOUT_S. The other node gets LinkUp on success, and no input on failure.
    """

    peer: bytes
    address: str  # the peer's IP:PORT, as observed by a node that is connected to both of us
    dials: bool


@dataclass(frozen=True, slots=True)
class TryAddress:
    """Effect: test whether `peer` answers at `address`, without opening a link.

    Answered by AddressTried within DIAL_TIMEOUT_S.
    """

    peer: bytes
    address: str


@dataclass(frozen=True, slots=True)
class HangUp:
    """Effect: close our links to `peer`."""

    peer: bytes


@dataclass(frozen=True, slots=True)
class ShutOut:
    """Effect: close our links to `peer`, and refuse its future connections."""

    peer: bytes


@dataclass(frozen=True, slots=True)
class LinkUp:
    """Input: `peer` is authenticated and can receive messages. It is not repeated before the peer's LinkDown."""

    peer: bytes
    dialed: bool  # whether we opened the connection
    address: str  # the address that we dialed, or the address that the peer advertises; "" if the peer does not listen
    # The default, used for simulated peers, announces all features of this version.
    greeting: Greeting = field(default=Greeting(), compare=False)
    route: Route = field(default=Route.DIALED, compare=False)
    # IP:PORT of the connection's other end; "" if relayed or unknown.
    observed_address: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class LinkDown:
    """Input: the last connection to `peer` has ended, whether one side closed it or the network failed."""

    peer: bytes
    reason: str


@dataclass(frozen=True, slots=True)
class LinkRefused:
    """Input: our dial failed or, if `dialed` is false, we refused an incoming connection."""

    peer: bytes
    address: str
    code: str
    reason: str
    dialed: bool = True


@dataclass(frozen=True, slots=True)
class AddressTried:
    """Input: the result of TryAddress; `code` is empty if `peer` itself answered there."""

    peer: bytes
    address: str
    code: str


@dataclass(frozen=True, slots=True)
class AddressChanged:
    """Input: this machine has moved to another network, or was given another address."""

    address: str  # our new addresses, as comma-separated HOST:PORT entries


@dataclass(frozen=True, slots=True)
class FramesReceived:
    """Input: one message of an admitted peer, within size limits: one frame (control) or two (header and body)."""

    peer: bytes
    frames: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class FramesDropped:
    """Input: `count` messages or connections were dropped, for the reason `code`.

    `peer` is None if the sender was not authenticated.
    """

    peer: bytes | None
    code: str
    count: int


@dataclass(frozen=True, slots=True)
class PeerCutOff:
    """Input: `peer` has flooded us. Its links are closed, and new ones are refused for `refused_s`."""

    peer: bytes
    why: str  # describes the flood, for the log
    refused_s: float


WireEvent = (
    LinkUp | LinkDown | LinkRefused | AddressTried | AddressChanged | FramesReceived | FramesDropped | PeerCutOff
)
