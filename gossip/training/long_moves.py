"""How long a peer's move may be where a node has no samples to try it on (trust.py).

Any honest peer makes a long move now and then. One that has a habit of them would outweigh all others, so its moves are
cut short. It is never ignored, and it still follows our offers in full: an honest one comes near again.

Two kinds of honest peers are far away for long, and are spared. A member on a slow line moves us seldom, so that it
weighs little anyway. After a split of the network many are far at once, so a peer must stand out from two thirds.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from statistics import median_low

# Lengths are multiples of the usual one.
LONGEST = 3.0  # of honest moves, few outside the first steps are 1.5 times as long
SHORTEST = 0.5  # what is left to a peer with the habit
# Up to the first number a peer may make the longest moves, from the second one on only the shortest. The honest member
# that stands out most has about 1, and above 1.4 in 1 % of its moves, also with classes of its own or ten times the
# speed. One with random weights has 1.45, one that pulls as far as it can 2.6.
HABIT = 1.35, 1.75
COUNTED = 0.5, 4.0  # moves count as at least and at most so long: a single one neither makes a habit nor hides it
PRESUMED = 3  # moves of the usual length that are added to those of each peer
SELDOM = 0.5  # of the median peer's blocks; who moves fewer has that much less of a habit
REMEMBERED, COMPARED_EVERY = 256, 16  # moves of all peers


class LongMoves:
    """The last moves of one node's peers."""

    def __init__(self) -> None:
        self._recent: deque[tuple[bytes, float, int]] = deque(maxlen=REMEMBERED)  # peer, log of the length, blocks
        self._moves = 0
        self._habits: dict[bytes, float] = {}

    def share_of(self, peer: bytes, length: float, blocks: int) -> float:
        """Counts a move of this length, above 0, in so many blocks. Returns how much of it may stay, at most 1."""
        self._recent.append((peer, math.log(min(max(length, COUNTED[0]), COUNTED[1])), blocks))
        self._moves += 1
        if self._moves % COMPARED_EVERY == 0:
            self._habits = self._compared()
        excess = (self._habits.get(peer, 1.0) - HABIT[0]) / (HABIT[1] - HABIT[0])
        allowed = LONGEST * math.pow(SHORTEST / LONGEST, min(max(excess, 0.0), 1.0))
        return min(1.0, allowed / length)

    def _compared(self) -> dict[bytes, float]:
        """The geometric mean of each peer's lengths, over that which two thirds of the peers stay within."""
        logs, moved = defaultdict[bytes, list[float]](list), Counter[bytes]()
        for peer, log, blocks in self._recent:
            logs[peer].append(log)
            moved[peer] += blocks
        few = SELDOM * median_low(moved.values())
        means = {
            peer: math.exp(sum(its) / (len(its) + PRESUMED)) * min(1.0, moved[peer] / few) for peer, its in logs.items()
        }
        most = max(1.0, sorted(means.values())[(2 * len(means) - 1) // 3])
        return {peer: mean / most for peer, mean in means.items()}
