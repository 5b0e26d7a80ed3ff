"""Pauses a user's loop while the data of other members are missing from the run.

A model that begins on one member's data learns the others' badly, even if all are pooled later and the rate is raised
(Ash & Adams 2020, arXiv 1910.08475). So the first member waits a while for a second one.

With non-IID data, a few hundred steps without a member erase what it has taught. So the others wait for its return, and
stop if it stays away. The built-in trainer has more means, in being_alone.py and run_state/absent_classes.py.
"""

import math
from collections.abc import Collection, Mapping
from typing import Any

from gossip.swarm.protocol.being_alone import WAIT_FOR_PEER_MAX_S
from gossip.swarm.protocol.ending.stopping import has_ended
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.members.member import is_alive_with_model
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.settings import NodeSettings

SECOND_MEMBER_WITHIN_S = 120.0  # of the first member's start
MISSING_SHARE = 0.25  # of the members. In a larger swarm, others probably have data like those of one that leaves.
LAST_SHARE = 0.02  # of a run, in which the rate of non-IID members is too low to erase much
DATA_STAYED_AWAY = "members with data of their own have not returned"


class MissingData:
    """Decides whether this member must wait for other members' data. Call `update` before reading the attributes.

    Attributes:
        must_wait: Whether to pause.
        has_given_up: Whether the missing members have stayed away for too long.
        departures: How often a member has gone missing while all were there.
    """

    def __init__(
        self, settings: NodeSettings, membership: Membership, linked: Collection[bytes], state: Mapping[str, Any]
    ) -> None:
        self.must_wait = self.has_given_up = False
        self.departures = 0
        self._settings = settings
        self._membership = membership
        self._linked = linked
        self._expects_second = settings.expects_other_data and not settings.seeds and settings.resumed is None
        self._first_steps = settings.resumed.steps if settings.resumed else 0
        self._expected = int(state.get("non_iid_members", 0))  # 0 unless their data are non-IID
        self._are_all_present = False
        self._began_at = self._waiting_since = math.inf

    @property
    def expects_others(self) -> bool:
        """Whether this member would wait for others that have left."""
        return self._expected > 1

    @property
    def all_heard_at(self) -> float | None:
        """Since when there has been news of every member; None unless all are there, and have non-IID data."""
        if not (self._expected and self._are_all_present):
            return None
        return min((member.heard_at for member in self._membership.alive() if member.has_trained), default=None)

    def state_dict(self) -> dict[str, Any]:
        return {"non_iid_members": self._expected} if self._expected else {}

    def update(self, report: ev.StepsDone, progress: float, now: float) -> list[ev.Effect]:
        """Return a log event if a wait begins."""
        self._began_at = min(self._began_at, now)
        has_own_data = self._settings.expects_other_data or (report.data.samples > 0 and not report.data.is_shared)
        if not (self._settings.has_own_optimizer and (has_own_data or self._expected)):
            return []
        present = self._count_present()
        if present >= self._expected:
            self._expected = present if report.is_non_iid else 0
        self.departures += self._are_all_present and present < self._expected
        self._are_all_present = present >= self._expected
        left_s = self._began_at + SECOND_MEMBER_WITHIN_S - now
        self._expects_second = self._expects_second and left_s > 0 and present == 1
        lacks_members = present <= (1 - MISSING_SHARE) * self._expected and progress < 1 - LAST_SHARE
        # It makes a first step, since the loop must get past `join` to show the ticket.
        waited = self.must_wait
        self.must_wait = (self._expects_second or lacks_members) and report.steps > self._first_steps
        self._waiting_since = min(self._waiting_since, now) if self.must_wait else math.inf
        if lacks_members and now > self._waiting_since + WAIT_FOR_PEER_MAX_S:
            self.has_given_up, self._expected = True, present  # so that a restart goes on without them
        if waited or not self.must_wait:
            return []
        if self._expects_second:
            return [ev.Emit("waiting_for_second", {"left_s": round(left_s)})]
        return [ev.Emit("waiting_for_return", {"missing": self._expected - present, "left_s": WAIT_FOR_PEER_MAX_S})]

    def _count_present(self) -> int:
        """Count the members with a model. A crash closes the last link at once, and is confirmed only seconds later."""
        members = self._membership.members.values()
        return 1 + sum(has_ended(member) or (bool(self._linked) and is_alive_with_model(member)) for member in members)
