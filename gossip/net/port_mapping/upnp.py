"""A client of UPnP's Internet Gateway Device, for one TCP port. miniupnpc makes the HTTP requests."""

from __future__ import annotations

import random
from collections.abc import Callable
from ipaddress import IPv4Address
from typing import Any

from gossip.net.port_mapping.gateway import Gateway
from gossip.net.port_mapping.interface import Lease, MappingError, NoAnswerError, NoPublicAddressError, require_public
from gossip.net.port_mapping.ssdp import find_description, is_on

_DESCRIPTION = "gossip"  # shown in the router's list of mappings
_OTHER_PORTS = 4  # tried where the wanted one is refused: with UPnP, the client chooses
# miniupnpc reports errors as text alone.
_ONLY_PERMANENT = "OnlyPermanentLeasesSupported"
_CONFLICT = "ConflictInMappingEntry"
_NOT_FROM_THE_ROUTER = "Miniupnpc"


class UpnpClient:
    """See `Client`. `timeout_s` limits the search; a router that stalls an HTTP request can block for longer."""

    protocol = "UPnP"

    def __init__(self, gateway: Gateway, port: int, timeout_s: float) -> None:
        self._gateway = gateway
        self._port = port
        self._timeout_s = timeout_s
        self._device: Any = None
        self._has_answered = False
        self._outside_port = 0  # 0 until one is mapped

    def request(self, outside_port: int, lifetime_s: int) -> Lease:
        if not self._has_answered:  # searching first also keeps miniupnpc from printing each failed connection
            self._device = self._connect()
        self._has_answered = False
        host = self._outside_host()
        self._has_answered = True
        refusal = MappingError("UPnP: every port that was tried is taken")
        for port in (outside_port, *random.SystemRandom().sample(range(49152, 65536), _OTHER_PORTS)):
            try:
                if self._is_taken(port):
                    continue
                self._add(port, lifetime_s)
            except NoAnswerError:
                raise
            except MappingError as error:
                refusal = error
            else:
                self._outside_port = port
                return Lease(host, port, lifetime_s)
        raise refusal

    def remove(self) -> None:
        if self._outside_port and not self._is_taken(self._outside_port):
            _call(self._device.deleteportmapping, self._outside_port, "TCP")

    def _connect(self) -> Any:
        url = find_description(self._gateway, self._timeout_s)
        try:
            import miniupnpc
        except ImportError as error:
            raise MappingError("UPnP: needs `pip install miniupnpc`") from error
        device = miniupnpc.UPnP()
        if not is_on(self._gateway, _call(device.selectigd, url) or ""):
            raise MappingError("UPnP: the router refers to another machine")
        return device

    def _outside_host(self) -> IPv4Address:
        try:
            return require_public(IPv4Address(_call(self._device.externalipaddress)))
        except ValueError:  # miniupnpd gives an empty text in place of a private address
            raise NoPublicAddressError from None

    def _entry(self, port: int) -> tuple | None:
        """What the router lists for an outside port: inside host, inside port, description, and more."""
        return _call(self._device.getspecificportmapping, port, "TCP")

    def _is_taken(self, port: int) -> bool:
        """Whether somebody else has mapped it. Some routers would let us overwrite or delete that mapping."""
        if not (entry := self._entry(port)):
            return False
        is_by_gossip = port == self._outside_port or entry[2] == _DESCRIPTION
        return entry[:2] != (self._device.lanaddr, self._port) or not is_by_gossip

    def _add(self, port: int, lifetime_s: int) -> None:
        mapping = (port, "TCP", self._device.lanaddr, self._port, _DESCRIPTION, "")
        try:
            _call(self._device.addportmapping, *mapping, lifetime_s)
        except MappingError as error:
            if _ONLY_PERMANENT in str(error) and lifetime_s:
                self._add(port, lifetime_s=0)
            elif _CONFLICT in str(error) and self._entry(port) and not self._is_taken(port):
                _call(self._device.deleteportmapping, port, "TCP")  # this router does not renew in place
                _call(self._device.addportmapping, *mapping, lifetime_s)
            else:
                raise


def _call(method: Callable[..., Any], *arguments: object) -> Any:
    try:
        return method(*arguments)
    except Exception as error:  # miniupnpc raises no narrower class
        kind = NoAnswerError if str(error).startswith(_NOT_FROM_THE_ROUTER) else MappingError
        raise kind(f"UPnP: {error}") from error
