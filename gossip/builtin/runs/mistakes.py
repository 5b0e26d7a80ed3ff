"""Analyses a model's errors on held-out samples: its confusion matrix, and its most confident mistakes.

Confident mistakes often reveal a wrong label or a weakness of the model.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import ceil, log10
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.calibration import probability_metrics
from gossip.builtin.runs.trained_model import TrainedModel
from gossip.data.chunks import Inputs
from gossip.data.sources.features import source_title
from gossip.data.sources.scaling import Column, position_in_range
from gossip.data.sources.table import DATE_FEATURE_NAME
from gossip.data.store import Dataset

MISTAKES_MAX = 100  # number of mistakes that are described in full
# For each misclassified table row, at most this many misleading cells are reported.
VALUES_REPORTED = 3
EFFECT_RATIO_MAX = 5  # a cell is reported if its effect on the prediction is over a fifth of the largest effect
# Decoded values are clamped to this multiple of their column's range, because larger values cannot be decoded
# accurately.
RANGE_MULTIPLE_MAX = 100
# To measure a cell's effect, it is replaced with the values from this many other rows.
REFERENCE_ROWS = 16
# At most this many modified rows are evaluated per mistake. Without a limit, a wide table would take seconds.
PERTURBED_ROWS_MAX = 2_000


@dataclass(frozen=True, slots=True)
class Mistake:
    """A misclassified held-out sample.

    Attributes:
        sample: Its index among the held-out samples.
        name: The name of its file or row; "" if unknown.
        label: The index of the true class.
        answer: The index of the predicted class.
        probability: The probability of the predicted class.
        values: For a table's row, the cells that contribute most to the wrong prediction, by column name.
    """

    sample: int
    name: str
    label: int
    answer: int
    probability: float
    values: dict[str, str]

    @property
    def title(self) -> str:
        return self.name or f"sample {self.sample}"

    def to_json_dict(self, classes: Sequence[str]) -> dict[str, Any]:
        """Return the mistake as JSON-compatible data, with class names."""
        return {
            "sample": self.sample,
            "name": self.name,
            "class": classes[self.label],
            "answer": classes[self.answer],
            "probability": self.probability,
            "values": self.values,
        }


@dataclass(frozen=True, slots=True, eq=False)
class Examination:
    """Evaluation results. `confusion` is int64[true, predicted], and `mistakes` has the most confident first."""

    accuracy: float
    loss: float
    confusion: NDArray[np.int64]
    mistakes: tuple[Mistake, ...]
    metrics: dict[str, float] = field(default_factory=dict)  # from `probability_metrics`


def examine(trained: TrainedModel, dataset: Dataset, labels: NDArray[np.uint16], max_mistakes: int) -> Examination:
    """Evaluate a model on the held-out samples, and describe up to `max_mistakes` mistakes.

    `labels` holds the samples' true classes as indices into the model's classes.
    """
    images = dataset.test_images
    evaluation = trained.evaluate(images, labels)
    confusion = np.zeros((len(trained.classes), len(trained.classes)), np.int64)
    np.add.at(confusion, (labels, evaluation.predictions), 1)
    wrong = np.flatnonzero(evaluation.predictions != labels)
    confidence = np.empty(0, np.float32)
    if wrong.size:
        confidence = trained.predict(images[wrong])[1][np.arange(len(wrong)), evaluation.predictions[wrong]]
    order = np.argsort(-confidence, kind="stable")[:max_mistakes]
    features = _features_by_column(trained.columns)
    mistakes: list[Mistake] = []
    for sample, probability in zip(wrong[order].tolist(), confidence[order].tolist(), strict=True):
        name = dataset.test_names[sample] if dataset.test_names else ""
        mistake = Mistake(sample, name, int(labels[sample]), int(evaluation.predictions[sample]), probability, {})
        if features and len(mistakes) < MISTAKES_MAX:
            mistake = replace(mistake, values=_misleading_values(trained, images, mistake, features))
        mistakes.append(mistake)
    metrics = probability_metrics(np.asarray(evaluation.logits), labels, trained.found.calibration)
    return Examination(evaluation.accuracy, evaluation.loss, confusion, tuple(mistakes), metrics)


# -- Rows of a table -------------------------------------------------------------------------------------------------


def _features_by_column(columns: Sequence[Column]) -> dict[str, list[int]]:
    """Map each table column to the indices of the features that encode it. The result is {} for images."""
    names = [name for name, _, _ in columns]
    indices_by_column: dict[str, list[int]] = {}
    for index, name in enumerate(names):
        indices_by_column.setdefault(source_title(name, names), []).append(index)
    return indices_by_column


def _misleading_values(
    trained: TrainedModel, images: Inputs, mistake: Mistake, features: dict[str, list[int]]
) -> dict[str, str]:
    """Return the cells of a row that contribute most to the wrong prediction, by column.

    As in permutation importance, each column in turn is replaced with values from other rows. Its effect is the mean
    drop in the logit margin of the predicted class over the true class.
    """
    flat = images.reshape(len(images), -1)
    titles = list(features)
    count = min(len(flat), max(1, min(REFERENCE_ROWS, PERTURBED_ROWS_MAX // len(titles))))
    row, reference_rows = flat[mistake.sample], flat[np.linspace(0, len(flat) - 1, count).astype(int)]
    rows = np.tile(row, (len(titles), count, 1))
    for changed, indices in zip(rows, features.values(), strict=True):
        changed[:, indices] = reference_rows[:, indices]
    logits = trained.network.logits(trained.found.x, np.vstack([row, *rows]).reshape(-1, *trained.shape))
    margins = logits[:, mistake.answer] - logits[:, mistake.label]
    effects = margins[0] - margins[1:].reshape(len(titles), count).mean(axis=1)
    ranked = np.argsort(-effects, kind="stable")[:VALUES_REPORTED].tolist()
    worst = [titles[index] for index in ranked if effects[index] > max(0.0, effects.max() / EFFECT_RATIO_MAX)]
    return {title: _decode_cell(title, trained.columns, row, features[title]) for title in worst}


def _decode_cell(title: str, columns: Sequence[Column], row: Inputs, indices: Sequence[int]) -> str:
    """Reconstruct a cell's text approximately from the row's features at `indices`."""
    full_scale = 255 if row.dtype == np.uint8 else 1  # features are stored as bytes or as floats
    if any(columns[index][0] == f"{title} is missing" and row[index] for index in indices):
        return "missing"
    name, low, high = columns[indices[0]]
    # A feature is named after its column (`title`) only if the column is numeric. Dates get derived feature names.
    if name != title and full_scale == 1 and (date_match := DATE_FEATURE_NAME.fullmatch(name)):
        scaled = min(
            max(position_in_range(float(row[indices[0]]) / full_scale), -RANGE_MULTIPLE_MAX), RANGE_MULTIPLE_MAX
        )
        value = low + scaled * (high - low)
        return (
            f"about {np.datetime64(round(value), 'D')}" if date_match[1] == "days" else f"{date_match[1]} {value:.3g}"
        )
    if name != title:  # a categorical column is one-hot encoded
        categories = [columns[index][0].removeprefix(f"{title} = ") for index in indices if row[index] > full_scale / 2]
        if not categories:
            return "another word"  # a category that has no feature of its own
        return "missing" if categories[0] == "nothing" else categories[0]
    lower, upper = (0, 1) if full_scale == 255 else (-RANGE_MULTIPLE_MAX, RANGE_MULTIPLE_MAX)
    scaled = min(max(position_in_range(float(row[indices[0]]) / full_scale), lower), upper)
    # Round to the precision of the stored feature, so that the text shows no meaningless digits.
    step = 1 / 255 / 2 if full_scale == 255 else 1e-5 * max(1, abs(scaled)) ** 2
    text = f"{round(low + scaled * (high - low), -ceil(log10((high - low) * step))) + 0.0:.15g}"
    if scaled == lower:
        return f"{text} or less"
    return f"{text} or more" if scaled == upper else text
