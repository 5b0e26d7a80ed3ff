"""Draws synthetic table rows from a private mixture of Gaussians, labelled by a small privately trained network.

The mixture models the features, and the network the class boundaries. The network first learns from the
mixture's rows, which costs no budget. Then it learns from the real ones by full-batch gradient descent with clipping
and noise (Abadi et al., "Deep Learning with Differential Privacy", arXiv:1607.00133).

A `Mechanism` adds Gaussian noise to statistics and tracks the privacy budget. Its mu is the parameter of Gaussian
differential privacy: a larger mu means less noise.
"""

import math
from collections.abc import Callable, Sequence
from statistics import median_low

import numpy as np

from gossip.builtin.privacy.class_sums import Samples
from gossip.builtin.privacy.gaussian import Floats, Mechanism, class_counts, sum_rows_by_group
from gossip.builtin.privacy.mixture import sample_private_mixture
from gossip.swarm.protocol.interface.class_balance import needs_weights
from gossip.util.table_scale import OUTLIER_MARGIN

# Shares of the budget for the class counts and the mixture. The network gets the rest.
COUNTS_SHARE = 0.02
MIXTURE_SHARE = 0.4
ROWS = 12_000  # the number of synthetic rows to draw
PRETRAINING_ROWS = 2_000
HIDDEN_UNITS = 32
INPUT_NORM = 3.0  # root mean square norm of the whitened inputs
MOMENTUM = 0.8
EMA_RATE = 0.1  # weight of the latest step in the moving average of the parameters
PRETRAINING_STEPS = 150
PRETRAINING_LEARNING_RATE = 0.3
STEPS = 100  # steps of noised gradient descent on the real rows
LEARNING_RATE_MAX = 1.0
# The learning rate is limited so that the noise that one step adds to a weight has at most this standard deviation.
STEP_NOISE_STD_MAX = 0.012
ACCURACY_LOSS_FACTOR = 500  # accuracy points lost = this * sqrt(features * classes) / (rows * mu)


def synthetic_rows(real: Samples, classes: int, mechanism: Mechanism, random: np.random.Generator) -> Samples:
    """Return about ROWS labelled synthetic rows, in random order.

    Args:
        real: The real rows, scaled as model inputs, and their labels.
        classes: The number of classes of the model, including classes that this table lacks.
        mechanism: Adds the noise. Its whole budget is spent.
        random: The generator for initialisation and sampling. The privacy noise does not come from it.
    """
    real_rows, real_labels = real
    counts = class_counts(real_labels, classes, mechanism.split_off(COUNTS_SHARE))
    present_classes = np.flatnonzero(counts)
    is_kept = counts[real_labels] > 0
    rows = real_rows[is_kept]
    labels = np.searchsorted(present_classes, real_labels[is_kept])
    counts = counts[present_classes]
    share = MIXTURE_SHARE if len(present_classes) > 1 else mechanism.remaining_share
    mixture_rows, mixture_labels = sample_private_mixture(
        (rows, labels), counts, ROWS, mechanism.split_off(share), random
    )
    order = random.permutation(len(mixture_rows))
    # Scaled features lie at most OUTLIER_MARGIN outside the range 0 to 1, so clip the synthetic rows to the same
    # bounds.
    mixture_rows = np.clip(mixture_rows[order], -OUTLIER_MARGIN, 1 + OUTLIER_MARGIN)
    mixture_labels = mixture_labels[order]
    if len(present_classes) > 1:
        whiten = _whitening((mixture_rows, mixture_labels), len(present_classes))
        network = Network(rows.shape[1], counts, random)
        network.pretrain((whiten(mixture_rows[:PRETRAINING_ROWS]), mixture_labels[:PRETRAINING_ROWS]))
        network.train((whiten(rows), labels), mechanism.split_off(mechanism.remaining_share))
        mixture_labels = network.forward(whiten(mixture_rows))[1].argmax(axis=1)
    return mixture_rows, present_classes[mixture_labels]


def expected_accuracy_loss(counts: Sequence[int], features: int, classes: int, mu: float) -> float:
    """Estimate the accuracy points lost to noise, given the number of rows in each class.

    The counts are capped at their median, because a large class does not make up for small classes.
    """
    rows = int(np.minimum(counts, median_low(counts)).sum())
    loss = ACCURACY_LOSS_FACTOR * math.sqrt(features * classes) / (rows * mu)
    loss_at_chance = 100 * (1 - 1 / classes)
    return loss * loss_at_chance / (loss + loss_at_chance)


