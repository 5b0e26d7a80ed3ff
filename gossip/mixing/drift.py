"""Keeps a member with non-IID data from drifting towards its own classes between two exchanges.

A few steps are enough for a model to favour the classes of its batches. From then on its gradients say little about
what tells these classes from the others'. So a member computes gradients at a point that lacks a share h of those of
its own steps that the others have not received yet:

    point = x - held        a step s:  x += s, held += h s          an exchange of a block:  its held is halved

x, which peers see, makes every step in full, so the mean of all models learns as fast as without this. The effect is
that of a smaller learning rate on clients and a larger one on the server (Karimireddy et al. 2020, arXiv 1910.06378,
section 3), without a server, and it costs no bytes. The rarer exchanges are, the smaller h must be: `Shares`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import DriftConfig
from gossip.mixing.update import Vector


class DriftCorrection:
    """held: float32[n_blocks * BLOCK], by which x is ahead of the point where gradients are computed."""

    def __init__(self, n_blocks: int, statistics: Sequence[slice] = ()) -> None:
        """statistics: parts of the model that are measured, and not learnt. Nothing of them is held back."""
        self.held = np.zeros(n_blocks * BLOCK, np.float32)
        self._statistics = statistics

    def hold(self, change: Vector, piece: slice) -> None:
        """This piece of x has changed by so much more than the point, float32."""
        self.held[piece] += change
        for part in self._statistics:
            self.held[part] = 0.0

    def on_mixed(self, blocks: NDArray[np.int32]) -> None:
        """A partner has taken over half of what we have learnt in these blocks."""
        self.held.reshape(-1, BLOCK)[blocks] *= np.float32(0.5)


class Shares(NamedTuple):
    """held: of each step, h. rate: the factor on the learning rate of x, at least 1."""

    held: float = 0.0
    rate: float = 1.0


class MixingPeriod:
    """Measures in how many steps as many blocks are mixed as the model has, and what correction that allows."""

    def __init__(self, n_blocks: float, is_adam: bool, config: DriftConfig) -> None:
        """n_blocks: that are exchanged."""
        self._n_blocks, self._is_adam, self._config = n_blocks, is_adam, config
        self._steps_max = config.period_max_adam if is_adam else config.period_max
        self._steps = self._blocks = 0.0  # both of the last few periods
        self.is_short = False  # enough for drift correction

    @property
    def steps(self) -> float:
        """The period, at least 1; infinite before the first exchange."""
        return max(1.0, self._steps * self._n_blocks / self._blocks) if self._blocks > 1e-9 else math.inf

    @property
    def shares(self) -> Shares:
        config, period = self._config, self.steps
        if not self._is_adam:
            return Shares(min(config.held_share, config.lag_steps / period))
        rate = min(config.rate_factor_max, max(1.0, math.sqrt(config.faster_below / period)))
        return Shares(min(config.held_share_adam, config.lag_steps_adam / period), rate)

    def on_mixed(self, blocks: int) -> None:
        self._blocks += blocks

    def on_steps(self, made: int) -> None:
        kept = (1 - 1 / (self._config.memory_periods * self._steps_max)) ** made
        self._steps, self._blocks = kept * self._steps + made, kept * self._blocks
        self.is_short = self.steps <= self._steps_max * (self._config.ends_at if self.is_short else 1.0)
