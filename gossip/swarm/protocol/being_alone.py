"""Keeps a member without peers from overfitting the common model to its own data.

The *common model* is the model that the members share through their exchanges. With non-IID data, a few hundred steps
without exchanges make a model forget the classes of the other members. There are three cases:

- A member with a private data set trains only while another member is online. It takes some seconds to notice that the
  last peer has crashed, so the member then reverts the steps that it has made since its last exchanges.
- A node with a non-IID shard of a shared data set keeps training. If it is still alone at the end of the run, it
  reverts the steps since its last exchanges.
- Nothing is reverted with IID shards, or if the user's own PyTorch loop manages the model.
"""

import math

from gossip.swarm.protocol.ending.stopping import has_ended
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Phase
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.settings import NodeSettings

WAIT_FOR_PEER_MAX_S = 600.0  # how long a member without peers waits for a peer to return
# A member that has ended its run can make us end ours (`have_others_ended`). It does not count if we last heard from it
# more than this long before our last exchange.
ENDED_MEMBER_AGE_MAX_S = 60.0
# If a member leaves and its last exchange is older than this, it reverts its latest steps, because it may have lost its
# peers without noticing.
RECENT_EXCHANGE_S = 1.0


class SoloTrainingGuard:
    """Decides whether this member must wait for peers, and tracks how long it has waited."""

    def __init__(self, settings: NodeSettings, membership: Membership) -> None:
        self._membership = membership
        self._members = membership.members
        self._has_own_data = settings.has_local_holdout  # only a member with a private data set has a local holdout
        self._can_revert_model = not settings.has_own_optimizer  # false in a user's own PyTorch loop
        self._is_non_iid = False
        # Track whether our model includes other members' training. A node with a shard may be meant to train alone, so
        # for such a node the flag is set only by its first exchange.
        has_joined_or_resumed = bool(settings.seeds) or (settings.resumed is not None and settings.resumed.steps > 0)
        self._has_common_model = self._has_own_data and has_joined_or_resumed
        self.averaged_at = -math.inf  # when an exchange last changed our model
        self._alone_since: float | None = None  # when the last other member left or died

    @property
    def guards_model(self) -> bool:
        """Whether this node holds a common model that training alone would degrade."""
        return self._has_common_model and self._can_revert_model and (self._has_own_data or self._is_non_iid)

    @property
    def must_wait(self) -> bool:
        return self._has_own_data and self._is_alone

    @property
    def _is_alone(self) -> bool:
        """Whether no peer can train with us. A paused peer counts as available, since it resumes when we appear."""
        if not self.guards_model:
            return self._has_own_data and not self._membership.reachable_count
        if self._membership.cut_off_from:  # the number of members that we lost when our last link closed
            return True
        return not any(member.status.phase in (Phase.TRAINING, Phase.PAUSED) for member in self._members.alive())

    @property
    def have_others_ended(self) -> bool:
        """Whether all possible partners have ended the run. If so, we stop too, even if our progress is below 1."""
        ended_members = filter(has_ended, (self._members[key] for key in self._members.ending_members))
        return (
            any(member.heard_at > self.averaged_at - ENDED_MEMBER_AGE_MAX_S for member in ended_members)
            and self._is_alone
        )

    def on_steps(self, report: ev.StepsDone) -> None:
        if not self._is_alone:  # the trainer needs exchanges to detect non-IID data
            self._is_non_iid = report.is_non_iid

    def on_averaged(self, now: float) -> None:
        """Records that an exchange has changed our model."""
        self._has_common_model = True
        self.averaged_at = now

    def on_stall(self, seconds: float) -> None:
        """Excludes `seconds` of process suspension from the waiting time, since no peer could connect meanwhile."""
        if self._alone_since is not None:
            self._alone_since += seconds

    def on_tick(self, now: float, has_trained: bool) -> list[ev.Effect]:
        """Emits one `alone` event when this member begins to wait."""
        if self._membership.reachable_count or not self.must_wait:
            self._alone_since = None
        elif self._alone_since is None:
            self._alone_since = now
            return [ev.Emit("alone", {"has_trained": has_trained or self.guards_model})]
        return []

    def has_wait_timed_out(self, now: float) -> bool:
        return self._alone_since is not None and now > self._alone_since + WAIT_FOR_PEER_MAX_S

    def revert_to_common_model(self) -> list[ev.Effect]:
        """Reverts our steps since the last exchanges. Training must have stopped."""
        return [ev.RevertToCommon()] if self.guards_model else []

    def on_leaving(self, now: float) -> list[ev.Effect]:
        """Reverts to the common model before this member saves and leaves, unless it has just exchanged."""
        return self.revert_to_common_model() if now > self.averaged_at + RECENT_EXCHANGE_S else []
