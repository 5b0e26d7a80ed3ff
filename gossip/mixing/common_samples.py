"""Fair samples of everybody's data, by which updates of peers are judged (trust.py). They never measure accuracy.

Where all members have one data set, they are spread over it. Where each has its own, they come from what members share
on purpose. A node's own samples alone would not do: by them, an honest peer with other classes seems to do harm.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.models.interface import FlatModel, variances_of

SAMPLES_MAX = 256
FAIR_MIN = 128  # fewer shared samples judge nobody
SHARERS_MIN = 2  # other members whose samples must be there: else half of them would be a single member's

Samples = tuple[NDArray[np.uint8], NDArray[np.uint16]]  # images, uint8[n, height, width, channels], and labels


class CommonSamples:
    """The loss of a model on them, and its gradient. batches: of how many that was found."""

    def __init__(self, model: FlatModel, samples: Samples) -> None:
        """samples: at least one, in any order but by class."""
        self.batches = 0
        self._model = model
        self._images, self._labels = samples

    def next_batch(self, x: NDArray[np.float32], batch: int, gradient: NDArray[np.float32]) -> float:
        """Returns the loss on the next `batch` of them, and writes its gradient."""
        size = min(batch, len(self._labels))
        first = self.batches * size % (len(self._labels) - size + 1)
        self.batches += 1
        return self._loss_and_grad(slice(first, first + size), x, gradient)

    def loss(self, x: NDArray[np.float32], batch: int, samples: int) -> float:
        """On the first so many of them. batch: of a step."""
        if not variances_of(self._model):
            return float(self._model.evaluate(x, self._images[:samples], self._labels[:samples]).loss)
        # As a step finds it. Running statistics fit no model that has just been moved: by them, the mean of two
        # flawless models may be no better than a guess, and honest nodes would refuse each other for good.
        size, unused_gradient = min(batch, len(self._labels)), np.zeros_like(x)
        batch_starts = range(0, max(1, min(samples, len(self._labels)) - size + 1), size)
        return sum(self._loss_and_grad(slice(first, first + size), x, unused_gradient) for first in batch_starts) / len(
            batch_starts
        )

    def _loss_and_grad(self, part: slice, x: NDArray[np.float32], gradient: NDArray[np.float32]) -> float:
        return self._model.loss_and_grad(x, self._images[part], self._labels[part], gradient)


def spread(images: NDArray[np.uint8], labels: NDArray[np.uint16], rows: NDArray[np.int64]) -> Samples:
    """Copies of SAMPLES_MAX at equal distances among these rows, or of as many as there are."""
    selected = rows[:: max(1, len(rows) // SAMPLES_MAX)][:SAMPLES_MAX]
    return images[selected], labels[selected]


class SharedSamples:
    """What members share of their own data, and as much of ours."""

    def __init__(self, classes: int) -> None:
        self._missing_classes = set(range(classes))
        self._parts: list[_MemberSamples] = []
        self._rng = np.random.default_rng(0)

    def add(self, images: NDArray[np.uint8], labels: NDArray[np.uint16], rows: NDArray[np.int64]) -> None:
        """These rows are of one more member."""
        rows = self._rng.permutation(rows)
        classes, first_per_class = np.unique(labels[rows], return_index=True)
        selected = np.concatenate([rows[first_per_class], np.delete(rows, first_per_class)[:SAMPLES_MAX]])
        self._parts.append(_MemberSamples(images[selected], labels[selected], len(classes)))
        self._missing_classes -= set(classes.tolist())

    def fair(self) -> Samples | None:
        """Equally many of each member, but one of each of its classes at least; None while that would not be fair.

        By two dozen samples honest members seem to do harm, and so does the only holder of a class that is lacking.
        """
        if len(self._parts) <= SHARERS_MIN or self._missing_classes:
            return None
        counts = sorted(len(part.labels) for part in self._parts)
        per_member = min(counts[len(counts) // 2], SAMPLES_MAX // len(counts))
        images = np.concatenate([part.images[: max(per_member, part.classes)] for part in self._parts])
        labels = np.concatenate([part.labels[: max(per_member, part.classes)] for part in self._parts])
        order = self._rng.permutation(len(labels))
        return (images[order], labels[order]) if len(labels) >= FAIR_MIN else None


class _MemberSamples(NamedTuple):
    """Some samples of one member. The first `classes` are one of each of its classes."""

    images: NDArray[np.uint8]
    labels: NDArray[np.uint16]
    classes: int
