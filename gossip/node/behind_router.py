"""Makes a node behind a NAT router reachable, by registering at meeting points and asking the router for a port.

Failures are fatal only for the node that founds a swarm, because it would print a ticket that nobody can use. Any other
node can still dial out to the members, so it continues.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from gossip.errors import NetworkError
from gossip.node.machine import MachineSettings
from gossip.node.options import NodeOptions
from gossip.swarm.engine import Observer
from gossip.swarm.net.address_notes import vpn_note
from gossip.swarm.net.addresses import NONE, is_loopback
from gossip.swarm.net.join import REGISTER_TIMEOUT_S
from gossip.swarm.net.port_mapping import PortMapping
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.interface.routes import meeting_points_in


class BehindRouter:
    """Manages one node's meeting point registrations and port mapping, from `open` to `close`."""

    def __init__(self, transport: ZmqTransport, options: NodeOptions, machine: MachineSettings) -> None:
        """Store the node's settings. `transport` must already be listening, unless the node only dials out.

        `machine.announced` is the address to advertise: "" for the
        listening address, or NONE if peers cannot connect to this node.
        """
        self._transport = transport
        self._options = options
        self._machine = machine
        self._configured_points = [point for point in options.meet if point != NONE]
        self._mapping: PortMapping | None = None

    def open(self, member_addresses: Iterable[str], notify: Callable[[str], object], *, founds_swarm: bool) -> None:
        """Register at meeting points and map a port, as configured, and add the results to the advertised address.

        Args:
            member_addresses: The addresses of known members. The node also registers at their meeting points.
            notify: Shows a message to the user.
            founds_swarm: Whether this node founds the swarm.

        Raises:
            NetworkError: If the node founds the swarm and cannot be made reachable.
        """
        transport = self._transport
        options = self._options
        if not transport.endpoint:
            if self._configured_points or options.open_port:
                problem = "--meet and --open-port need a node that listens; leave out --listen none"
                if founds_swarm:
                    raise NetworkError(problem)
                notify(problem)
            return
        if not self._machine.announced and (note := vpn_note(transport.endpoint)):
            notify(note)
        uses_member_points = NONE not in options.meet and self._machine.announced != NONE
        points = [
            *self._configured_points,
            *(meeting_points_in(",".join(member_addresses)) if uses_member_points else ()),
        ]
        if points:
            transport.register_at(points)
        if options.open_port:
            self._open_port(notify, is_failure_fatal=founds_swarm and not points)
            transport.register_at(points)  # adds the mapped address to the advertised address at once
        if (
            founds_swarm
            and self._configured_points
            and (problem := transport.wait_for_registration(REGISTER_TIMEOUT_S))
        ):
            raise NetworkError(
                f"--meet: {problem}; expected a machine that runs `gossip meet`, with that port open in its firewall"
            )

    def close(self) -> None:
        """Remove the port mapping from the router. A second call does nothing."""
        mapping = self._mapping
        self._mapping = None
        if mapping is not None:
            mapping.close()

    def _open_port(self, notify: Callable[[str], object], *, is_failure_fatal: bool) -> None:
        transport = self._transport
        listen_address = transport.endpoint.removeprefix("tcp://")

        def on_change(address: str) -> None:
            transport.set_mapped_address(address)
            opened_message = f"opened port {address} at the router; `gossip ticket RUN` prints a ticket that names it"
            transport.call_soon(
                partial(
                    notify, opened_message if address else "this node lost its port at the router, and keeps trying"
                )
            )

        try:
            if is_loopback(listen_address):
                raise NetworkError(f"cannot open a port: a router cannot reach {listen_address}; leave out --listen")
            port = int(listen_address.rpartition(":")[2])
            self._mapping = PortMapping(port, on_change, secret=transport.derived_secret(b"port mapping"))
            address = self._mapping.open()
        except NetworkError as error:
            if is_failure_fatal:
                self.close()
                raise
            retry_note = ", and keeps trying" if self._mapping else ""
            notify(f"this node continues without an open port{retry_note}: {error}")
            return
        transport.set_mapped_address(address)
        notify(f"opened port {address} at the router ({self._mapping.protocol}); it is closed when this node leaves")


class OutageLogger:
    """Logs when one of the node's meeting points is lost, and when it is back."""

    def __init__(self, observe: Observer) -> None:
        self._observe = observe
        self._previous_outages: Mapping[str, str] = {}

    def report(self, outages: Mapping[str, str]) -> None:
        """Log the changes since the last call. `outages` maps each unreachable meeting point to the reason."""
        for point in outages.keys() - self._previous_outages.keys():
            self._observe("meeting_point_lost", {"point": point, "why": outages[point]})
        for point in self._previous_outages.keys() - outages.keys():
            self._observe("meeting_point_back", {"point": point})
        self._previous_outages = outages
