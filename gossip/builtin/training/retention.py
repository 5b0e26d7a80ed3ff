"""Prevents the model from forgetting the classes of a member that has left, without any of its samples.

Training without a class makes a model forget it within tens of steps. So the model is reset to the *anchor*, a snapshot
from when the class was still trained on. After that, each cause of forgetting (left) has a remedy (right):

    the loss pushes the class's logit down    the class is taken out of the softmax while the gradient is computed
    the features that it relies on drift      a proximal term pulls all parameters towards the anchor
    weight decay shrinks its output weights   these weights decay towards the anchor instead of 0
    the other classes' logits outgrow it      its bias is adjusted so that our own samples give it the same mean
                                              probability as before the departure

`python analysis/bench/departure.py` measures the accuracy on the retained class, and the cost to the other classes.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.interface import FlatModel, HasLayerDiagnostics, HasOutputBiases, model_segments
from gossip.builtin.training.config import RETENTION_DEFAULTS, RetentionConfig
from gossip.kernels.segments import STATISTIC

Vector = NDArray[np.float32]
LOGIT_MASK_OFFSET = np.float32(30.0)  # lowers a logit so far that its probability is 0 in float32 sums


class Snapshot(NamedTuple):
    x: Vector
    # float32[classes], the mean predicted probability of each class on this node's samples. Valid only for classes that
    # the node has no samples of.
    probabilities: Vector

    def copy(self) -> Snapshot:
        return Snapshot(self.x.copy(), self.probabilities.copy())


class Retention:
    """The classes that one trainer retains, and up to four copies of its model."""

    def __init__(self, model: FlatModel, config: RetentionConfig = RETENTION_DEFAULTS, decay: float = 0.0) -> None:
        """`decay` is the weight decay that the optimizer adds to the gradient."""
        self._model = model
        self.config = config
        self.decay = np.float32(decay)
        biases = model.output_biases if isinstance(model, HasOutputBiases) else None
        self._biases = np.arange(0) if biases is None else np.arange(biases.start, biases.end)
        layers = model.weights.values() if isinstance(model, HasLayerDiagnostics) else ()
        # The output layer's weights, unless they are frozen: a row for each class.
        self._output_weights = next((span for span in layers if biases is not None and span.stop == biases.start), None)
        self.labels = np.zeros(0, np.int64)  # the labels of the retained classes
        self._average: Snapshot | None = None
        self._latest_snapshot: Snapshot | None = None
        self._confirmed_snapshot: Snapshot | None = None
        self._anchor: Snapshot | None = None  # its probabilities are empty if it was not made from a snapshot
        self._bias_gradient = np.zeros(0, np.float32)  # for each of `labels`, as of the last check
        self._steps = 0

    def take_snapshot(self, x: Vector) -> None:
        """Take a snapshot of the moving average of x, and mark the previous snapshot as confirmed.

        A departure is noticed with a delay, so the model may already have forgotten a class when the latest snapshot
        was taken. The next call to this method confirms that every class was still being trained on at that time.
        """
        if self._average is None:
            self._average = Snapshot(x.copy(), np.zeros(len(self._biases), np.float32))
        self._confirmed_snapshot = self._latest_snapshot
        self._latest_snapshot = self._average.copy()

    def on_step(self, x: Vector, gradient: Vector, plain_weight: float = 1.0) -> None:
        """Update the moving average of x. `plain_weight` is the plain loss's weight in `gradient`.

        The average is needed because, with non-IID data, x favours the classes of the last peer that it was averaged
        with.
        """
        self._steps += 1
        if self._average is None or self._steps % self.config.average_every_steps:
            return
        weight = np.float32(self.config.average_weight)
        mean, probabilities = self._average
        mean += weight * (x - mean)
        if self._biases.size and isinstance(self._model, HasOutputBiases):
            # The gradient of a class's bias is its mean probability minus its mean target. For a class that this node
            # lacks, that target comes only from label smoothing, so adding it back gives the probability. The
            # logit-adjusted loss has no gradient for such a class.
            batch_probabilities = gradient[self._biases] / np.float32(plain_weight)
            batch_probabilities += np.float32(self._model.smoothing / len(self._biases))
            batch_probabilities[self.labels] = probabilities[self.labels]
            probabilities += weight * (batch_probabilities - probabilities)

    def retain(self, labels: Sequence[int], x: Vector) -> bool:
        """Set the absent classes (empty to stop retaining), and return whether x was reset to a snapshot.

        If there is no snapshot, as on a node that has just joined, the current x becomes the anchor.
        """
        has_new_class = not np.isin(labels, self.labels).all()
        snapshot = self._confirmed_snapshot or self._latest_snapshot
        self.labels = np.array(labels, np.int64)
        self._bias_gradient = np.zeros(len(labels), np.float32)
        if not labels:
            self._anchor = None
        elif has_new_class and snapshot is None:
            self.discard_snapshots(x)
        elif has_new_class and snapshot is not None:
            # Discard any newer snapshot, which may have been taken after the departure.
            self._anchor = self._latest_snapshot = snapshot
            self._average = snapshot.copy()
            np.copyto(x, snapshot.x)
            return True
        return False

    def discard_snapshots(self, x: Vector) -> None:
        """Discard the snapshots after the model was replaced, and make x the anchor."""
        self._confirmed_snapshot = self._latest_snapshot = self._average = None
        self._anchor = Snapshot(x.copy(), np.zeros(0, np.float32)) if self.labels.size else None

    def loss_and_grad(
        self,
        compute: Callable[[Vector, NDArray[np.uint8], NDArray[np.uint16], Vector], float],
        x: Vector,
        images: NDArray[np.uint8],
        labels: NDArray[np.uint16],
        gradient: Vector,
    ) -> float:
        """Call `compute`, a model's `loss_and_grad`, with the remedies above. The loss excludes the proximal term."""
        if self._anchor is None:
            return compute(x, images, labels, gradient)
        bias_indices = self._biases[self.labels] if self._biases.size else self._biases
        biases = x[bias_indices]
        x[bias_indices] -= LOGIT_MASK_OFFSET
        loss = compute(x, images, labels, gradient)
        x[bias_indices] = biases
        for start, end, kind in model_segments(self._model).tolist():
            offset = x[start:end] - self._anchor.x[start:end]
            if kind == STATISTIC:  # keep the anchor's running statistics, since our batches lack the class
                gradient[start:end] = offset
            else:
                gradient[start:end] += np.float32(self.config.pull) * offset
        if self._output_weights is not None:
            rows, anchor_rows = (
                vector[self._output_weights].reshape(len(self._biases), -1) for vector in (gradient, self._anchor.x)
            )
            # The optimizer adds decay * x. Subtracting decay * anchor makes these weights decay towards the anchor.
            rows[self.labels] -= self.decay * anchor_rows[self.labels]
        if bias_indices.size:
            if self._steps % self.config.check_every_steps == 0:
                self._bias_gradient = self._calibration_gradient(x, images, self._anchor.probabilities)
            gradient[bias_indices] = self._bias_gradient
        return loss

    def _calibration_gradient(self, x: Vector, images: NDArray[np.uint8], anchor_probabilities: Vector) -> Vector:
        """Return the bias gradient that moves the retained classes towards their mean probabilities at the anchor."""
        assert isinstance(self._model, HasOutputBiases)
        config = self.config
        logits = self._model.logits(x, images)
        exponentials = np.exp(logits - logits.max(1, keepdims=True))
        batch_probabilities = (exponentials / exponentials.sum(1, keepdims=True))[:, self.labels].mean(0)
        probability_max = min(config.probability_max, config.probability_sum_max / len(self.labels))
        if anchor_probabilities.size:
            target = np.clip(anchor_probabilities[self.labels], config.probability_min, probability_max)
        else:
            target = np.minimum(batch_probabilities, probability_max)
        error = (batch_probabilities - target) / np.maximum(target, config.probability_min)
        return np.asarray(np.minimum(config.bias_gain * error, 1.0), np.float32)
