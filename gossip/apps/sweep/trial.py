"""Trains one trial of a hyperparameter sweep on a single node, and evaluates it on a validation split.

The test set is not used. If settings were chosen by test accuracy, that accuracy would be a biased estimate.

The setting `data.sample` selects a random subset of the training data, such as "10%". The setting `train.samples` is
the length of training: the total number of samples processed.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.apps.sweep.early_stopping import EVALUATIONS
from gossip.builtin.spec import Experiment
from gossip.builtin.training.building import single_node_trainer
from gossip.builtin.training.trainer import Trainer
from gossip.data.sample import Sample
from gossip.data.store import Dataset

# Size of the validation part: a share of the training data, up to a maximum. With 10,000 samples, a difference of a
# tenth of a percentage point is 10 samples.
VALIDATION_SHARE = 0.1
VALIDATION_MAX = 10_000


@dataclass(frozen=True, slots=True, eq=False)
class Split:
    """The training data, split for validation.

    Attributes:
        dataset: The data, with the validation samples in place of the test set.
        train_indices: The int64 indices of the remaining samples.
    """

    dataset: Dataset
    train_indices: NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class TrialEvaluation:
    """One evaluation of a trial. The last uses all validation samples, and earlier ones use a subset."""

    accuracy: float
    loss: float
    samples: int  # the number of training samples processed so far
    is_last: bool


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a trial.

    Attributes:
        end: "finished", "stopped" or "diverged".
        broke_at: The first layer with non-finite values, or "" if unknown.
    """

    end: str
    samples: int
    seconds: float
    broke_at: str


def validation_size(experiment: Experiment) -> int:
    """Return the number of training samples set aside for validation."""
    recipe = experiment.recipe
    size = min(VALIDATION_MAX, round(VALIDATION_SHARE * recipe.train_samples))
    return max(size, len(recipe.classes))


def split(experiment: Experiment, dataset: Dataset) -> Split:
    """Set aside the validation samples, stratified by class.

    The choice depends on the experiment's seed only, so it is the same for all trials of a sweep.
    """
    labels = dataset.train_labels
    validation_subset = Sample(count=validation_size(experiment))
    held_out = validation_subset.take(labels, len(experiment.recipe.classes), experiment.seed)
    train_indices = np.setdiff1d(np.arange(len(labels), dtype=np.int64), held_out, assume_unique=True)
    images = np.ascontiguousarray(dataset.train_images[held_out])
    return Split(Dataset(dataset.train_images, labels, images, labels[held_out], dataset.mean), train_indices)


def training_set_size(experiment: Experiment) -> int:
    """Return the size of a trial's training set: the `data.sample` subset of the data outside the validation split.

    Raises:
        SpecError: If data.sample does not fit the data.
    """
    available = experiment.recipe.train_samples - validation_size(experiment)
    return experiment.sample.size(available, len(experiment.recipe.classes))


def budget(experiment: Experiment, original: Experiment) -> int:
    """Return how many samples a trial processes, so that it trains for as many epochs as the experiment file.

    Args:
        experiment: The trial's experiment.
        original: The experiment as written in the file. Its training length and subset size define the number of
            epochs.
    """
    recipe = original.recipe
    original_size = original.sample.size(recipe.train_samples, len(recipe.classes))
    return max(1, round(experiment.train.samples * training_set_size(experiment) / original_size))


def training_set_indices(experiment: Experiment, data_split: Split, seed: int) -> NDArray[np.int64]:
    """Return the indices of a trial's training set. `seed` selects the subset, and is the same for all trials."""
    labels = data_split.dataset.train_labels[data_split.train_indices]
    return data_split.train_indices[experiment.sample.take(labels, len(experiment.recipe.classes), seed)]


def build_trial_trainer(experiment: Experiment, data_split: Split, seed: int) -> Trainer:
    """Build the trainer for a trial. `seed` selects the training subset, and is the same for all trials."""
    return single_node_trainer(experiment, data_split.dataset, training_set_indices(experiment, data_split, seed))


def run_trial(
    trainer: Trainer,
    samples: int,
    on_evaluation: Callable[[TrialEvaluation], Any],
    is_stopped: Callable[[], bool],
    is_balanced: bool = False,
) -> Outcome:
    """Train one trial and return its outcome.

    Args:
        trainer: The trial's trainer.
        samples: How many samples to process. The learning rate schedule spans exactly these.
        on_evaluation: Called after each evaluation.
        is_stopped: Checked before every step. True stops the trial.
        is_balanced: Report balanced accuracy if the validation classes are imbalanced.
    """
    started_at = time.perf_counter()
    evaluations = 0

    def outcome(end: str) -> Outcome:
        return Outcome(end, trainer.samples, round(time.perf_counter() - started_at, 3), trainer.non_finite_layer)

    while trainer.samples < samples:
        if is_stopped():
            return outcome("stopped")
        trainer.progress = trainer.samples / samples
        if not math.isfinite(trainer.step()):
            return outcome("diverged")
        if trainer.samples * EVALUATIONS >= (evaluations + 1) * samples:  # the next evenly spaced evaluation is due
            evaluations = min(EVALUATIONS, trainer.samples * EVALUATIONS // samples)
            evaluation = _evaluate(trainer, evaluations == EVALUATIONS, is_balanced)
            if not math.isfinite(evaluation.loss):
                return outcome("diverged")
            on_evaluation(evaluation)
    return outcome("finished")


def _evaluate(trainer: Trainer, is_last: bool, is_balanced: bool) -> TrialEvaluation:
    evaluation = trainer.evaluate(full=is_last)
    accuracy = evaluation.balanced if is_balanced and evaluation.balanced is not None else evaluation.accuracy
    return TrialEvaluation(accuracy, evaluation.loss, trainer.samples, is_last)
