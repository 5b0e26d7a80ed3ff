"""A model's result on held-out samples, as a trainer reports it to its node."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Loss and accuracy of a parameter vector on n samples. predictions: uint16[n], each sample's predicted class."""

    loss: float
    accuracy: float
    predictions: NDArray[np.uint16]
    # (class, correct predictions, samples) for each class. It is set only if the samples are private to this node.
    scores: tuple[tuple[int, int, int], ...] = ()
    common: tuple[float, float] | None = None  # accuracy and loss of the nodes' averaged model on the same samples
    balanced: float | None = None  # the balanced accuracy, if it was computed and the classes are imbalanced
    logits: NDArray[np.float32] | None = None  # [n, classes], if they were kept

    @staticmethod
    def combine_parts(parts: Sequence[Evaluation]) -> Evaluation:
        """Combine the evaluations of disjoint sets of samples, weighted by their sizes."""
        sizes = [len(part.predictions) for part in parts]
        loss = float(np.average([part.loss for part in parts], weights=sizes))
        accuracy = float(np.average([part.accuracy for part in parts], weights=sizes))
        kept = [part.logits for part in parts if part.logits is not None]
        logits = np.concatenate(kept) if len(kept) == len(parts) else None
        return Evaluation(loss, accuracy, np.concatenate([part.predictions for part in parts]), logits=logits)
