"""Detects network partitions. If many members seem to die at the same time, a network failure is the likely cause.

The lost members are dialed in turn, one every half second, for ten minutes. This is cheap, since a TCP SYN packet has
60 bytes, and the first dial after the network is repaired reconnects the two halves of the swarm. After ten minutes the
lost members are dialed as rarely as any other dead member. A single crash, or a few crashes in a large swarm, do not
count as a partition.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from gossip.swarm.protocol.interface.events import Effect, Emit
from gossip.swarm.protocol.interface.messages import State
from gossip.swarm.protocol.members.membership import Membership

DEATH_WINDOW_S = 10.0  # deaths within this time count as one group
PARTITION_DEATHS_MIN = 2  # smallest group that indicates a partition; 1 is enough if no other member is left
PARTITION_DEATH_SHARE_MIN = 0.25  # the group must also be this fraction of the members that were alive before
REDIAL_DURATION_S = 600.0  # how long the lost members are dialed in turn


@dataclass(slots=True)
class _LostMember:
    until: float  # when the frequent redialing ends
    dialed_at: float  # when the member was last dialed


class NetworkPartition:
    """The members that may be on the other side of a partition, and which of them to dial next."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._lost: dict[bytes, _LostMember] = {}
        self._began_at = 0.0
        self._abandoned_count = 0  # members lost in this partition that never came back

    def on_tick(self, now: float) -> list[Effect]:
        """Look for members that died together. Emits an event when a partition is suspected, and when it is over.

        A partition is over when every lost member has either returned or been dialed for REDIAL_DURATION_S.
        """
        members = self._membership.members
        effects: list[Effect] = []
        for peer, lost in list(self._lost.items()):
            if members.state_of(peer) != State.DEAD or now >= lost.until:
                del self._lost[peer]
                if members.state_of(peer) in (None, State.DEAD):
                    self._abandoned_count += 1
                if not self._lost:
                    fields = {"after_s": round(now - self._began_at, 2), "given_up": self._abandoned_count}
                    effects.append(Emit("partition_over", fields))
                    self._abandoned_count = 0
        recently_dead = [m.key for m in members.gone() if m.state == State.DEAD and now - m.since <= DEATH_WINDOW_S]
        newly_dead = [peer for peer in recently_dead if peer not in self._lost]
        alive = members.alive_count + 1
        threshold = max(
            PARTITION_DEATHS_MIN if alive > 1 else 1, PARTITION_DEATH_SHARE_MIN * (len(recently_dead) + alive)
        )
        if newly_dead and len(recently_dead) >= threshold:
            self._began_at = self._began_at if self._lost else now
            self._lost |= {peer: _LostMember(now + REDIAL_DURATION_S, now) for peer in newly_dead}
            effects.append(Emit("partition_suspected", {"lost": len(self._lost), "alive": alive}))
        return effects

    def addresses(self) -> list[tuple[bytes, str]]:
        """Return (key, addresses) for each lost member."""
        return [(peer, self._membership.members[peer].address) for peer in self._lost]

    def next_to_dial(self, candidates: Sequence[tuple[bytes, str]], now: float) -> Sequence[tuple[bytes, str]]:
        """Pick the candidate from `addresses()` that was dialed longest ago. Return a list of at most one entry."""
        if not candidates:
            return []
        chosen = min(candidates, key=lambda candidate: self._lost[candidate[0]].dialed_at)
        self._lost[chosen[0]].dialed_at = now
        return [chosen]
