"""The run's elapsed time, without pauses, for time limits.

Each member measures it on its own clock, and approaches the members' median at between half and twice the normal rate.
So it never falls, and one false report does not move it. It stands still while this process is suspended or waits for
peers, and afterwards catches up only if the peers report that they kept training.
"""

import math
from collections.abc import Sequence

from gossip.swarm.protocol.interface.bookkeeping import REPORTS_FOR_MEDIAN_MIN, lower_median
from gossip.swarm.protocol.interface.messages import Phase
from gossip.swarm.protocol.members.membership import Member

DEAD_BAND_S = 0.3  # smaller differences are not corrected: a report is one update and one network delay old


class RunTime:
    """Call `begin` when the member has a model, then `advance` regularly. `peers` are live members with a model."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.queued_s = 0.0  # how long congestion may have delayed the peers' reports; widens the dead band
        self.is_paused = False
        self._resumed_at = -math.inf
        self._frozen_s = 0.0  # how long the peers may have trained while our time stood still

    def begin(self, peers: Sequence[Member], now: float) -> None:
        """Adopts the peers' run time, if that is later.

        Forwarded reports are too low. They are used only if too few are first-hand, and then by their upper quartile.
        """
        first_hand = [_seconds_now(member, now) for member in peers if member.is_first_hand]
        if len(first_hand) >= REPORTS_FOR_MEDIAN_MIN:
            self.seconds = max(self.seconds, lower_median(first_hand))
        elif reports := sorted(_seconds_now(member, now) for member in peers):
            self.seconds = max(self.seconds, reports[3 * (len(reports) - 1) // 4])

    def resume(self, now: float) -> None:
        self.is_paused = False
        self._resumed_at = now

    def on_frozen(self, seconds: float) -> None:
        """Allows a jump of `seconds`, in which the peers may have trained without us."""
        self._frozen_s += seconds

    def advance(self, peers: Sequence[Member], elapsed_s: float, now: float) -> None:
        if self.is_paused:
            return
        own = self.seconds + elapsed_s
        reports = [_seconds_now(m, now) for m in peers if m.is_first_hand and m.heard_at > self._resumed_at]
        if self._frozen_s and (behind_s := lower_median(reports) - own) > DEAD_BAND_S:
            jump_s = min(behind_s, self._frozen_s)
            own += jump_s
            self._frozen_s -= jump_s
        error_s = lower_median((own, *reports)) - own
        excess_s = max(0.0, abs(error_s) - DEAD_BAND_S - self.queued_s)
        self.seconds = own + (min(excess_s, elapsed_s) if error_s > 0 else -min(excess_s, elapsed_s / 2))


def _seconds_now(member: Member, now: float) -> float:
    """Returns the member's run time, extrapolated to `now` unless the member is paused."""
    return member.status.run_s + (0.0 if member.status.phase == Phase.PAUSED else now - member.heard_at)
