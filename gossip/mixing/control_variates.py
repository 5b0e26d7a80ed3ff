"""Cancels the steady part of the drift of a member with non-IID data.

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
from gossip.mixing.config import ControlVariatesConfig
from gossip.mixing.update import Update, Vector


class ControlVariates:
    """What is added to each step of one member. Takes as much memory as the model."""

    def __init__(
        self, n_blocks: int, steps: int, config: ControlVariatesConfig, statistics: Sequence[slice] = ()
    ) -> None:
        """steps: that the member has made. statistics: parts of the model that are measured, and not learnt."""
        self._config = config
        self._per_step = np.zeros((n_blocks, BLOCK), np.float32)
        self._began_at = self._steps = steps
        self._given: dict[int, int] = {}  # by a piece's start: steps at its last turn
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

    def due(self, piece: slice, steps: int) -> Vector:
        """What a piece of the model is to get for the steps since the last call, float32. steps: all that were made."""
        decay = self._config.kept_per_step
        kept = decay ** (steps - self._given.get(piece.start, self._began_at))
        self._given[piece.start] = self._steps = steps
        per_step = self._per_step.reshape(-1)[piece]
        due = np.float32((1 - kept) / (1 - decay)) * per_step  # the sum of a geometric series
        per_step *= np.float32(kept)
        return due
