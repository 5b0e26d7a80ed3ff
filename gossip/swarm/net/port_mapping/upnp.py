"""A client of UPnP's Internet Gateway Device, for one TCP port."""

import random
import socket
from ipaddress import IPv4Address

from gossip.swarm.net.port_mapping.interface import (
    Client,
    Gateway,
    Lease,
    MappingError,
    NoPublicAddressError,
    require_public,
)
from gossip.swarm.net.port_mapping.soap import RefusedError, Service, services
from gossip.swarm.net.port_mapping.ssdp import find_description
from gossip.swarm.net.tcp import source_address

_DESCRIPTION = "gossip"  # shown in the router's list of mappings
# The number of random ports to try if the requested port is refused. A UPnP router does not suggest another port.
_FALLBACK_PORT_COUNT = 4
# Error codes after which a permanent lease is requested instead of a timed lease. The standard code is 725, but some
# routers send 402 ("invalid arguments") or 501 ("action failed").
_PERMANENT_LEASE_CODES = ("725", "402", "501")
_MAPPING_CONFLICT_CODE = "718"


class UpnpClient(Client):
    """Maps a port with UPnP. `timeout_s` limits the search; a stalled HTTP request can block for longer."""

    protocol = "UPnP"

    def __init__(self, gateway: Gateway, port: int, timeout_s: float) -> None:
        super().__init__(gateway, port, timeout_s)
        self._services: list[Service] = []
        self._service = Service("", "")  # the service in use
        self._local_ip = ""
        self._outside_port = 0  # 0 until a port is mapped

    def request(self, outside_port: int, lifetime_s: int) -> Lease:
        self._services = self._services or services(self.gateway, find_description(self.gateway, self.timeout_s))
        self._service, host = _find_connected_service(self._services)
        self._local_ip = source_address(socket.AF_INET, self.gateway.host)
        refusal = MappingError("UPnP: every port that was tried is taken")
        for port in (outside_port, *random.SystemRandom().sample(range(49152, 65536), _FALLBACK_PORT_COUNT)):
            try:
                if self._is_mapped_by_another_program(port):
                    continue
                self._add(port, lifetime_s)
            except RefusedError as error:
                refusal = error
            else:
                self._outside_port = port
                return Lease(host, port, lifetime_s)
        raise refusal

    def remove(self) -> None:
        if self._outside_port and not self._is_mapped_by_another_program(self._outside_port):
            self._call("DeletePortMapping", self._outside_port)

    def _call(self, action: str, port: int, **arguments: object) -> dict[str, str]:
        return self._service.call(action, NewRemoteHost="", NewExternalPort=port, NewProtocol="TCP", **arguments)

    def _entry(self, port: int) -> dict[str, str]:
        """Return the router's mapping for an outside port; empty if the port is free."""
        try:
            entry = self._call("GetSpecificPortMappingEntry", port)
        except RefusedError:
            return {}
        return entry if entry.get("NewInternalClient") else {}

    def _is_mapped_by_another_program(self, port: int) -> bool:
        """Return whether another program has mapped `port`.

        The client has to check this, because some routers would let it overwrite or delete that program's mapping.
        """
        if not (entry := self._entry(port)):
            return False
        is_our_mapping = port == self._outside_port or entry.get("NewPortMappingDescription") == _DESCRIPTION
        target = entry["NewInternalClient"], entry.get("NewInternalPort")
        return target != (self._local_ip, str(self.port)) or not is_our_mapping

    def _add(self, port: int, lifetime_s: int, *, may_replace: bool = True) -> None:
        target = {"NewInternalPort": self.port, "NewInternalClient": self._local_ip, "NewEnabled": 1}
        try:
            self._call(
                "AddPortMapping", port, **target, NewPortMappingDescription=_DESCRIPTION, NewLeaseDuration=lifetime_s
            )
        except RefusedError as error:
            if error.code in _PERMANENT_LEASE_CODES and lifetime_s:
                self._add(port, 0, may_replace=may_replace)
            elif (
                error.code == _MAPPING_CONFLICT_CODE
                and may_replace
                and self._entry(port)
                and not self._is_mapped_by_another_program(port)
            ):
                self._call("DeletePortMapping", port)  # this router does not renew in place
                self._add(port, lifetime_s, may_replace=False)
            else:
                raise


def _find_connected_service(candidates: list[Service]) -> tuple[Service, IPv4Address]:
    """Return the service that has a public address, and that address.

    DSL routers also list idle services. Raises MappingError if no service has a public address.
    """
    failures: list[MappingError] = []
    for service in sorted(candidates, key=_is_idle) if len(candidates) > 1 else candidates:
        try:
            host = service.call("GetExternalIPAddress").get("NewExternalIPAddress", "")
            return service, require_public(IPv4Address(host))
        except ValueError:  # miniupnpd gives an empty text in place of a private address
            failures.append(NoPublicAddressError())
        except MappingError as error:
            failures.append(error)
    raise failures[0]


def _is_idle(service: Service) -> bool:
    try:
        return service.call("GetStatusInfo").get("NewConnectionStatus") not in ("Connected", "Up")
    except MappingError:
        return True
