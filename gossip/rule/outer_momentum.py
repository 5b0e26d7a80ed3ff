"""Outer momentum without synchronous rounds: each block takes a momentum step just before it is averaged.

The members' local steps have a common component, which is useful, and individual components, which drive the models
apart. If members average rarely, the update rule lowers their learning rate. Outer momentum, with
coefficient mu, then amplifies the common component again. Each block x has an *anchor*, its value at its last exchange:

    before an exchange, on both sides    v = x - anchor;    anchor = x;    x += mu v
    after the exchange has added d to x  anchor += (1 - r) d

r is the fraction of d that counts towards the next v. The two partners add opposite updates d, which cancel in their
mean if both use the same r. So the mean of all members' models takes a Nesterov momentum step, as with the optimizers
of DiLoCo (Douillard et al. 2023, arXiv 2311.08105) and NoLoCo (Kolehmainen et al. 2025, arXiv 2506.10911).

Each v includes the previous momentum step. So if training keeps moving a block in one direction, the movement is
amplified by 1 + mu + mu^2 + ... = 1 / (1 - mu). This factor does not depend on how often the block is averaged, or with
which peers.

A block that has moved further than its own norm takes no momentum step. Training does not do that, but a loop that
reinitialises a layer does. Repeating such a movement would subtract the old weights again, and so negate the layer.

Anchors are never sent. The partners' momentum steps are still averaged, because they are added to x before the
exchange.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.kernels import anchors
from gossip.kernels.blocks import BLOCK
from gossip.rule.layout import Blocks, Floats

# The largest value of r in the formulas above. The fraction r of an exchange's update d enters the next momentum step,
# which therefore moves the block further in the direction of d. This counteracts the steady drift between the models of
# members with non-IID data. With a larger r, the models of members with IID data would move past each other.
REPEATED_SHARE = 0.3
LEVEL_MAX = np.iinfo(np.int16).max  # the largest quantised value of an anchor


class OuterMomentum:
    """Stores the anchors of one member's blocks as int16. The memory is allocated at the first momentum step."""

    def __init__(self, blocks: int) -> None:
        # A block's anchor is its quantised values (`_levels`) times its scale.
        self._levels = np.zeros((0, BLOCK), np.int16)
        self._scales = np.zeros(blocks, np.float32)  # 0 if a block has no anchor

    def step(self, blocks: Blocks, values: Floats, momentum: float) -> Floats:
        """Move the anchors of blocks that are about to be averaged, and return their outer step, float32[n, BLOCK].

        The step is 0 for a block that has no anchor, or was replaced. It uses the rounded anchors, so rounding errors
        do not accumulate.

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

    def release(self) -> None:
        """Drop all anchors, and free their memory."""
        if self._levels.size:
            self.forget()
            self._levels = np.zeros((0, BLOCK), np.int16)
