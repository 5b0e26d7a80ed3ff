"""Tells the trainer how common each class is in a swarm whose members have their own data.

The figures follow from the held-out counts that members report anyway (scores.py).
"""

import math
from collections import Counter

from gossip.swarm.protocol.exchanging.data_weight import bounded
from gossip.swarm.protocol.interface.events import Effect, SetSwarmClasses
from gossip.swarm.protocol.run_state.scores import Scores

CHECK_EVERY_S = 1.0  # members report once a second


class SwarmClasses:
    """Sends `SetSwarmClasses` whenever the members' counts have changed."""

    def __init__(self, scores: Scores) -> None:
        self._scores = scores
        self._checked_at = -math.inf
        self._sent: SetSwarmClasses | None = None

    def on_steps(self, now: float) -> list[Effect]:
        """Return the effect if it is due. Called after each report of the trainer."""
        if now < self._checked_at + CHECK_EVERY_S:
            return []
        if not self._scores.own_counts():  # the shares would lack this member's classes
            return []
        self._checked_at = now
        members = [counts for counts in self._scores.by_member() if counts]  # this member comes first
        sizes = [sum(counts.values()) for counts in members]
        claims = bounded(sizes)
        weights = [claim / sum(claims) for claim in claims]
        samples: Counter[int] = Counter()
        shares: dict[int, float] = {}
        for counts, size, weight in zip(members, sizes, weights, strict=True):
            samples.update(counts)
            for label, count in counts.items():
                shares[label] = shares.get(label, 0.0) + weight * count / size
        effective_samples = 1 / sum(weight**2 / size for size, weight in zip(sizes, weights, strict=True))
        if (effect := SetSwarmClasses(dict(samples), shares, 1 / weights[0], effective_samples)) == self._sent:
            return []
        self._sent = effect
        return [effect]
