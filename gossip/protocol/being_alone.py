"""Keeps a member that is left alone from overwriting the common model with one of its own data.

With non-IID data a few hundred steps without exchanges make a model forget the others' classes. So a member with its
own data trains only in company. It notices a crash seconds late, and then takes back the steps that it has made since
its last exchanges. A node with a non-IID shard completes its experiment, and takes them back if it is still alone then.
With IID data, and in a user's own loop, which owns its model, all steps stay.
"""

from __future__ import annotations

import math

from gossip.protocol.ending.stopping import has_ended
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import Phase
from gossip.protocol.members.membership import Membership
from gossip.protocol.settings import NodeSettings

ALONE_S = 600.0  # that a member waits for another one to come back
ENDED_WITHIN_S = 60.0  # a member that ended its run longer before our last exchange has not ended everybody's
CUT_OFF_S = 1.0  # a member that leaves after so long without an exchange may have been alone without knowing it


class BeingAlone:
    """Whether this member has to wait for others, and for how long it has."""

    def __init__(self, settings: NodeSettings, membership: Membership) -> None:
        self._membership = membership
        self._members = membership.members
        self._has_own_data = settings.holds_out_own
        self._owns_model = not settings.has_own_optimizer
        self._is_non_iid = False
        # Does our model hold what others have taught it? A node with a shard may have been started to train by itself,
        # so only exchanges count for it.
        has_past = bool(settings.seeds) or (settings.resumed is not None and settings.resumed.steps > 0)
        self._is_common = self._has_own_data and has_past
        self.averaged_at = -math.inf  # the last exchange that changed our model
        self._since: float | None = None  # when the last other member left or died

    @property
    def guards_model(self) -> bool:
        """Is there a common model that our own steps would spoil?"""
        return self._is_common and self._owns_model and (self._has_own_data or self._is_non_iid)

    @property
    def must_wait(self) -> bool:
        return self._has_own_data and self._is_alone

    @property
    def _is_alone(self) -> bool:
        """Is nobody there to train with? A member that is paused will train as soon as it hears of us."""
        if not self.guards_model:
            return self._has_own_data and not self._membership.heard
        if self._membership.cut_off_from:
            return True
        return not any(member.status.phase in (Phase.TRAINING, Phase.PAUSED) for member in self._members.alive())

    @property
    def have_others_ended(self) -> bool:
        """Have those that we could train with ended the run? Then it is over, whatever our own clock says."""
        ended = (member for key in self._members.enders if has_ended(member := self._members[key]))
        return any(member.heard_at > self.averaged_at - ENDED_WITHIN_S for member in ended) and self._is_alone

    def on_steps(self, done: ev.StepsDone) -> None:
        if not self._is_alone:  # without exchanges the trainer cannot tell
            self._is_non_iid = done.is_non_iid

    def on_averaged(self, now: float) -> None:
        """An exchange has changed our model."""
        self._is_common, self.averaged_at = True, now

    def on_stall(self, seconds: float) -> None:
        """This process stood still for so long: nobody could come back meanwhile."""
        if self._since is not None:
            self._since += seconds

    def on_tick(self, now: float, has_trained: bool) -> list[ev.Effect]:
        """Says once that this member waits."""
        if self._membership.heard or not self.must_wait:
            self._since = None
        elif self._since is None:
            self._since = now
            return [ev.Emit("alone", {"has_trained": has_trained or self.guards_model})]
        return []

    def has_waited_enough(self, now: float) -> bool:
        return self._since is not None and now > self._since + ALONE_S

    def keep_common_model(self) -> list[ev.Effect]:
        """Takes back our steps since the last exchanges. Training must have stopped."""
        return [ev.RevertToCommon()] if self.guards_model else []

    def on_leaving(self, now: float) -> list[ev.Effect]:
        """This member leaves while it trains: what it saves is the common model."""
        return self.keep_common_model() if now > self.averaged_at + CUT_OFF_S else []
