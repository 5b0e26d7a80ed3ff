"""Common samples: a small set that represents all members' data, used to test peers' updates (trust.py).

If all members have the same data set, the common samples are spread evenly over that set. If each member has its own
data, they come from the samples that members choose to share. A node cannot test updates on its own data alone: an
honest peer that trains on other classes would raise that loss, and appear harmful. Common samples are never used to
measure accuracy.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.interface import FlatModel, HasBatchLoss, running_statistic_slices

SAMPLES_MAX = 256
FORWARD_SHARE = 1 / 3  # the forward pass's share of the time for a gradient
SHARED_SAMPLES_MIN = 128  # minimum number of shared samples for judging peers
# The minimum number of peers that must share samples. A single peer would supply half of the common samples, and could
# choose them so that its harmful updates pass.
SHARING_PEERS_MIN = 2

Samples = tuple[NDArray[np.uint8], NDArray[np.uint16]]  # images, uint8[n, height, width, channels], and labels


class CommonSamples:
    """Computes a model's loss and gradient on the common samples. `batches` counts the calls of `next_batch`."""

    def __init__(self, model: FlatModel, samples: Samples) -> None:
        """Store the samples. There must be at least one, and they must not be sorted by class."""
        self.batches = 0
        self.work = 0.0  # samples whose gradient was computed; a loss alone counts FORWARD_SHARE
        self._model = model
        self._has_statistics = bool(running_statistic_slices(model))
        self._batch_loss = model.batch_loss if isinstance(model, HasBatchLoss) else model.loss_and_grad
        self._images, self._labels = samples

    def next_batch(self, x: NDArray[np.float32], batch: int, gradient: NDArray[np.float32]) -> float:
        """Return the loss on the next `batch` samples, and write its gradient to `gradient`."""
        size = min(batch, len(self._labels))
        first = self.batches * size % (len(self._labels) - size + 1)
        self.batches += 1
        self.work += size
        part = slice(first, first + size)
        return self._model.loss_and_grad(x, self._images[part], self._labels[part], gradient)

    def loss(self, x: NDArray[np.float32], batch: int, samples: int) -> float:
        """Return the loss on the first `samples` samples. `batch` is the batch size of a training step."""
        self.work += FORWARD_SHARE * min(samples, len(self._labels))
        if not self._has_statistics:
            return float(self._model.evaluate(x, self._images[:samples], self._labels[:samples]).loss)
        # Use batch statistics, as in training. Running statistics are stale right after an update: with them, the mean
        # of two good models may be no better than chance, and honest nodes would reject each other forever.
        size = min(batch, len(self._labels))
        scratch = np.zeros_like(x)
        batch_starts = range(0, max(1, min(samples, len(self._labels)) - size + 1), size)
        parts = [slice(first, first + size) for first in batch_starts]
        return sum(self._batch_loss(x, self._images[part], self._labels[part], scratch) for part in parts) / len(parts)


def evenly_spaced_samples(images: NDArray[np.uint8], labels: NDArray[np.uint16], rows: NDArray[np.int64]) -> Samples:
    """Return copies of up to SAMPLES_MAX evenly spaced samples from `rows`."""
    selected = rows[:: max(1, len(rows) // SAMPLES_MAX)][:SAMPLES_MAX]
    return images[selected], labels[selected]


class SharedSamples:
    """Collects the samples that peers share, and a similar number of this node's own."""

    def __init__(self, classes: int) -> None:
        self._missing_classes = set(range(classes))
        self._member_samples: list[_MemberSamples] = []
        self._rng = np.random.default_rng(0)

    def add(self, images: NDArray[np.uint8], labels: NDArray[np.uint16], rows: NDArray[np.int64]) -> None:
        """Add the samples of one more member. `rows` indexes `images` and `labels`."""
        rows = self._rng.permutation(rows)
        classes, first_per_class = np.unique(labels[rows], return_index=True)
        selected = np.concatenate([rows[first_per_class], np.delete(rows, first_per_class)[:SAMPLES_MAX]])
        self._member_samples.append(_MemberSamples(images[selected], labels[selected], len(classes)))
        self._missing_classes -= set(classes.tolist())

    def representative_samples(self) -> Samples | None:
        """Return equally many samples from each member, including at least one of each of its classes.

        Returns None while there are too few members or samples, or a class is missing, because such a set would be
        unfair. The loss on two dozen samples is so noisy that honest members appear harmful. If a class is missing from
        the set, the member that trains on that class appears harmful too.
        """
        # One entry of the list is this node's own.
        if len(self._member_samples) <= SHARING_PEERS_MIN or self._missing_classes:
            return None
        counts = sorted(len(member.labels) for member in self._member_samples)
        per_member = min(counts[len(counts) // 2], SAMPLES_MAX // len(counts))
        images = np.concatenate([member.images[: max(per_member, member.classes)] for member in self._member_samples])
        labels = np.concatenate([member.labels[: max(per_member, member.classes)] for member in self._member_samples])
        order = self._rng.permutation(len(labels))
        return (images[order], labels[order]) if len(labels) >= SHARED_SAMPLES_MIN else None


class _MemberSamples(NamedTuple):
    """Some samples of one member. The first `classes` entries hold one sample of each of its classes."""

    images: NDArray[np.uint8]
    labels: NDArray[np.uint16]
    classes: int
