"""Estimates the bandwidth of a slow connection by sending a node's first offers back to back, as a packet train.

The initial congestion window suits 1 Mbit/s. On a much slower connection it would build up a queue of many seconds,
early in training when models change fastest. The delay in that queue would also be mistaken for the normal latency to
each peer.

The first offers are therefore small, and all go to the same peer. The gap between their arrivals is the time that the
connection takes to transmit one offer.
"""

from itertools import pairwise
from typing import NamedTuple

from gossip.swarm.protocol.exchanging.queueing_delay import ticks_to_signed_s

# Number of offers in the train. Three offers give two gaps, and the smaller gap is used, because jitter or a busy CPU
# seldom widens both.
TRAIN_LENGTH = 3
# A gap counts only if at least this fraction of it is queueing delay. The rest is the time between sending the offers.
QUEUED_SHARE_MIN = 0.25


class Arrival(NamedTuple):
    """An offer that was answered."""

    peer: bytes
    sent_at: float
    lag: int  # the offer's one-way delay plus the offset between the two clocks (see `queueing_delay.lag`)


class PacketTrain:
    """Collects the arrival times of a node's first TRAIN_LENGTH offers."""

    def __init__(self) -> None:
        self._arrivals: list[Arrival] = []

    @property
    def is_complete(self) -> bool:
        return len(self._arrivals) == TRAIN_LENGTH

    def add(self, arrival: Arrival) -> float:
        """Records an arrival, and returns the transmission time of one offer in seconds.

        Returns 0 unless this arrival completes the train and the offers have queued behind each other.
        """
        if self.is_complete:
            return 0.0
        self._arrivals.append(arrival)
        return min(_gap_s(*pair) for pair in pairwise(self._arrivals)) if self.is_complete else 0.0


def _gap_s(earlier: Arrival, later: Arrival) -> float:
    """Returns the time between two arrivals; 0 unless the later offer has waited behind the earlier one."""
    queued_s = ticks_to_signed_s(later.lag - earlier.lag)
    gap_s = queued_s + later.sent_at - earlier.sent_at
    return gap_s if earlier.peer == later.peer and queued_s >= QUEUED_SHARE_MIN * gap_s > 0 else 0.0
