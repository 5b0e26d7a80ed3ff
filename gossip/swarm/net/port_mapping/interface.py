"""Types and errors that the PCP, NAT-PMP and UPnP clients share."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import ClassVar, NamedTuple

from gossip.errors import NetworkError


class Gateway(NamedTuple):
    """A router's IPv4 address, and where it takes requests."""

    host: str
    pcp_port: int = 5351  # NAT-PMP uses the same port
    ssdp_port: int = 1900
    ssdp_group: str | None = "239.255.255.250"  # None: search by unicast alone


class Lease(NamedTuple):
    """A granted port mapping: the router forwards its external `host`:`port` for `lifetime_s` seconds.

    The lifetime is counted from the request.
    """

    host: IPv4Address
    port: int
    lifetime_s: int

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"


@dataclass
class Client(ABC):
    """Maps one port of this machine at one router. Both methods raise MappingError."""

    protocol: ClassVar[str]
    gateway: Gateway
    port: int
    timeout_s: float

    @abstractmethod
    def request(self, outside_port: int, lifetime_s: int) -> Lease:
        """Create or renew the mapping. The router may grant another port and another lifetime."""

    @abstractmethod
    def remove(self) -> None:
        """Remove the mapping that `request` made last."""


class MappingError(NetworkError):
    """No port was mapped. The message gives the cause, as a clause to embed in a longer message."""


class NoAnswerError(MappingError):
    """The router does not speak this protocol, or did not answer in time."""


class WrongRouterError(MappingError):
    """The gateway is unsuitable for port mapping: a VPN bypasses it, or it is a virtual router in this computer."""


class NoPublicAddressError(MappingError):
    """The router's outside address cannot be reached from the internet, so no port mapping protocol can help."""

    def __init__(self, host: IPv4Address | None = None) -> None:
        super().__init__(
            f"the router's own address, {host}, is not public, so it is behind another router (double NAT)"
            if host and not host.is_unspecified
            else "the router has no public address, so it is offline or behind another router (double NAT)"
        )


def require_public(host: IPv4Address) -> IPv4Address:
    """Return `host`, or raise NoPublicAddressError if it is private, reserved or carrier-grade NAT (100.64.0.0/10)."""
    if not host.is_global or host.is_multicast:
        raise NoPublicAddressError(host)
    return host
