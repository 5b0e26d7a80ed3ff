"""Outer momentum without synchronous rounds: each block takes a momentum step just before it is averaged.

Local steps drive members apart, except for the component that all have in common. So when members mix rarely or are far
apart, the rule lowers their learning rate, and outer momentum restores the common component. Each block has an anchor,
its value at its last exchange:

    before an exchange, on both sides    v = x - anchor;    anchor = x;    x += mu v
    when it has added d to x             anchor += (1 - r) d

With equal r, both partners' d cancel. So the members' mean takes a Nesterov momentum step, as with the optimizers of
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

# The largest share r of an exchange's update that counts as movement, and so is repeated by the momentum. That offsets
# the drift of non-IID members. With a larger share, IID members overshoot each other.
REPEATED_SHARE = 0.3
LEVEL_MAX = np.iinfo(np.int16).max


class OuterMomentum:
    """The anchors of one member's blocks. They take two bytes for each value, once they are used."""

    def __init__(self, blocks: int) -> None:
        self._levels = np.zeros((0, BLOCK), np.int16)
        self._scales = np.zeros(blocks, np.float32)  # 0 where a block has no anchor

    def step(self, blocks: Blocks, values: Floats, momentum: float) -> Floats:
        """Move the anchors of blocks that are about to be averaged, and return their outer step, float32[n, BLOCK].

        The step is 0 for a block without an anchor. It uses the rounded anchors, so rounding errors do not accumulate.

        Args:
            blocks: Block indices, int32[n].
            values: float32[n, BLOCK]. A block that is not finite loses its anchor.
            momentum: mu, from 0 to below 1.
        """
        if not self._levels.size:
            self._levels = np.zeros((self._scales.size, BLOCK), np.int16)
        change = np.empty_like(values)
        anchors.step(self._levels, self._scales, LEVEL_MAX, blocks, values, float(momentum), change)
        return change

    def on_update(
        self, blocks: Blocks, levels: NDArray[Any], level_scales: Floats, repeated_share: float = REPEATED_SHARE
    ) -> None:
        """Move the anchors after an exchange has added `levels`, [n, BLOCK], times `level_scales`, [n], to `blocks`."""
        if self._levels.size:
            anchors.add(
                self._levels, self._scales, LEVEL_MAX, blocks, levels, np.float32(1 - repeated_share) * level_scales
            )

    def forget(self, blocks: Blocks | slice = slice(None)) -> None:
        """Drop the anchors of blocks that were replaced, or averaged without momentum."""
        self._scales[blocks] = 0.0
