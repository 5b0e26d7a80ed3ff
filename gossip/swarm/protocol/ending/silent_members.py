"""Counts the members that may still train on the other side of a split network, and end with another model.

The system closes the connections of a process that crashes. A member that instead falls silent may only be unreachable,
and so may all those that disappear while this process is suspended.
"""

import math

from gossip.swarm.protocol.connections.network_partition import DEATH_WINDOW_S
from gossip.swarm.protocol.interface.messages import State
from gossip.swarm.protocol.members.member import PHASES_WITH_MODEL
from gossip.swarm.protocol.members.membership import Membership

SPLIT_WITHIN_S = 3 * DEATH_WINDOW_S  # the members of the other side are found missing within this time


class SilentMembers:
    """Remembers since when each silent member is missing, also after the member table has forgotten it."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._closed_at: dict[bytes, float] = {}
        self._missing_since: dict[bytes, float] = {}
        self._woke_at = -math.inf

    @property
    def count(self) -> int:
        """The most members that have fallen silent together. Those that vanish one by one are not a side."""
        times = self._missing_since.values()
        return max((sum(0 <= other - first <= SPLIT_WITHIN_S for other in times) for first in times), default=0)

    def on_stall(self, now: float) -> None:
        self._woke_at = now

    def on_link_broken(self, peer: bytes, now: float) -> None:
        """Record that a connection has closed without notice. Call this before the member table hears of it."""
        if self._membership.members.state_of(peer) == State.ALIVE and now > self._woke_at + DEATH_WINDOW_S:
            self._closed_at[peer] = now

    def update(self, now: float) -> None:
        members, is_cut_off = self._membership.members, self._membership.cut_off_from > 0
        for member in members.values() if is_cut_off else members.gone():
            is_missing = member.state != State.LEFT and member.status.phase in PHASES_WITH_MODEL
            if is_missing and member.key not in self._closed_at:
                self._missing_since.setdefault(member.key, now)
        for key, closed_at in list(self._closed_at.items()):
            if key not in members or (self._is_reachable(key) and now > closed_at + SPLIT_WITHIN_S):
                del self._closed_at[key]
        for key in list(self._missing_since):
            if self._is_reachable(key) or members.state_of(key) == State.LEFT:
                del self._missing_since[key]

    def _is_reachable(self, key: bytes) -> bool:
        return self._membership.is_alive(key) and not self._membership.cut_off_from
