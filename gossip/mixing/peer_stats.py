"""What peers have done to our model: each move, the sums over a peer's moves, and what is usual. See trust.py."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.kernels.blocks import BLOCK
from gossip.kernels.updates import WATCHED_EVERY, judge

RECENT = 0.03  # weight of a peer's newest move in its usual effect, once it has made 1 / RECENT of them
JUDGED_FROM = 6  # moves of a peer until its effect counts
# A peer is named for steady harm only if its model's loss seems to be higher than ours by this share. One that has just
# joined lags behind, and pulls us back a little with every move: by .1 to .2. With wrong labels it is .5 to .8.
FAR_WORSE = 0.35
WATCHED_MAX = 512  # blocks in which a peer's usual move is kept: 64 kB
WAY_RECENT, COSINE_RECENT = 0.3, 0.1  # weight of a peer's newest move in its usual one, and in its cosines
HELPS = -0.04  # cosine of its moves with the gradient, from which on a peer helps enough, however much more others do
CHECKED_FIRST = 4  # fresh gradients until these count
SAME_LOSS = 0.1  # a share of ours, by which its model's may differ. Honest members on a small table: .01 to .1
# Peers that must be known before they are compared. Among fewer, one with unlike data looks like one that does harm:
# four members with three digits each would end 2 points lower.
COMPARED = 4

Vector = NDArray[np.float32]


class Move(NamedTuple):
    """What an exchange with a peer adds to blocks, int32[n]: levels, int8[n, BLOCK], times by, float32[n]."""

    peer: bytes
    blocks: NDArray[np.int32]
    levels: NDArray[np.int8]
    by: NDArray[np.float32]
    length: float  # root mean square over the coordinates, as the peer wanted the move

    @property
    def change(self) -> NDArray[np.float32]:
        """float32[n, BLOCK]."""
        return self.levels * self.by[:, None]

    def without(self, blocks: NDArray[np.int64]) -> Move:
        """The same in all other blocks."""
        kept = ~np.isin(self.blocks, blocks)
        rest = self._replace(blocks=self.blocks[kept], levels=self.levels[kept], by=self.by[kept])
        if kept.all():
            return rest
        return rest._replace(length=float(np.sqrt(np.mean(np.square(rest.change)))) if kept.any() else 0.0)

    def add_to(self, *vectors: Vector) -> None:
        for vector in vectors:
            vector.reshape(-1, BLOCK)[self.blocks] += self.change

    def take_from(self, *vectors: Vector) -> None:
        for vector in vectors:
            vector.reshape(-1, BLOCK)[self.blocks] -= self.change


@dataclass(slots=True)
class _Cosine:
    """A recent mean of cosines."""

    doubt: int = 0  # it begins as if so many had been 0
    value: float = 0.0
    count: int = 0

    def add(self, product: float, squares: float) -> None:
        """Of two vectors: their product, and that of their squared lengths."""
        if 0.0 < squares < math.inf:
            self.count += 1
            weight = max(COSINE_RECENT, 1 / (self.count + self.doubt))
            self.value += weight * (product / math.sqrt(squares) - self.value)


@dataclass(slots=True)
class Conduct:
    """Of one peer."""

    on_trial: int = 0  # so many moves from here on
    moved_at: int = 0  # the count of all peers' moves at its last one
    length: float = 0.0  # of its last move, as it wanted to make it
    is_suspect: bool = False  # in its last move
    is_proven: bool = False  # after many moves, it was followed in full in the last one that was judged
    moves: int = 0  # that were judged
    effect: float = 0.0  # mean and variance of what its moves do to the loss, as a share of the loss
    variance: float = 0.0
    share: float = 0.0  # of the model's blocks in its moves, a mean like `effect`
    strikes: int = 0  # harmful moves, less those that turned out to be harmless
    ignored: int = 0  # so many moves from here on
    way: NDArray[np.float32] | None = None  # its usual move, in the coordinates that are watched
    insistence: _Cosine = field(default_factory=lambda: _Cosine(doubt=2))  # of its moves with `way`
    uphill: _Cosine = field(default_factory=_Cosine)  # with the gradient that we have anyway
    checked: _Cosine = field(default_factory=_Cosine)  # with fresh ones

    @property
    def helps(self) -> bool:
        """Whether fresh gradients clear it. By old ones, a fast member with a class of its own may seem to do harm."""
        return self.checked.count >= CHECKED_FIRST and self.checked.value < HELPS

    @property
    def is_far_worse(self) -> bool:
        """To first order. A move goes half of the way to its model, in some of the blocks."""
        return 2 * self.effect > FAR_WORSE * self.share

    @property
    def has_same_loss(self) -> bool:
        """Likewise, by the root mean square over its moves."""
        return 2 * math.sqrt(self.effect * self.effect + self.variance) < SAME_LOSS * self.share

    def on_move(self, move: Move, slope: NDArray[np.float32]) -> None:
        """slope: float32[all blocks, BLOCK]."""
        stride = -(-len(slope) // WATCHED_MAX)
        if self.way is None:
            self.way = np.zeros_like(slope[::stride, ::WATCHED_EVERY])
        effect, squares, again, both = judge(slope, self.way, stride, WAY_RECENT, move.blocks, move.levels, move.by)
        self.moves += 1
        weight = max(RECENT, 1 / self.moves)
        self.effect, self.variance = smoothed(self.effect, self.variance, effect, weight)
        self.share += weight * (len(move.blocks) / len(slope) - self.share)
        self.uphill.add(effect, squares)
        self.insistence.add(again, both)


@dataclass(frozen=True, slots=True)
class Usual:
    """What the peers that we have known longest do; None where too few of them are known."""

    length: float = 0.0  # the median of their last moves
    insistence: float | None = None  # of the lowest third: a node may have more bad neighbours than the swarm has
    effect: float | None = None  # the median, as are the next two
    variance: float = 0.0
    uphill: float = 0.0

    @classmethod
    def of(cls, elders: list[Conduct]) -> Usual:
        length = _median([each.length for each in elders])
        known = sorted([each.insistence.value for each in elders if each.insistence.count])
        insistence = known[len(known) // 3] if len(known) >= COMPARED else None
        uphill = _median([each.uphill.value for each in elders])
        judged = [each for each in elders if each.moves >= JUDGED_FROM]
        if len(judged) < COMPARED:
            return cls(length, insistence, uphill=uphill)
        effect, variance = _median([each.effect for each in judged]), _median([each.variance for each in judged])
        return cls(length, insistence, effect, variance, uphill)


def _median(values: list[float]) -> float:
    """The lower one, of at least one value."""
    return sorted(values)[(len(values) - 1) // 2]


def smoothed(mean: float, variance: float, value: float, weight: float) -> tuple[float, float]:
    """Both after another value of this weight."""
    off = value - mean
    return mean + weight * off, (1 - weight) * (variance + weight * off * off)
