"""Keeps one port mapped at the router: tries each protocol, renews the lease, and removes it at the end.

One thread makes all requests, so that a router that stalls cannot hold up `open` or `close`.
A renewal repeats the original request, so it also recreates a mapping that the router lost in a restart.
"""

import contextlib
import secrets
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError, wait
from dataclasses import dataclass

from gossip.errors import NetworkError
from gossip.swarm.net.port_mapping.gateway import Gateway, default_gateway
from gossip.swarm.net.port_mapping.interface import (
    Client,
    Lease,
    MappingError,
    NoAnswerError,
    NoPublicAddressError,
    WrongRouterError,
    require_public,
)
from gossip.swarm.net.port_mapping.nat_pmp import NatPmpClient
from gossip.swarm.net.port_mapping.pcp import NONCE_BYTES, PcpClient
from gossip.swarm.net.port_mapping.upnp import UpnpClient


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """The lease duration, renewal intervals and timeouts of a port mapping, in seconds."""

    # The lease to request, which is also how long a mapping outlives a crash. 120 s is the shortest lease that PCP
    # routers should grant (RFC 6887, section 15).
    lease_s: int = 120
    renewal_s_min: float = 4.0  # shortest interval between renewals (RFC 6887, section 11.2.1)
    # Longest interval between renewals. A router's restart or new address is noticed within this time.
    renewal_s_max: float = 60.0
    answer_s: float = 1.25  # timeout for each protocol; a router may delay its answer to a UPnP search by 1 s
    open_s: float = 6.0  # timeout of `open`; enough for all three protocols to time out, plus UPnP's HTTP requests
    close_s: float = 0.9  # timeout of `close`


class PortMapping:
    """Asks the router to forward a TCP port from its public IPv4 address to this machine.

    Requests are repeated until `close`, even if `open` has failed.

    Args:
        port: The local port.
        on_change: Called on the mapping's thread with the new IP:PORT, or with "" when the mapping is lost.
        secret: At least 12 bytes that are used as PCP's nonce. They should stay the same across restarts, because a
            router refuses any other nonce while the earlier lease lasts (RFC 6887, 11.3).
        find_gateway: Returns the router to ask.
        timing: Overrides the default durations.

    Attributes:
        protocol: "PCP", "NAT-PMP" or "UPnP" once a port is mapped.
    """

    def __init__(
        self,
        port: int,
        on_change: Callable[[str], None],
        *,
        secret: bytes = b"",
        find_gateway: Callable[[], Gateway] = default_gateway,
        timing: Timing | None = None,
    ) -> None:
        if not 0 < port < 65536:  # to a router, port 0 means all ports
            raise NetworkError(f"cannot open port {port} on the router: expected a port from 1 to 65535")
        self.protocol = ""
        self._port = self._outside_port = port
        self._on_change = on_change
        self._find_gateway = find_gateway
        self._timing = timing or Timing()
        self._nonce = secret[:NONCE_BYTES] or secrets.token_bytes(NONCE_BYTES)
        self._active_client: Client | None = None  # the client that holds the mapping
        self._first_result: Future[str] = Future()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="port-mapping", daemon=True)

    def open(self) -> str:
        """Map the port, and return the outside IP:PORT. Call it once. Blocks for `Timing.open_s` at most.

        Raises NetworkError with the cause and the workarounds.
        """
        self._thread.start()
        wait([self._first_result], self._timing.open_s)
        try:
            if self._first_result.cancel():
                raise MappingError(f"the router did not finish answering within {self._timing.open_s:g} s")
            return self._first_result.result()
        except MappingError as error:
            where = "on every router on the way" if isinstance(error, NoPublicAddressError) else "on the router"
            manual_advice = f", or forward TCP port {self._port} by hand {where} and pass --advertise"
            raise NetworkError(
                f"cannot open port {self._port}: {error}; use a meeting point (--meet HOST:PORT)"
                + ("" if isinstance(error, WrongRouterError) else manual_advice)
            ) from error

    def close(self) -> None:
        """Remove the mapping. Returns within a second, and may be called again, or without `open`."""
        self._closed.set()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(self._timing.close_s)

    def _run(self) -> None:
        """Keep the port mapped until `close`, renewing the lease when half of its remaining time has passed.

        A mapping counts as lost once its lease has expired. Without a mapping, retries back off exponentially: after a
        reboot the network is usually up within seconds.
        """
        timing = self._timing
        reported_address = ""
        expires_at = 0.0
        wait_s = 0.0
        while not self._closed.wait(wait_s):
            try:
                lease = self._map()
            except Exception as error:  # `open` re-raises the first error, of any type
                is_lost = (
                    isinstance(error, NoPublicAddressError | WrongRouterError) or time.perf_counter() >= expires_at
                )
                address = "" if is_lost else reported_address
                with contextlib.suppress(InvalidStateError):
                    self._first_result.set_exception(error)
            else:
                address = lease.address
                expires_at = time.perf_counter() + min(lease.lifetime_s, timing.lease_s)
                with contextlib.suppress(InvalidStateError):  # `open` already has its result, or has timed out
                    self._first_result.set_result(address)
                    reported_address = address
            if address != reported_address and not self._closed.is_set():
                reported_address = address
                self._on_change(address)
            wait_s = (expires_at - time.perf_counter()) / 2 if address else 2 * wait_s
            wait_s = min(max(wait_s, timing.renewal_s_min), timing.renewal_s_max)
        if self._active_client:
            _remove(self._active_client)

    def _map(self) -> Lease:
        """Return a lease from the first protocol that grants one. Raises MappingError."""
        gateway = self._find_gateway()
        refusals = []
        for client in self._clients(gateway):
            if self._closed.is_set():
                raise MappingError("the request was cancelled")
            try:
                lease = self._request(client)
            except NoAnswerError:
                continue
            except NoPublicAddressError:
                raise
            except MappingError as error:
                refusals.append(str(error))
            else:
                self._active_client = client
                self._outside_port = lease.port
                self.protocol = client.protocol
                return lease
        if refusals:
            raise MappingError(f"the router at {gateway.host} refused ({', '.join(refusals)})")
        raise MappingError(
            f"the router at {gateway.host} does not answer PCP, NAT-PMP or UPnP (they may be turned off)"
        )

    def _clients(self, gateway: Gateway) -> list[Client]:
        """Return the active client, then new ones, since a restarted router may use other protocols or ports."""
        active_clients = [self._active_client] if self._active_client and self._active_client.gateway == gateway else []
        args = (gateway, self._port, self._timing.answer_s)
        return [*active_clients, PcpClient(*args, self._nonce), NatPmpClient(*args), UpnpClient(*args)]

    def _request(self, client: Client) -> Lease:
        try:
            lease = client.request(self._outside_port, self._timing.lease_s)
            require_public(lease.host)
        except NoPublicAddressError:
            _remove(client)
            raise
        return lease


def _remove(client: Client) -> None:
    with contextlib.suppress(MappingError):  # if the removal fails, the mapping ends when its lease expires
        client.remove()
