"""Keeps a model that is continued near its initial weights, so that a few new samples do not erase what it knows.

This is a Gaussian prior at those weights (Li et al. 2018, arXiv 1802.01483), with a precision in proportion to the
samples that they have learnt from.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from gossip.models.interface import FlatModel, model_segments

Vector = NDArray[np.float32]

PULL_PER_SAMPLE = 0.03  # the curvature that an earlier sample gives the loss; 0.01 to 0.1 do about equally well
PULL_MAX = 10.0  # this holds the weights in place, and is stable at any usual learning rate


class Anchor:
    """Pulls the parameters towards `x`, which has learnt from `earlier_samples`; there are `samples` new ones.

    Parameters that are 0, as those of an added class are, have learnt nothing and stay free.
    """

    def __init__(self, model: FlatModel, x: Vector, earlier_samples: int, samples: int) -> None:
        self._x = x.copy()
        self._pulls = np.zeros_like(x)
        for start, end, _ in model_segments(model).tolist():
            self._pulls[start:end] = min(PULL_MAX, PULL_PER_SAMPLE * earlier_samples / samples)
        self._pulls[x == 0] = 0

    def add_gradient(self, x: Vector, gradient: Vector) -> None:
        gradient += self._pulls * (x - self._x)
