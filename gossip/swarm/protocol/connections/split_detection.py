"""Detects an unnoticed split of the swarm: for example, we count 3 live members while a connected peer counts 6.

If a peer's member count differs from our count for MISMATCH_TIMEOUT_S, we request its member list. We then dial the
members that the peer considers alive and we do not. Brief differences are normal, because membership updates take time
to spread.
"""

from collections.abc import Iterable

from gossip.swarm.protocol.interface.events import Effect, Emit, Send
from gossip.swarm.protocol.interface.messages import MembersRequest, State, Update
from gossip.swarm.protocol.members.membership import Membership

CHECK_EVERY_S = 1.0
# Two counts differ if their difference exceeds both this number of members and this share of the larger count.
TOLERATED_DIFFERENCE = 1
TOLERATED_DIFFERENCE_SHARE = 0.1
MISMATCH_TIMEOUT_S = 10.0
REQUEST_INTERVAL_S = 60.0  # shortest time between two requests to the same peer


class SplitDetection:
    """Compares the member counts that connected peers report with this node's count."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._differs_since: dict[bytes, float] = {}
        self._asked_at: dict[bytes, float] = {}
        self._next_check_at = 0.0

    def on_tick(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        if now < self._next_check_at:
            return []
        self._next_check_at = now + CHECK_EVERY_S
        local_count = self._membership.members.alive_count + 1
        peer_counts = {peer: self._reported_count(peer) for peer in linked}
        differing = [
            peer
            for peer, count in peer_counts.items()
            if count not in (0, local_count) and _counts_differ(local_count, count)
        ]
        self._differs_since = {peer: self._differs_since.get(peer, now) for peer in differing}
        self._asked_at = {peer: at for peer, at in self._asked_at.items() if now < at + REQUEST_INTERVAL_S}
        effects: list[Effect] = []
        for peer, since in self._differs_since.items():
            if now - since >= MISMATCH_TIMEOUT_S and peer not in self._asked_at:
                self._asked_at[peer] = now
                fields = {"peer": peer.hex()[:8], "mine": local_count, "theirs": peer_counts[peer]}
                effects += [Emit("views_differ", fields), Send(peer, MembersRequest())]
        return effects

    def on_members(self, peer: bytes, updates: Iterable[Update]) -> list[bytes]:
        """Return the members that `peer` considers alive and we do not. Return [] if we did not ask `peer`."""
        if peer not in self._asked_at:
            return []
        alive = (update.key for update in updates if update.state == State.ALIVE)
        return [key for key in alive if key != self._membership.key and not self._membership.is_alive(key)]

    def _reported_count(self, peer: bytes) -> int:
        """Return how many living members `peer` reports, or 0 if it has not reported or is not alive."""
        member = self._membership.members.get(peer)
        return member.status.members if member is not None and member.state == State.ALIVE else 0


def _counts_differ(local_count: int, peer_count: int) -> bool:
    return abs(local_count - peer_count) > max(
        TOLERATED_DIFFERENCE, TOLERATED_DIFFERENCE_SHARE * max(local_count, peer_count)
    )
