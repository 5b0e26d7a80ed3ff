"""Keeps a member with non-IID data from drifting away between two exchanges.

Such a member's own steps keep leading away from the others' in the same direction, and exchanges pull it back. So a
little of each update is added to all later steps, until there is nothing left to pull back. These are the control
variates of SCAFFOLD (Karimireddy et al. 2020, arXiv:1910.06378), learnt from exchanges, so they cost no bytes. Two
partners get opposite updates, so all members' corrections add up to about zero.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import DriftConfig
from gossip.mixing.update import Update, Vector


class DriftCorrection:
    """What is added to each step of one member. Takes as much memory as the model."""

    def __init__(self, n_blocks: int, steps: int, config: DriftConfig, statistics: Sequence[slice] = ()) -> None:
        """steps: that the member has made. statistics: parts of the model that are measured, and not learnt."""
        self._config = config
        self._per_step = np.zeros((n_blocks, BLOCK), np.float32)
        self._began_at = self._steps = steps
        self._given: dict[int, tuple[int, int]] = {}  # by a piece's start: steps at its last turn, and steps advanced
        self._mixed_at = np.full(n_blocks, steps, np.int64)
        self._periods = np.zeros(n_blocks, np.float32)  # steps between a block's exchanges: the longest recent one
        self._statistics = statistics

    def add(self, update: Update, failed: NDArray[np.bool_]) -> None:
        """Learn from an update. failed: bool[its blocks], true where nothing was mixed."""
        config, blocks = self._config, update.blocks[~failed]
        since = self._steps - self._mixed_at[blocks]
        self._periods[blocks] = np.maximum(config.period_decay * self._periods[blocks], since)
        self._mixed_at[blocks] = self._steps
        gains = config.share_max / np.maximum(self._periods[blocks], config.share_max / config.gain)
        added = update.levels[~failed] * (gains * update.by[~failed]).astype(np.float32)[:, None]
        self._per_step[blocks] = np.float32(config.kept_per_exchange) * self._per_step[blocks] + added
        for part in self._statistics:
            self._per_step.reshape(-1)[part] = 0.0

    def add_to(self, change: Vector, piece: slice, steps: int, in_advance: bool = True) -> Vector:
        """Add the correction that is due to `change`, float32: a piece of the model, or what that is about to get.

        That is what its steps so far still lack and, with `in_advance`, as much again for the next ones. Returns the
        advance, as long as the piece: peers must not see it. steps: all that the member has made.
        """
        before, advanced = self._given.get(piece.start, (self._began_at, 0))
        decay = self._config.kept_per_step
        kept = decay ** (steps - before)
        advance = min(steps - before, self._config.advance_steps_max) if in_advance else 0
        self._given[piece.start], self._steps = (steps, advance), steps
        per_step = self._per_step.reshape(-1)[piece]
        times = (1 - kept) / (1 - decay)  # the sum of a geometric series
        change += np.float32(times - advanced + kept * advance) * per_step
        per_step *= np.float32(kept)
        return np.float32(advance) * per_step
