"""Keeps a model that is continued near its initial weights, so that a few new samples do not erase what it knows.

This is a Gaussian prior at those weights (Li et al. 2018, arXiv 1802.01483), with a precision in proportion to the
samples that they have learnt from.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.interface import FlatModel, model_segments

Vector = NDArray[np.float32]

PULL_PER_SAMPLE = 0.03  # the curvature that an earlier sample gives the loss; 0.01 to 0.1 do about equally well
PULL_MAX = 10.0  # this holds the weights in place, and is stable at any usual learning rate
OLD_SURPLUS_MAX = 8.0  # old classes whose shares are further from the expected ones were not sampled at random


def ratios_with_added_classes(counts: NDArray[np.intp], added: Sequence[int], ratios: Vector | None) -> Vector:
    """Return the ratios of a logit adjustment (logit_adjustment.py) with which added classes leave room for old ones.

    Samples that were collected to add a class are mostly of that class, so the plain loss would learn to answer it
    nearly always. With these ratios, the loss expects that surplus, and the model does not learn it: an added class
    becomes at most as likely as an old one (Jodelet et al. 2021, arXiv 2103.12532).

    Args:
        counts: The new samples of each class.
        added: The labels of the added classes.
        ratios: The ratios that the old classes would have otherwise; None means 1.
    """
    expected = np.ones(len(counts)) if ratios is None else ratios.astype(np.float64)
    is_old = ~np.isin(np.arange(len(counts)), added)
    observed = (counts + 0.5) * expected[is_old].sum() / (counts[is_old] + 0.5).sum()
    surplus = (observed / expected)[is_old]
    if surplus.max() >= OLD_SURPLUS_MAX * surplus.min():
        expected[is_old] = observed[is_old]
    return np.where(is_old, expected, np.maximum(expected, observed)).astype(np.float32)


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
