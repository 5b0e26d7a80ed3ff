"""The settings that follow from how many training samples each class has: class weights and weight decay."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.swarm.protocol.interface.class_balance import WEIGHTED_SAMPLES_MIN, needs_weights

DECAY_MAX = 0.04  # with more, a small network learns little but the class shares


def weights_for_counts(choice: str, class_counts: NDArray[np.int64]) -> NDArray[np.float64] | None:
    """Return the weights that one member would choose for its own data, with these training samples of each class."""
    if choice == "none" or (choice == "auto" and not needs_weights(class_counts.tolist())):
        return None
    return np.where(class_counts >= WEIGHTED_SAMPLES_MIN, class_counts.max() / np.maximum(class_counts, 1), 1.0)


def decay_for(precision: float, counts: NDArray[Any], weights: NDArray[np.float64] | None) -> float:
    """Return the weight decay of a Gaussian prior, given each class's training samples and weight.

    The loss is a mean over the samples, so a fixed prior is a decay in inverse proportion to their number.
    Weighted samples count as their effective number (Kish 1965, "Survey Sampling").
    """
    weights = np.ones(len(counts)) if weights is None else weights
    return min(DECAY_MAX, precision * float(counts @ weights**2) / max(1.0, float(counts @ weights)) ** 2)
