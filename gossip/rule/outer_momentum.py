"""Outer momentum without rounds: after a block was averaged, it moves on in the direction that it has been taking.

Members' own steps drive them apart, and the part of a movement that they have in common does not. So where they are far
apart, the rule shortens their steps, and this gives the common part back. Each block has an anchor, which follows it
through its exchanges. When one has added d:

    v = beta (x - anchor);    anchor += v;    x += mu (v - beta d / 2)

The two d of a pair cancel. So with beta = 1 its mean makes a step of Nesterov's momentum, as with the outer optimizers
of DiLoCo (Douillard et al. 2023, arXiv 2311.08105) and NoLoCo (Kolehmainen et al. 2025, arXiv 2506.10911). With any
beta a lasting movement grows by 1 / (1 - mu), however often and with whom the block is averaged.

Anchors are never sent, so they differ between members. The term in d and a beta below 1 keep these differences from
growing with each exchange: without both, swarms diverge at mu = 0.6.
"""

from __future__ import annotations

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.rule.layout import Blocks, Floats

FOLLOWED = np.float32(0.6)  # beta; lower keeps members closer, but the momentum takes more exchanges to build up
LEVEL_MAX = np.iinfo(np.int16).max


class OuterMomentum:
    """The anchors of one member's blocks. They take two bytes for each value, once they are used."""

    def __init__(self, blocks: int) -> None:
        self._levels = np.zeros((0, BLOCK), np.int16)
        self._scales = np.zeros(blocks, np.float32)  # 0 where a block has no anchor

    def step(self, blocks: Blocks, values: Floats, update: Floats, momentum: float) -> Floats:
        """Move the anchors of blocks that were just averaged, and return what to add to them, float32[n, BLOCK].

        That is 0 for a block without an anchor. It is computed from the rounded anchors, so their errors do not add up.

        Args:
            blocks: int32[n].
            values: float32[n, BLOCK], finite, after the exchange.
            update: float32[n, BLOCK], what the exchange has added.
            momentum: mu, from 0 to below 1.
        """
        if not self._levels.size:
            self._levels = np.zeros((self._scales.size, BLOCK), np.int16)
        is_known, before = self._scales[blocks, None] > 0, self._anchors(blocks)
        after = np.where(is_known, before + FOLLOWED * (values - before), values)
        self._scales[blocks] = np.abs(after).max(1) / np.float32(LEVEL_MAX) + np.float32(1e-30)
        self._levels[blocks] = np.rint(after / self._scales[blocks, None])
        return (self._anchors(blocks) - before - FOLLOWED / 2 * update) * (is_known * np.float32(momentum))

    def forget(self, blocks: Blocks | slice = slice(None)) -> None:
        """Drop the anchors of blocks that were replaced, or averaged without momentum."""
        self._scales[blocks] = 0.0

    def _anchors(self, blocks: Blocks) -> Floats:
        return self._levels[blocks] * self._scales[blocks, None]
