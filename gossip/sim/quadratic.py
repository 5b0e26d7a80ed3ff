"""The cheapest model that can be trained: a quadratic loss, whose minimum depends on the classes in the batch.

Nodes with different classes have different minima, so averaging helps, as it does with non-IID data. A step costs
almost nothing, which suits simulations that study the protocol rather than learning.

Sums use `einsum`, which is single-threaded. A multithreaded BLAS synchronises its threads at every call, which takes 30
times as long on a busy machine.
"""

import numpy as np
from numpy.typing import NDArray

from gossip.data.store import Dataset
from gossip.node.evaluation import Evaluation

SAMPLES_PER_CLASS = 200
CLASS_OFFSET_STD = 0.3  # each class's target is a shared standard normal vector plus an offset of this scale


class Quadratic:
    """Loss |x - t|^2 / (2 dim), where t is the mean target of the batch's classes. Accuracy is 1 / (1 + loss)."""

    def __init__(self, dim: int, classes: int) -> None:
        self.dim = dim
        rng = np.random.default_rng(classes)
        self._targets = (rng.normal(0, 1, dim) + CLASS_OFFSET_STD * rng.normal(0, 1, (classes, dim))).astype(np.float32)

    def init(self, seed: int) -> NDArray[np.float32]:
        return np.random.default_rng(seed).normal(0, 0.1, self.dim).astype(np.float32)

    def loss_and_grad(
        self,
        x: NDArray[np.float32],
        images: NDArray[np.uint8],
        labels: NDArray[np.uint16],
        gradient: NDArray[np.float32],
    ) -> float:
        """Returns the loss. Writes x - t into `gradient`: dim times the loss's derivative."""
        offset = x[: self.dim] - self._target(labels)
        gradient[: self.dim] = offset
        return _squared_norm(offset) / (2 * self.dim)

    def evaluate(self, x: NDArray[np.float32], images: NDArray[np.uint8], labels: NDArray[np.uint16]) -> Evaluation:
        offset = x[: self.dim] - self._target(labels)
        loss = _squared_norm(offset) / (2 * self.dim)
        return Evaluation(loss, 1 / (1 + loss), np.zeros(len(labels), np.uint16))

    def _target(self, labels: NDArray[np.uint16]) -> NDArray[np.float32]:
        counts = np.bincount(labels, minlength=len(self._targets)).astype(np.float32)
        return np.einsum("c,cd->d", counts / np.float32(len(labels)), self._targets)


def _squared_norm(vector: NDArray[np.float32]) -> float:
    return float(np.einsum("i,i->", vector, vector))


def quadratic_data(classes: int) -> Dataset:
    """Return a data set of labels with blank images. Its training and test sets are identical."""
    labels = np.repeat(np.arange(classes, dtype=np.uint16), SAMPLES_PER_CLASS)
    images = np.zeros((len(labels), 1, 1, 1), np.uint8)
    return Dataset(images, labels, images, labels)
