"""The mean of a model over the last part of a run (Polyak & Juditsky 1992).

With non-IID data and a learning rate that stays high, the members' common model swings between their classes: its
accuracy changes by several points within a few steps. The mean over time does not.
"""

from __future__ import annotations

import numpy as np

from gossip.mixing.update import Vector


class TailAverage:
    """Takes as much memory as the model, from the first `add` on."""

    def __init__(self) -> None:
        self._mean: Vector | None = None
        self._count = 0

    def add(self, x: Vector) -> None:
        self._count += 1
        if self._mean is None:
            self._mean = x.copy()
        else:
            self._mean += (x - self._mean) / np.float32(self._count)

    def replace(self, x: Vector) -> None:
        """Write the mean to x, if anything was added, and begin anew."""
        if self._mean is not None:
            np.copyto(x, self._mean)
        self._mean, self._count = None, 0
