"""What a replica counts: the outcome of one exchange, and the totals of all."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from gossip.codec.interface import Applied
from gossip.kernels.blocks import BLOCK

RECENT_RATE = 0.05  # weight of the newest exchange in a recent average: about the last 20 count


@dataclass(frozen=True, slots=True)
class MixStatistics:
    """How one exchange changed our model."""

    blocks: int  # in the offer
    failed: int  # of these, blocks that were not mixed, for whatever reason
    refused: int  # of the failed, blocks in which the codec found the peer too far away
    displacement_rms: float  # over the coordinates of mixed blocks
    relative_distance: float  # |peer - own| / |own| on mixed blocks; after an offer of ours, from the answer's levels
    momentum_mixed: int = 0  # blocks whose momentum or second moments were averaged too
    taken: tuple[int, ...] = ()  # blocks that no peer could read: replaced by this peer's
    is_followed: bool = True  # false where the defence dropped some or all of the update

    @classmethod
    def of(cls, applied: Applied, momentum_mixed: int, is_followed: bool, taken: tuple[int, ...] = ()) -> Self:
        """From what the coder has applied."""
        blocks, failed = applied.failed.size, applied.failures - len(taken)
        displacement_rms = (applied.moved_squares / (max(1, blocks - failed) * BLOCK)) ** 0.5
        distance = (applied.gap_squares / applied.squares) ** 0.5 if applied.squares > 0.0 else 0.0
        return cls(blocks, failed, applied.refusals, displacement_rms, distance, momentum_mixed, taken, is_followed)


@dataclass(slots=True)
class ExchangeCounts:
    """Totals since the start, and averages of about the last 20 exchanges. Checkpoints keep them by these names."""

    offers: int = 0
    answers: int = 0  # to offers of peers
    applied: int = 0  # answers of peers to our offers
    blocks_mixed: int = 0
    blocks_failed: int = 0
    blocks_refused: int = 0
    momentum_mixed: int = 0  # blocks
    draws: int = 0  # how often momentum was quantised: each time takes a new key
    failed_share: float = 0.0  # of blocks
    relative_distance: float = 0.0  # between peers' models and ours. From their offers: an answer lacks their values

    @property
    def exchanges(self) -> int:
        return self.answers + self.applied

    def on_answered(self, stats: MixStatistics) -> None:
        """We have answered a peer's offer."""
        self.answers += 1
        self._add(stats)
        if stats.failed < stats.blocks and stats.is_followed:
            self.relative_distance += _average_weight(self.answers) * (stats.relative_distance - self.relative_distance)

    def on_applied(self, stats: MixStatistics) -> None:
        """We have applied the answer to an offer of ours."""
        self.applied += 1
        self._add(stats)

    def _add(self, stats: MixStatistics) -> None:
        self.blocks_mixed += stats.blocks - stats.failed
        self.blocks_failed += stats.failed
        self.blocks_refused += stats.refused
        self.momentum_mixed += stats.momentum_mixed
        self.failed_share += _average_weight(self.exchanges) * (stats.failed / stats.blocks - self.failed_share)


def _average_weight(count: int) -> float:
    """Weight of the count-th value in a recent average: that of a plain mean at first, later RECENT_RATE."""
    return max(RECENT_RATE, 1.0 / count)
