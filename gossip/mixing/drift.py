"""Keeps a member with unlike data from drifting away between two exchanges.

Such a member's own steps lead away from the others' in the same direction time and again, and exchanges pull it back.
So a little of each displacement is added to all later steps, until there is nothing left to pull back. These are the
control variates of SCAFFOLD (Karimireddy et al. 2020, arXiv:1910.06378), learnt from exchanges: they cost no bytes. Two
partners move by opposite displacements, so that all members' corrections add up to about zero.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.kernels.blocks import BLOCK

# Share of a displacement that is added to each later step. Copies of a user's model are some steps old, so that more
# overshoots: with .03 three members with other digits each ended lower than with none (analysis/bench/torch_unlike.py).
GAIN = 0.015
# Until a block's next exchange at most this share of its displacement is added. From 2 on, members would swing ever
# further past each other where exchanges are rare.
AHEAD_MAX = 0.25
# What is left of a correction after a step, and after an exchange. What a lost answer has left behind fades, and a
# member that only answers for a while does not pile up all the way that the others go meanwhile.
KEPT_PER_STEP, KEPT_PER_EXCHANGE = 0.997, 0.99
# Steps that are corrected before they are made: a model is changed only when it is copied. Corrected after their steps,
# members find the gradients of models that have drifted: three with other digits each end .7 point lower in lockstep,
# and about .1 live.
ADVANCE_MAX = 8


class DriftCorrection:
    """What is added to each step of one member. Takes as much memory as the model."""

    def __init__(self, n_blocks: int, steps: int, statistics: Sequence[slice] = ()) -> None:
        """steps: that the member has made. statistics: parts of the model that are measured, and not learnt."""
        self._per_step = np.zeros((n_blocks, BLOCK), np.float32)
        self._began_at = self._steps = steps
        self._given: dict[int, tuple[int, int]] = {}  # by a piece's start: steps at its last turn, and steps advanced
        self._mixed_at = np.full(n_blocks, steps, np.int64)
        self._periods = np.zeros(n_blocks, np.float32)  # steps between a block's exchanges: of late, the longer ones
        self._statistics = statistics

    def on_moved(
        self, blocks: NDArray[np.int32], by: NDArray[np.float32], levels: NDArray[np.int8], failed: NDArray[np.bool_]
    ) -> None:
        """An exchange has moved blocks[n] by by[n] times levels[n * BLOCK], where it has not failed[n]."""
        blocks, by, rows = blocks[~failed], by[~failed], levels.reshape(-1, BLOCK)[~failed]
        self._periods[blocks] = np.maximum(0.8 * self._periods[blocks], self._steps - self._mixed_at[blocks])
        self._mixed_at[blocks] = self._steps
        gains = AHEAD_MAX / np.maximum(self._periods[blocks], AHEAD_MAX / GAIN)
        moved = rows * (gains * by).astype(np.float32)[:, None]
        self._per_step[blocks] = np.float32(KEPT_PER_EXCHANGE) * self._per_step[blocks] + moved
        for part in self._statistics:
            self._per_step.reshape(-1)[part] = 0.0

    def add_to(self, change: NDArray[np.float32], piece: slice, steps: int) -> NDArray[np.float32]:
        """Add the correction that is due to `change`, float32, which a piece of the model is about to get.

        That is what its steps so far still lack, and an advance for as many as it has made since the last call. Returns
        the advance, as long as the piece: peers must not see it. steps: all that the member has made.
        """
        before, advanced = self._given.get(piece.start, (self._began_at, 0))
        kept, advance = KEPT_PER_STEP ** (steps - before), min(steps - before, ADVANCE_MAX)
        self._given[piece.start], self._steps = (steps, advance), steps
        per_step = self._per_step.reshape(-1)[piece]
        times = (1 - kept) / (1 - KEPT_PER_STEP)  # the sum of a fading series
        change += np.float32(times - advanced + kept * advance) * per_step
        per_step *= np.float32(kept)
        return np.float32(advance) * per_step
