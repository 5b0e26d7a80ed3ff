"""Estimates what the exchanges of a streamed model cost, for each share of the model that they average."""

from gossip.swarm.protocol.interface.events import StepsDone

# The estimates begin as if this share of the model had cost nothing. The first exchanges are tiny, and their overhead
# would otherwise keep the next ones small too.
FREE_SHARE = 0.5
DECAY = 0.7  # of the sums in each update. One update covers a second or more, and so many exchanges.


class PipelineCosts:
    """Keeps decaying sums of time and of averaged shares. Their ratio follows the large exchanges."""

    def __init__(self) -> None:
        self._totals: tuple[float, ...] | None = None
        self._sums = (0.0, 0.0, FREE_SHARE)

    def update(self, report: StepsDone, mixed_share: float) -> tuple[float, float]:
        """Return the time that training loses and that the node's threads work, for one side of the whole model.

        `mixed_share` is the sum of the shares in all exchanges so far. Both results are 0 until there has been one.
        """
        totals = report.lost_s, report.exchange_cpu_s, mixed_share
        if self._totals is not None and mixed_share > self._totals[2]:
            parts = zip(self._sums, totals, self._totals, strict=True)
            lost_s, background_s, share = (DECAY * old + total - before for old, total, before in parts)
            self._sums = lost_s, background_s, share
            self._totals = totals
        elif not mixed_share or self._totals is None:
            self._totals = totals
        lost_s, background_s, share = self._sums
        return lost_s / share, background_s / share
