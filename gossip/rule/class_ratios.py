"""The class ratios of logit adjustment, for both trainers. training/logit_adjustment.py explains them."""

import numpy as np
from numpy.typing import NDArray

RATIO_MIN = 1e-9  # the ratio of a class that the member lacks; above 0, so that the probabilities can be normalised


def class_ratios(own: NDArray[np.float64], swarm: NDArray[np.float64]) -> NDArray[np.float32]:
    """Return a member's share of each class divided by the swarm's, given both sides' samples of each class.

    A class of the member that the swarm's counts lack is not corrected: its ratio is 1.
    """
    ratios = np.divide(own / own.sum(), swarm / swarm.sum(), out=np.ones(len(own)), where=swarm > 0)
    return np.where(own > 0, ratios, RATIO_MIN).astype(np.float32)


def exclusivity(own: NDArray[np.float64], swarm: NDArray[np.float64], members: float) -> float:
    """Return the chance that a sample of one of a member's classes is its own, given the counts as above.

    `members` is the swarm's weight as a multiple of this member's.
    """
    return min(1.0, float(own @ class_ratios(own, swarm) / own.sum()) / members)
