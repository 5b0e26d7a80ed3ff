"""Tables: synthetic rows from a private mixture of Gaussians, labelled by a small network that is trained privately.

The mixture says where the rows lie, and the network where the classes meet. The network first learns from the
mixture's rows, which costs no budget. Then it learns from the real ones by full-batch gradient descent with clipping
and noise (Abadi et al., "Deep Learning with Differential Privacy", arXiv:1607.00133).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import median_low

import numpy as np

from gossip.privacy.class_sums import Samples
from gossip.privacy.gaussian import Floats, Mechanism, class_counts, sums_by
from gossip.privacy.mixture import drawn_rows
from gossip.protocol.interface.class_balance import needs_weights
from gossip.util.table_scale import REACH

COUNTS_SHARE, MIXTURE_SHARE = 0.02, 0.4  # the network gets the rest
ROWS, PRETRAINING_ROWS = 12_000, 2_000
HIDDEN, INPUT_NORM, MOMENTUM, AVERAGING = 32, 3.0, 0.8, 0.1
PRETRAINING_STEPS, PRETRAINING_RATE = 150, 0.3
STEPS, RATE_MAX = 100, 1.0
NOISE_PER_STEP = 0.012  # sets the learning rate: the deviation by which one step's noise moves a weight
COST = 500  # points of accuracy, times rows and mu, divided by the square root of features times classes


def synthetic_rows(real: Samples, classes: int, mechanism: Mechanism, random: np.random.Generator) -> Samples:
    """About ROWS rows in random order. real: scaled as a model reads them. Spends the whole mechanism."""
    counts = class_counts(real[1], classes, mechanism.part(COUNTS_SHARE))
    held, is_kept = np.flatnonzero(counts), counts[real[1]] > 0
    rows, labels, counts = real[0][is_kept], np.searchsorted(held, real[1][is_kept]), counts[held]
    share = MIXTURE_SHARE if len(held) > 1 else mechanism.left
    drawn, drawn_labels = drawn_rows((rows, labels), counts, ROWS, mechanism.part(share), random)
    order = random.permutation(len(drawn))
    drawn, drawn_labels = np.clip(drawn[order], -REACH, 1 + REACH), drawn_labels[order]
    if len(held) > 1:
        whiten, network = _whitening((drawn, drawn_labels), len(held)), Network(rows.shape[1], counts, random)
        network.pretrain((whiten(drawn[:PRETRAINING_ROWS]), drawn_labels[:PRETRAINING_ROWS]))
        network.train((whiten(rows), labels), mechanism.part(mechanism.left))
        drawn_labels = network.forward(whiten(drawn))[1].argmax(axis=1)
    return drawn, held[drawn_labels]


def expected_cost(counts: Sequence[int], features: int, classes: int, mu: float) -> float:
    """Roughly, in points of accuracy. counts: rows of each class; a large class does not make up for small ones."""
    rows = int(np.minimum(counts, median_low(counts)).sum())
    cost, most = COST * math.sqrt(features * classes) / (rows * mu), 100 * (1 - 1 / classes)
    return cost * most / (cost + most)


class Network:
    """One hidden layer with ReLU. Inputs end with a 1, for the bias. counts: noised, by class."""

    def __init__(self, features: int, counts: Floats, random: np.random.Generator) -> None:
        first = random.normal(0, 1 / INPUT_NORM, (features + 1) * HIDDEN)
        self._x = np.concatenate([first, np.zeros((HIDDEN + 1) * len(counts))])
        self._first = self._x[: len(first)].reshape(-1, HIDDEN)
        self._second = self._x[len(first) :].reshape(HIDDEN + 1, -1)
        is_skewed = needs_weights(counts.astype(int).tolist())
        # At most 1, for the sensitivity. Full balancing would leave too little beside the noise.
        self._weights = np.minimum(1.0, median_low(counts) / counts) ** 0.5 if is_skewed else np.ones(len(counts))
        self._rows = float(self._weights @ counts)

    def forward(self, inputs: Floats) -> tuple[Floats, Floats]:
        """(hidden activations, logits)."""
        hidden = _with_one(np.maximum(inputs @ self._first, 0.0))
        return hidden, hidden @ self._second

    def pretrain(self, synthetic: Samples) -> None:
        rate = PRETRAINING_RATE / self._weights[synthetic[1]].sum()
        self._descend(lambda: self._gradient(synthetic, 10.0), rate, PRETRAINING_STEPS)

    def train(self, real: Samples, mechanism: Mechanism) -> None:
        rate = min(RATE_MAX / self._rows, NOISE_PER_STEP / mechanism.deviation(1.0, 1 / STEPS))
        self._descend(lambda: mechanism.noised(self._gradient(real, 1.0), 1.0, 1 / STEPS), rate, STEPS)

    def _descend(self, gradient: Callable[[], Floats], rate: float, steps: int) -> None:
        velocity, average = np.zeros_like(self._x), self._x.copy()
        for _ in range(steps):
            velocity = MOMENTUM * velocity + gradient()
            self._x -= rate * velocity
            average += AVERAGING * (self._x - average)
        self._x[:] = average

    def _gradient(self, samples: Samples, norm_max: float) -> Floats:
        """The sum of the samples' gradients of the cross-entropy, each clipped to this norm.

        A sample's gradient of a layer is an outer product, so its norm is a product of two (Goodfellow 2015).
        """
        inputs, labels = samples
        hidden, logits = self.forward(inputs)
        errors = np.exp(logits - logits.max(axis=1, keepdims=True))
        errors /= errors.sum(axis=1, keepdims=True)
        errors[np.arange(len(labels)), labels] -= 1
        back = (errors @ self._second[:-1].T) * (hidden[:, :-1] > 0)
        norms = np.sqrt(_squares(inputs) * _squares(back) + _squares(hidden) * _squares(errors))
        scales = (self._weights[labels] / np.maximum(1.0, norms / norm_max))[:, None]
        return np.concatenate([(inputs.T @ (back * scales)).ravel(), (hidden.T @ (errors * scales)).ravel()])


def _whitening(synthetic: Samples, classes: int) -> Callable[[Floats], Floats]:
    """Rows to inputs, whose spread within classes is more even: noise drowns the directions in which it is small."""
    rows, labels = synthetic
    mean, within = rows.mean(axis=0), rows - (sums_by(labels, rows, classes) / np.bincount(labels)[:, None])[labels]
    values, vectors = np.linalg.eigh(within.T @ within)
    matrix = vectors / np.cbrt(values + values.mean() / 10 + 1e-9)
    matrix *= INPUT_NORM / math.sqrt(_squares((rows - mean) @ matrix).mean() + 1e-9)
    return lambda given: _with_one((given - mean) @ matrix)


def _with_one(rows: Floats) -> Floats:
    return np.column_stack([rows, np.ones(len(rows))])


def _squares(rows: Floats) -> Floats:
    return np.einsum("ij,ij->i", rows, rows)
