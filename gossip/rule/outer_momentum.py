"""Outer momentum without rounds: just before a block is averaged, it moves on in the direction that it has been taking.

Members' own steps drive them apart, and the part of a movement that they have in common does not. So where they mix
rarely or are far apart, the rule shortens their steps, and this gives the common part back. Each block has an anchor:

    before an exchange, on both sides    v = x - anchor;    anchor = x;    x += mu v
    when it has added d to x             anchor += 0.7 d

The two d of a pair cancel. So the members' mean makes a step of Nesterov's momentum, as with the outer optimizers of
DiLoCo (Douillard et al. 2023, arXiv 2311.08105) and NoLoCo (Kolehmainen et al. 2025, arXiv 2506.10911). A lasting
movement grows by 1 / (1 - mu), however often and with whom the block is averaged.

Anchors are never sent. The exchange averages both sides' v all the same, because it comes after the step.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.kernels import anchors
from gossip.kernels.blocks import BLOCK
from gossip.rule.layout import Blocks, Floats

# The share of an exchange's update that the anchor follows. The rest counts as movement, and is repeated: that offsets
# the drift of non-IID members. With a smaller share, IID members overshoot each other.
ANCHOR_UPDATE_SHARE = np.float32(0.7)
LEVEL_MAX = np.iinfo(np.int16).max


class OuterMomentum:
    """The anchors of one member's blocks. They take two bytes for each value, once they are used."""

    def __init__(self, blocks: int) -> None:
        self._levels = np.zeros((0, BLOCK), np.int16)
        self._scales = np.zeros(blocks, np.float32)  # 0 where a block has no anchor

    def step(self, blocks: Blocks, values: Floats, momentum: float) -> Floats:
        """Move the anchors of blocks that are about to be averaged, and return what to add to these, float32[n, BLOCK].

        That is 0 for a block without an anchor. It is computed from the rounded anchors, so their errors do not add up.

        Args:
            blocks: int32[n].
            values: float32[n, BLOCK]. A block that is not finite loses its anchor.
            momentum: mu, from 0 to below 1.
        """
        if not self._levels.size:
            self._levels = np.zeros((self._scales.size, BLOCK), np.int16)
        change = np.empty_like(values)
        anchors.step(self._levels, self._scales, LEVEL_MAX, blocks, values, float(momentum), change)
        return change

    def on_update(self, blocks: Blocks, levels: NDArray[Any], level_scales: Floats) -> None:
        """An exchange has added levels[n, BLOCK] times by, float32[n], to these blocks, int32[n]."""
        if self._levels.size:
            anchors.add(self._levels, self._scales, LEVEL_MAX, blocks, levels, ANCHOR_UPDATE_SHARE * level_scales)

    def forget(self, blocks: Blocks | slice = slice(None)) -> None:
        """Drop the anchors of blocks that were replaced, or averaged without momentum."""
        self._scales[blocks] = 0.0
