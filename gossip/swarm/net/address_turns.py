"""Dials a member at each of its addresses in turn. Used by code that polls a transport without an `Engine`.

A member behind NAT lists its private addresses first, which fail from outside its network. It lists its meeting points
last.
"""

from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.interface.routes import meeting_points_in, parse_meeting_point
from gossip.swarm.protocol.interface.wire_events import DIAL_TIMEOUT_S, LinkRefused, LinkUp, WireEvent

MEETING_POINT_TIMEOUT_S = 8.0  # timeout of a dial through a meeting point, including hole punching and relaying


def meeting_points_timeout_s(addresses: str) -> float:
    """Return the extra seconds to allow for the meeting points among these comma-separated addresses."""
    return MEETING_POINT_TIMEOUT_S * len(meeting_points_in(addresses))


class MultiAddressDialer:
    """Tries a member's next address whenever a dial fails. Pass every transport event to `retry_if_refused`."""

    def __init__(self, transport: ZmqTransport) -> None:
        self._transport = transport
        # For each member that is being dialed: its remaining (address, connect timeout) pairs.
        self._untried_addresses: dict[bytes, list[tuple[str, float]]] = {}

    def __contains__(self, key: bytes) -> bool:
        return key in self._untried_addresses

    def __len__(self) -> int:
        return len(self._untried_addresses)

    def dial(self, key: bytes, addresses: str, connect_s: float = DIAL_TIMEOUT_S) -> None:
        """Start dialing a member, unless it is already connected, is being dialed, or has no address.

        Args:
            key: The member's public key.
            addresses: Its addresses, separated by commas.
            connect_s: The total TCP connect timeout, which is divided among the direct addresses.
        """
        if not addresses or key in self._untried_addresses or self._transport.is_up(key):
            return
        candidates = addresses.split(",")
        self._untried_addresses[key] = [
            (address, DIAL_TIMEOUT_S if parse_meeting_point(address) else connect_s / len(candidates))
            for address in candidates
        ]
        self._dial_next(key)

    def hang_up(self, key: bytes) -> None:
        """Cancel the dial to this member, or close its link."""
        self._untried_addresses.pop(key, None)
        self._transport.hang_up(key)

    def retry_if_refused(self, event: WireEvent) -> bool:
        """Process a transport event, and dial the next address if it reports a failed dial.

        Returns:
            True if another address is being tried. The caller should then ignore the event.
        """
        if isinstance(event, LinkRefused) and event.dialed and self._untried_addresses.get(event.peer):
            self._dial_next(event.peer)
            return True
        if isinstance(event, LinkUp) or (isinstance(event, LinkRefused) and event.dialed):
            self._untried_addresses.pop(event.peer, None)
        return False

    def _dial_next(self, key: bytes) -> None:
        self._transport.dial(key, *self._untried_addresses[key].pop(0))
