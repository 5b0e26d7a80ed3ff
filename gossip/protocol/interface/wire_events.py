"""Effects that a transport executes, and inputs that it reports: links that open and close, frames received or dropped.

Both transports, the one over ZeroMQ and the simulated one, use them. A peer is its 32-byte public key.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from gossip.protocol.interface.messages import Greeting
from gossip.protocol.interface.routes import Route

REPLACED = "replaced by a newer connection"  # reason of a LinkDown: the same key has connected again
# Time allowed from the start of a dial until the handshake is complete. It is short enough to report a wrong ticket or
# a dead seed within 5 s, end to end.
DIAL_TIMEOUT_S = 3.0
PUNCH_S = 1.5  # how long both ends of a Punch try to connect


@dataclass(frozen=True, slots=True)
class Dial:
    """Effect: open a link. Answered by LinkUp or LinkRefused."""

    peer: bytes
    address: str  # one HOST:PORT
    connect_s: float = DIAL_TIMEOUT_S  # how long the other machine may take to accept the connection


@dataclass(frozen=True, slots=True)
class Punch:
    """Effect: open a link by TCP simultaneous open, while `peer` does the same towards us.

    The end that `dials` sends the hello, and gets LinkUp or LinkRefused within PUNCH_S + DIAL_TIMEOUT_S. The other end
    gets LinkUp as for any incoming link, or nothing.
    """

    peer: bytes
    address: str  # IP:PORT from which a common neighbour sees the peer connect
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
    """Effect: close our links to `peer`, and accept no new one."""

    peer: bytes


@dataclass(frozen=True, slots=True)
class LinkUp:
    """Input: `peer` has proved its key and can be sent to. Comes at most once until the peer's LinkDown."""

    peer: bytes
    dialed: bool
    address: str  # where it was dialed, or where it says it listens; "" for one that only dials out
    # The default, used for simulated peers, announces all features of this version.
    greeting: Greeting = field(default=Greeting(), compare=False)
    route: Route = field(default=Route.DIALED, compare=False)
    # IP:PORT of the connection's other end; "" if relayed or unknown.
    observed_address: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class LinkDown:
    """Input: the last connection to `peer` has ended, closed by it, by us or by the network."""

    peer: bytes
    reason: str


@dataclass(frozen=True, slots=True)
class LinkRefused:
    """Input: a dial of ours failed, or (`dialed` false) we refused a peer that dialed us."""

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

    address: str  # what others can dial from now on: HOST:PORT or several with commas


@dataclass(frozen=True, slots=True)
class FramesReceived:
    """Input: one message of an admitted peer, within size limits: one frame (control) or two (header and body)."""

    peer: bytes
    frames: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class FramesDropped:
    """Input: `count` messages or connections were dropped, for the reason `code`.

    peer: None if the sender never proved a key.
    """

    peer: bytes | None
    code: str
    count: int


@dataclass(frozen=True, slots=True)
class PeerCutOff:
    """Input: `peer` has flooded us. Its links are closed, and new ones are refused for `refused_s`."""

    peer: bytes
    why: str
    refused_s: float


WireEvent = (
    LinkUp | LinkDown | LinkRefused | AddressTried | AddressChanged | FramesReceived | FramesDropped | PeerCutOff
)
