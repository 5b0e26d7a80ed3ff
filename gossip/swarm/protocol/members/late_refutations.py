"""Keeps a member that is suspected of a crash from being declared dead just because its refutation spreads slowly.

A *refutation* is the suspect's announcement that it is alive. It can spread slowly for two reasons. In a large swarm,
it competes with join announcements for space in gossip messages. And a *leaf*, a member behind NAT with only one or two
links, has few paths to the swarm.

In both cases, a node sends its list of suspects to a few connected peers, which reply with any refutation that they
have received. A leaf also gets time to reconnect after its link breaks.
"""

import random
from collections.abc import Iterable, Sequence
from itertools import islice

from gossip.swarm.protocol.interface.events import Effect, Send
from gossip.swarm.protocol.interface.messages import UPDATES_MAX, News, State, Update
from gossip.swarm.protocol.members.member import LINKS_FEW, Member
from gossip.swarm.protocol.members.member_table import MemberTable
from gossip.swarm.protocol.members.probes import INDIRECT_PROBES, PROBE_INTERVAL_S

LEAF_RECONNECT_S = 3.0  # time that a leaf has to reconnect before it is suspected


class LateRefutations:
    """Requests and supplies missed refutations, and gives leaves time to reconnect.

    Does not modify the member table.
    """

    def __init__(self, members: MemberTable, rng: random.Random) -> None:
        self.has_nat_members = False  # whether some members are known to be behind NAT
        self._members = members
        self._rng = rng
        self._reconnecting_leaves: dict[bytes, tuple[float, str]] = {}  # leaf -> (when to suspect it, the reason)

    def on_leaf_lost(self, peer: bytes, now: float, why: str) -> None:
        self._reconnecting_leaves[peer] = now + LEAF_RECONNECT_S, why

    def on_heard(self, peer: bytes) -> None:
        self._reconnecting_leaves.pop(peer, None)

    def take_overdue_leaves(self, now: float) -> list[tuple[Member, str]]:
        """Remove and return (member, reason) for each unsuspected leaf that did not reconnect in time."""
        overdue = [peer for peer, (due_at, _) in self._reconnecting_leaves.items() if now >= due_at]
        lost = [(self._members.get(peer), self._reconnecting_leaves.pop(peer)[1]) for peer in overdue]
        return [(member, reason) for member, reason in lost if member is not None and member.state == State.ALIVE]

    def request_refutations(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Send our longest-standing suspicions to a few connected peers, which may have received a refutation."""
        if not self._may_miss_refutations():
            return []
        members = self._members
        old_suspects = (member for member in members.suspects.values() if now - member.since >= PROBE_INTERVAL_S / 2)
        suspects = tuple(member.update() for member in islice(old_suspects, UPDATES_MAX))
        if not suspects:
            return []
        candidates = [peer for peer in linked if peer in members and members[peer].is_alive]
        candidates = [peer for peer in candidates if members[peer].status.links > LINKS_FEW] or candidates
        return [
            Send(peer, News(suspects)) for peer in self._rng.sample(candidates, min(INDIRECT_PROBES, len(candidates)))
        ]

    def send_missed_refutations(self, peer: bytes, updates: Sequence[Update]) -> list[Effect]:
        """Tell `peer` of the refutations that it has missed."""
        if not self._may_miss_refutations():
            return []
        suspicions = ((self._members.get(u.key), u) for u in updates if u.state in (State.SUSPECT, State.DEAD))
        refutations = tuple(
            member.update() for member, update in suspicions if member and member.incarnation > update.incarnation
        )
        return [Send(peer, News(refutations[:UPDATES_MAX]))] if refutations else []

    def _may_miss_refutations(self) -> bool:
        return self.has_nat_members or self._members.alive_count > UPDATES_MAX
