"""Statistics of a node's exchanges: the outcome of one exchange, and running totals.

A block that was averaged successfully is called *mixed*.
"""

from dataclasses import dataclass
from typing import Self

from gossip.codec.interface import Applied
from gossip.kernels.blocks import BLOCK

MOVING_AVERAGE_WEIGHT = 0.05  # weight of the newest exchange in a moving average, which thus spans about 20 exchanges


@dataclass(frozen=True, slots=True)
class MixStatistics:
    """How one exchange changed our model."""

    blocks: int  # number of blocks in the offer
    failed: int  # blocks that were not mixed, for any reason
    refused: int  # failed blocks in which the codec found the peer's values too far from ours
    displacement_rms: float  # root mean square of the update, over the mixed blocks
    relative_distance: float  # |peer - own| / |own| on mixed blocks; the offerer estimates it from the answer
    momentum_mixed: int = 0  # blocks whose momentum or second moments were averaged too
    # Indices of local blocks that were overwritten with the exchange partner's values. This happens if a block is so
    # far from the peers' values that they cannot decode it (codec/unreadable_blocks.py).
    replaced_blocks: tuple[int, ...] = ()
    is_fully_accepted: bool = True  # false if some or all of the update was rejected as harmful

    @classmethod
    def of(
        cls, applied: Applied, momentum_mixed: int, is_fully_accepted: bool, replaced_blocks: tuple[int, ...] = ()
    ) -> Self:
        """Compute the statistics from the update that the coder has applied."""
        blocks = applied.failed.size
        failed = applied.failures - len(replaced_blocks)
        displacement_rms = (applied.moved_squares / (max(1, blocks - failed) * BLOCK)) ** 0.5
        distance = (applied.gap_squares / applied.squares) ** 0.5 if applied.squares > 0.0 else 0.0
        return cls(
            blocks,
            failed,
            applied.refusals,
            displacement_rms,
            distance,
            momentum_mixed,
            replaced_blocks,
            is_fully_accepted,
        )


@dataclass(slots=True)
class ExchangeCounts:
    """Totals since the start, and averages of about the last 20 exchanges. Checkpoints store the fields by name."""

    offers: int = 0
    answers: int = 0  # answers that we gave to peers' offers
    applied: int = 0  # peers' answers to our offers that we have applied
    blocks_mixed: int = 0
    blocks_failed: int = 0
    blocks_refused: int = 0
    momentum_mixed: int = 0  # blocks whose moments were averaged
    draws: int = 0  # how often momentum was quantised; each quantisation derives its random seed from this count
    failed_share: float = 0.0  # recent share of failed blocks

    @property
    def exchanges(self) -> int:
        return self.answers + self.applied

    def on_answered(self, stats: MixStatistics) -> None:
        """Count an exchange in which we answered a peer's offer."""
        self.answers += 1
        self._add(stats)

    def on_applied(self, stats: MixStatistics) -> None:
        """Count an exchange in which we applied the answer to our offer."""
        self.applied += 1
        self._add(stats)

    def _add(self, stats: MixStatistics) -> None:
        self.blocks_mixed += stats.blocks - stats.failed
        self.blocks_failed += stats.failed
        self.blocks_refused += stats.refused
        self.momentum_mixed += stats.momentum_mixed
        self.failed_share += _average_weight(self.exchanges) * (stats.failed / stats.blocks - self.failed_share)


def _average_weight(count: int) -> float:
    """Return the weight of the count-th value in a moving average: 1 / count at first, later MOVING_AVERAGE_WEIGHT."""
    return max(MOVING_AVERAGE_WEIGHT, 1.0 / count)