class Network:
    """A classifier with one hidden ReLU layer. Inputs end with a 1, for the bias. `counts` are noised class sizes."""

    def __init__(self, features: int, counts: Floats, random: np.random.Generator) -> None:
        hidden_weights = random.normal(0, 1 / INPUT_NORM, (features + 1) * HIDDEN_UNITS)
        self._parameters = np.concatenate([hidden_weights, np.zeros((HIDDEN_UNITS + 1) * len(counts))])
        self._hidden_weights = self._parameters[: len(hidden_weights)].reshape(-1, HIDDEN_UNITS)
        self._output_weights = self._parameters[len(hidden_weights) :].reshape(HIDDEN_UNITS + 1, -1)
        is_skewed = needs_weights(counts.astype(int).tolist())
        # Class weights are at most 1, to bound the sensitivity. The square root balances the classes only partly,
        # because full balancing would make the gradient too small compared with the noise.
        self._class_weights = np.minimum(1.0, median_low(counts) / counts) ** 0.5 if is_skewed else np.ones(len(counts))
        self._weighted_row_count = float(self._class_weights @ counts)

    def forward(self, inputs: Floats) -> tuple[Floats, Floats]:
        """Return the hidden activations and the logits."""
        hidden = _append_ones(np.maximum(inputs @ self._hidden_weights, 0.0))
        return hidden, hidden @ self._output_weights

    def pretrain(self, synthetic: Samples) -> None:
        """Train on synthetic rows, without noise."""
        rate = PRETRAINING_LEARNING_RATE / self._class_weights[synthetic[1]].sum()
        self._run_gradient_descent(lambda: self._gradient(synthetic, 10.0), rate, PRETRAINING_STEPS)

    def train(self, real: Samples, mechanism: Mechanism) -> None:
        """Train on the real rows with clipped, noised gradients. Spends the mechanism's whole budget."""
        rate = min(
            LEARNING_RATE_MAX / self._weighted_row_count, STEP_NOISE_STD_MAX / mechanism.deviation(1.0, 1 / STEPS)
        )
        self._run_gradient_descent(lambda: mechanism.noised(self._gradient(real, 1.0), 1.0, 1 / STEPS), rate, STEPS)

    def _run_gradient_descent(self, gradient: Callable[[], Floats], rate: float, steps: int) -> None:
        """Run gradient descent with momentum, and keep the moving average of the parameters."""
        velocity = np.zeros_like(self._parameters)
        average = self._parameters.copy()
        for _ in range(steps):
            velocity = MOMENTUM * velocity + gradient()
            self._parameters -= rate * velocity
            average += EMA_RATE * (self._parameters - average)
        self._parameters[:] = average

    def _gradient(self, samples: Samples, norm_max: float) -> Floats:
        """Return the sum of the per-sample gradients of the cross-entropy, each clipped to `norm_max`.

        A sample's gradient of a layer is an outer product, so its norm is a product of two norms (Goodfellow 2015).
        """
        inputs, labels = samples
        hidden, logits = self.forward(inputs)
        errors = np.exp(logits - logits.max(axis=1, keepdims=True))
        errors /= errors.sum(axis=1, keepdims=True)
        errors[np.arange(len(labels)), labels] -= 1
        hidden_errors = (errors @ self._output_weights[:-1].T) * (hidden[:, :-1] > 0)
        norms = np.sqrt(
            _squared_norms(inputs) * _squared_norms(hidden_errors) + _squared_norms(hidden) * _squared_norms(errors)
        )
        scales = (self._class_weights[labels] / np.maximum(1.0, norms / norm_max))[:, None]
        return np.concatenate([(inputs.T @ (hidden_errors * scales)).ravel(), (hidden.T @ (errors * scales)).ravel()])


def _whitening(synthetic: Samples, classes: int) -> Callable[[Floats], Floats]:
    """Return a function that partly whitens rows.

    Without whitening, the gradient along directions of low within-class variance is small compared with the noise.
    """
    rows, labels = synthetic
    mean = rows.mean(axis=0)
    class_means = sum_rows_by_group(labels, rows, classes) / np.bincount(labels)[:, None]
    residuals = rows - class_means[labels]
    values, vectors = np.linalg.eigh(residuals.T @ residuals)
    matrix = vectors / np.cbrt(values + values.mean() / 10 + 1e-9)
    matrix *= INPUT_NORM / math.sqrt(_squared_norms((rows - mean) @ matrix).mean() + 1e-9)
    return lambda batch: _append_ones((batch - mean) @ matrix)


def _append_ones(rows: Floats) -> Floats:
    return np.column_stack([rows, np.ones(len(rows))])


def _squared_norms(rows: Floats) -> Floats:
    return np.einsum("ij,ij->i", rows, rows)
