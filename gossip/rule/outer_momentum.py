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

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.rule.layout import Blocks, Floats

# The share of an exchange's update that the anchor follows. The rest counts as movement, and is repeated: that offsets
# the drift of non-IID members. With a smaller share, IID members overshoot each other.
FOLLOWED = np.float32(0.7)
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
            values: float32[n, BLOCK], finite.
            momentum: mu, from 0 to below 1.
        """
        if not self._levels.size:
            self._levels = np.zeros((self._scales.size, BLOCK), np.int16)
        is_known, before = self._scales[blocks, None] > 0, self._anchors(blocks)
        self._set_anchors(blocks, values)
        return (self._anchors(blocks) - before) * (is_known * np.float32(momentum))

    def on_update(self, blocks: Blocks, update: Floats) -> None:
        """An exchange has added update, float32[n, BLOCK], to these blocks, int32[n]."""
        if (is_known := self._scales[blocks] > 0).any():
            known = blocks[is_known]
            self._set_anchors(known, self._anchors(known) + FOLLOWED * update[is_known])

    def forget(self, blocks: Blocks | slice = slice(None)) -> None:
        """Drop the anchors of blocks that were replaced, or averaged without momentum."""
        self._scales[blocks] = 0.0

    def _anchors(self, blocks: Blocks) -> Floats:
        return self._levels[blocks] * self._scales[blocks, None]

    def _set_anchors(self, blocks: Blocks, values: Floats) -> None:
        self._scales[blocks] = np.abs(values).max(1) / np.float32(LEVEL_MAX) + np.float32(1e-30)
        self._levels[blocks] = np.rint(values / self._scales[blocks, None])
