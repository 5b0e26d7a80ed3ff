"""Chooses a node's batch size so that all nodes do about the same number of steps per second.

A node that processes samples ten times as fast as its peers uses larger batches instead of taking more steps. Its model
then drifts less before it is next averaged with a peer's model. Each of its samples still has the same weight as a
sample on any other node, because the trainer scales the learning rate with the batch size.
"""

import math
import statistics

from gossip.swarm.protocol.exchanging.config import DEFAULTS, BatchConfig
from gossip.swarm.protocol.interface.events import Effect, Emit, SetBatch
from gossip.swarm.protocol.interface.messages import Phase
from gossip.swarm.protocol.members.membership import Membership

BATCH_MIN, BATCH_MAX = 8, 256
# The compute kernels process samples in groups of this size, so a batch costs as much as the next multiple of this
# size.
BATCH_MULTIPLE = 16


class BatchSize:
    """Chooses one node's batch size by comparing its throughput with the throughputs that other members report."""

    def __init__(self, membership: Membership, batch: int, config: BatchConfig = DEFAULTS.batch) -> None:
        """Start with `batch`, the batch size for a node of median speed."""
        self.batch = batch
        self._base_batch = batch
        self._config = config
        self._membership = membership
        self._reassess_at = math.inf

    def on_steps(self, now: float) -> list[Effect]:
        """Recompute the batch size if `reassess_s` has passed since the last decision."""
        if self._reassess_at == math.inf:
            self._reassess_at = now + self._config.reassess_s
        if now < self._reassess_at:
            return []
        self._reassess_at = now + self._config.reassess_s
        local_rate = self._membership.status.samples_per_s
        training_members = [member for member in self._membership.alive() if member.status.phase == Phase.TRAINING]
        peer_rates = [member.status.samples_per_s for member in training_members if member.status.samples_per_s > 0]
        if local_rate <= 0 or 2 * len(peer_rates) <= len(training_members):
            return []  # wait until more than half of the members have reported a rate
        median = statistics.median([local_rate, *peer_rates])
        ideal_batch = self._base_batch * local_rate / median
        batch = _round_batch(ideal_batch)
        smaller, larger = sorted((ideal_batch, self.batch))
        if batch == self.batch or larger <= self._config.change_min * smaller:
            return []
        old_batch = self.batch
        self.batch = batch
        reason = (
            f"{local_rate:,.0f} samples a second here, swarm median {median:,.0f}: this batch size evens out the "
            "members' step rates"
        )
        return [SetBatch(batch), Emit("batch", {"batch": batch, "before": old_batch, "why": reason})]


def _round_batch(batch: float) -> int:
    """Returns the nearest multiple of BATCH_MULTIPLE, or BATCH_MIN if that is nearer, capped at BATCH_MAX."""
    if batch < 0.75 * BATCH_MULTIPLE:
        return BATCH_MIN
    return min(BATCH_MAX, max(BATCH_MULTIPLE, BATCH_MULTIPLE * round(batch / BATCH_MULTIPLE)))
