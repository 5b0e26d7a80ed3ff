"""Turns the peak learning rate that the owner has set into a factor on a program's own rates.

The program's schedule and parameter groups stay as they are: all of its rates are multiplied by the owner's peak over
the recipe's. The recipe's peak is the highest rate that the optimizer has stated or had in the run, so that a schedule
which is set by hand never exceeds the owner's peak for long. A latecomer has not seen that, and asks its peers.
"""

from statistics import median_low

from gossip.swarm.protocol.members.membership import Membership


class OwnerRate:
    """Keeps `Status.peak_rate` current. `stated_peak` is the optimizer's at the start; 0 if it is unknown."""

    def __init__(self, stated_peak: float) -> None:
        self._highest = stated_peak
        self._has_begun = False

    def on_rate(self, rate: float) -> None:
        """Record the program's current rate. Any one thread may call this."""
        if self._highest < rate < float("inf"):
            self._highest = rate

    def factor(self, membership: Membership, owners_peak: float | None) -> float:
        """Return the factor, which is 1 while either peak is unknown. Call it once the member has a model."""
        peak = membership.status.peak_rate  # at first, that of a checkpoint
        if not self._has_begun:
            self._has_begun = True
            peers = [peer.status.peak_rate for peer in membership.alive() if peer.status.peak_rate]
            peak = max(peak, median_low(peers or [0.0]))
        if (peak := float(f"{max(peak, self._highest):.6g}")) != membership.status.peak_rate:
            membership.set_status(peak_rate=peak)
        return owners_peak / peak if owners_peak and peak else 1.0
