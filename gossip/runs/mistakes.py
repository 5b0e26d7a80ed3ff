"""What a model gets wrong on held-out samples: which classes it confuses, and the mistakes that it is surest of.

Those are worth inspecting. Often the label is wrong, or the sample shows what the model lacks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil, log10
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.sources.features import source_of
from gossip.data.sources.scaling import Column, share_of
from gossip.data.sources.table import DATED
from gossip.data.store import Dataset
from gossip.runs.trained_model import TrainedModel

MISTAKES_MAX = 100  # described with all that is known of them
VALUES_TOLD = 3  # of a table's row
LEAST_SHARE = 5  # a value is told if it misleads the model at least a fifth as much as the worst
FAR = 100  # widths of a column's range; a feature tells numbers beyond that only roughly
OTHERS, TRIED_MAX = 16, 2_000  # rows to compare a column with; and fewer in a wide table, which would take seconds


@dataclass(frozen=True, slots=True)
class Mistake:
    """A held-out sample that the model takes for one of another class.

    sample: its place among the held-out ones, from 0. name: of its file or row; "" where this machine does not know.
    label, answer: indices into the model's classes. probability: of the answer. values: of a table's row, what misleads
    the model most, by column.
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

    def told(self, classes: Sequence[str]) -> dict[str, Any]:
        """As plain data."""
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
    """How a model did. confusion: int64[true class, predicted class]. mistakes: the surest first."""

    accuracy: float
    loss: float
    confusion: NDArray[np.int64]
    mistakes: tuple[Mistake, ...]


def examine(trained: TrainedModel, dataset: Dataset, labels: NDArray[np.uint16], most: int) -> Examination:
    """Try a model on the held-out samples. labels: theirs, as indices into the model's classes.

    most: how many mistakes to describe.
    """
    images = dataset.test_images
    evaluation = trained.evaluate(images, labels)
    confusion = np.zeros((len(trained.classes), len(trained.classes)), np.int64)
    np.add.at(confusion, (labels, evaluation.predictions), 1)
    wrong, sure = np.flatnonzero(evaluation.predictions != labels), np.empty(0, np.float32)
    if wrong.size:
        sure = trained.predict(images[wrong])[1][np.arange(len(wrong)), evaluation.predictions[wrong]]
    order = np.argsort(-sure, kind="stable")[:most]
    features = _features_by_column(trained.columns)
    mistakes: list[Mistake] = []
    for sample, probability in zip(wrong[order].tolist(), sure[order].tolist(), strict=True):
        name = dataset.test_names[sample] if dataset.test_names else ""
        mistake = Mistake(sample, name, int(labels[sample]), int(evaluation.predictions[sample]), probability, {})
        if features and len(mistakes) < MISTAKES_MAX:
            mistake = replace(mistake, values=_misleading_values(trained, images, mistake, features))
        mistakes.append(mistake)
    return Examination(evaluation.accuracy, evaluation.loss, confusion, tuple(mistakes))


# -- Rows of a table -------------------------------------------------------------------------------------------------


def _features_by_column(columns: Sequence[Column]) -> dict[str, list[int]]:
    """For each column of the table, the indices of the features that it became; {} for pictures."""
    names = [name for name, _, _ in columns]
    found: dict[str, list[int]] = {}
    for index, name in enumerate(names):
        found.setdefault(source_of(name, names), []).append(index)
    return found


def _misleading_values(
    trained: TrainedModel, images: Inputs, mistake: Mistake, features: dict[str, list[int]]
) -> dict[str, str]:
    """The values of a row that speak most for the wrong answer, by column.

    Each column in turn gets the values of some other rows: the more the wrong answer then loses against the right one,
    the more the row's own value misleads the model.
    """
    flat, titles = images.reshape(len(images), -1), list(features)
    count = min(len(flat), max(1, min(OTHERS, TRIED_MAX // len(titles))))
    row, others = flat[mistake.sample], flat[np.linspace(0, len(flat) - 1, count).astype(int)]
    rows = np.tile(row, (len(titles), count, 1))
    for changed, indices in zip(rows, features.values(), strict=True):
        changed[:, indices] = others[:, indices]
    logits = trained.network.logits(trained.found.x, np.vstack([row, *rows]).reshape(-1, *trained.shape))
    lead = logits[:, mistake.answer] - logits[:, mistake.label]
    misled = lead[0] - lead[1:].reshape(len(titles), count).mean(axis=1)
    ranked = np.argsort(-misled, kind="stable")[:VALUES_TOLD].tolist()
    worst = [titles[place] for place in ranked if misled[place] > max(0.0, misled.max() / LEAST_SHARE)]
    return {title: _value(title, trained.columns, row, features[title]) for title in worst}


def _value(title: str, columns: Sequence[Column], row: Inputs, places: Sequence[int]) -> str:
    """A cell as far as the row's features or pixels tell it. places: of those that the column became."""
    white = 255 if row.dtype == np.uint8 else 1
    if any(columns[place][0] == f"{title} is missing" and row[place] for place in places):
        return "missing"
    name, low, high = columns[places[0]]
    if name != title and white == 1 and (dated := DATED.fullmatch(name)):
        share = min(max(share_of(float(row[places[0]]) / white), -FAR), FAR)
        value = low + share * (high - low)
        return f"about {np.datetime64(round(value), 'D')}" if dated[1] == "days" else f"{dated[1]} {value:.3g}"
    if name != title:  # a column of words has a number for each of them
        words = [columns[place][0].removeprefix(f"{title} = ") for place in places if row[place] > white / 2]
        return "another word" if not words else "missing" if words[0] == "nothing" else words[0]
    least, most = (0, 1) if white == 255 else (-FAR, FAR)
    share = min(max(share_of(float(row[places[0]]) / white), least), most)
    step = 1 / 255 / 2 if white == 255 else 1e-5 * max(1, abs(share)) ** 2  # no more digits than the row can tell
    text = f"{round(low + share * (high - low), -ceil(log10((high - low) * step))) + 0.0:.15g}"
    return f"{text} or less" if share == least else f"{text} or more" if share == most else text
