"""Detects that a node is *cut off*: it has lost its links to all other members, who have not left.

A cut-off node cannot tell whether the other members have crashed or are still training. It stops counting them as
reachable, but does not declare them dead. If it did, it would spread false reports about every member when it
reconnects after a short outage. Meanwhile the node trains alone, and its result is marked as cut off.

If the node's last peers had already ended the run, the node ends the run too, even if its own progress estimate is
below 1. That estimate lags if the node joined late, and a single node would need n times as long for the remaining
samples as a swarm of n members.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from gossip.swarm.protocol.connections.network_partition import DEATH_WINDOW_S
from gossip.swarm.protocol.ending.stopping import has_ended
from gossip.swarm.protocol.interface.events import Effect, Emit
from gossip.swarm.protocol.interface.messages import Phase, State
from gossip.swarm.protocol.members.member import PHASES_WITH_MODEL, Member
from gossip.swarm.protocol.members.membership import Membership

# Time without a link before a node counts as cut off. The delay avoids false alarms while a link is being replaced, or
# while several nodes are being stopped together.
CUT_OFF_DELAY_S = 1.0
# If our last peers have ended the run, we try for this long to reach another member before we end the run too.
END_WITH_PEERS_AFTER_S = 5.0


class Isolation:
    """Logs when this node is cut off and when it reconnects, and maintains `Membership.cut_off_from`.

    That field holds the number of members that this node has lost contact with, and is 0 unless the node is cut off.
    """

    def __init__(self, membership: Membership, state: Mapping[str, Any], is_founder: bool) -> None:
        """Restore from `state`, the checkpointed protocol state, which is empty on a first start."""
        self._membership = membership
        self._is_founder = is_founder
        self._is_linked = False
        self._end_run_at = math.inf
        self._members_before_restart = int(state.get("company", 0))  # reset to 0 once a member is linked
        self._unlinked_since = math.inf  # when the last link was lost

    def next_deadline(self) -> float:
        return math.inf if self._membership.cut_off_from else self._unlinked_since + CUT_OFF_DELAY_S

    def has_run_ended(self, now: float) -> bool:
        """Return whether our last neighbours have ended the run, and no other link has opened since."""
        return now >= self._end_run_at

    def state_dict(self) -> dict[str, Any]:
        """Return the state to checkpoint: the number of other members, under the stored key "company".

        If the node reaches none of these members after a restart, it counts as cut off.
        """
        others = _count_if_any_has_model(self._membership.alive())
        return {"company": self._membership.cut_off_from or others or self._members_before_restart}

    def check(self, linked: Iterable[bytes], is_training_or_paused: bool, now: float) -> list[Effect]:
        """Update whether this node is cut off. Call this at every tick, and when a link has ended.

        Args:
            linked: The connected peers. Only live members among them count.
            is_training_or_paused: Only such a node can become cut off. A joining node reports connection problems
                separately, and at the end of a run peers are expected to leave.
            now: The current time in seconds.
        """
        was_linked = self._is_linked
        self._is_linked = any(map(self._membership.is_alive, linked))
        if self._is_linked:
            return self._on_linked(now)
        if was_linked and self._have_neighbours_ended(now):
            self._end_run_at = now + END_WITH_PEERS_AFTER_S
        if self._end_run_at < math.inf:
            return []
        if self._membership.cut_off_from or (self._unlinked_since == math.inf and not is_training_or_paused):
            return []
        unreachable_count = self._unreachable_count(now)
        self._unlinked_since = min(self._unlinked_since, now) if unreachable_count else math.inf
        if now < self._unlinked_since + CUT_OFF_DELAY_S:
            return []
        self._membership.set_cut_off(unreachable_count)
        return [Emit("cut_off", {"members": unreachable_count})]

    def _on_linked(self, now: float) -> list[Effect]:
        since = self._unlinked_since
        self._unlinked_since = math.inf
        self._members_before_restart = 0
        self._end_run_at = math.inf
        if not self._membership.cut_off_from:
            return []
        self._membership.set_cut_off(0)
        return [Emit("reconnected", {"after_s": round(now - since, 2)})]

    def _have_neighbours_ended(self, now: float) -> bool:
        """Return whether most trained members that recently sent us a status have ended the run.

        If this node started the swarm, it adds its own vote against ending. Its progress estimate does not lag, and a
        single peer must not be able to end its run.
        """
        members = self._membership.members.values()
        # `report` is the last status that a member sent us directly.
        statuses = [m.report for m in members if m.report and m.has_trained and m.report_at > now - DEATH_WINDOW_S]
        ended_count = sum(
            status.phase == Phase.SETTLING or (status.phase == Phase.DONE and status.wants_end) for status in statuses
        )
        voters = len(statuses) + (1 if self._is_founder else 0)
        return 2 * ended_count > voters

    def _unreachable_count(self, now: float) -> int:
        """Return how many members may be training without us, or 0 if a member has recently ended the run."""
        members = self._membership.members
        window_start = min(self._unlinked_since, now) - DEATH_WINDOW_S
        if any(has_ended(members[key]) and members[key].heard_at > window_start for key in members.ending_members):
            return 0
        lost = (member for member in members.gone() if member.state == State.DEAD and member.since > window_start)
        return _count_if_any_has_model([*members.alive(), *lost]) or self._members_before_restart


def _count_if_any_has_model(members: list[Member]) -> int:
    """Return the number of `members`, or 0 if none of them has a model, since they then cannot train without us.

    If any member has a model, the members that were still joining count too: they may have downloaded it by now.
    """
    return len(members) if any(member.status.phase in PHASES_WITH_MODEL for member in members) else 0
