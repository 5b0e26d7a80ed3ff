"""Estimates the speed of a slow link by sending a node's first offers back to back, as a packet train.

The initial congestion window suits 1 mbit/s. It would fill a much slower link for many seconds, just when models change
most, and that queue would be mistaken for each peer's base delay. So the first offers are small, and all go to the same
peer. The gap between their arrivals is then the time that the link takes to send one offer.
"""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple

from gossip.protocol.exchanging.queueing_delay import signed_s

TRAIN_LENGTH = 3  # offers: jitter or a busy process often widens one gap between them, and seldom both
QUEUED_SHARE_MIN = 0.25  # a gap counts only if at least this fraction of it is due to queueing, not to sending later


class Arrival(NamedTuple):
    """An offer that was answered."""

    peer: bytes
    sent_at: float
    lag: int  # its raw one-way delay, in ticks of queueing_delay.py


class PacketTrain:
    """Collects the arrival times of a node's first TRAIN_LENGTH offers."""

    def __init__(self) -> None:
        self._arrivals: list[Arrival] = []

    @property
    def is_complete(self) -> bool:
        return len(self._arrivals) == TRAIN_LENGTH

    def add(self, arrival: Arrival) -> float:
        """Records an arrival. Returns the transmission time per offer if this completes a train that queued, else 0."""
        if self.is_complete:
            return 0.0
        self._arrivals.append(arrival)
        return min(_gap_s(*pair) for pair in pairwise(self._arrivals)) if self.is_complete else 0.0


def _gap_s(earlier: Arrival, later: Arrival) -> float:
    """Returns the time between two arrivals; 0 unless the later offer has waited behind the earlier one."""
    queued_s = signed_s(later.lag - earlier.lag)
    gap_s = queued_s + later.sent_at - earlier.sent_at
    return gap_s if earlier.peer == later.peer and queued_s >= QUEUED_SHARE_MIN * gap_s > 0 else 0.0
