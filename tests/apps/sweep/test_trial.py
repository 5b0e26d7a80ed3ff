"""Tests one trial of a hyperparameter sweep: its validation split, training length and possible outcomes.

The setting `data.sample` selects a subset of the training data. A trial's "budget" is the total number of samples that
it processes.
"""

from pathlib import Path

import numpy as np
import pytest

from gossip.apps.sweep.early_stopping import EVALUATIONS
from gossip.apps.sweep.trial import (
    TrialEvaluation,
    budget,
    build_trial_trainer,
    run_trial,
    split,
    training_set_indices,
    training_set_size,
    validation_size,
)
from gossip.builtin.spec import Experiment, load
from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset
from gossip.errors import SpecError

# The size of the training set of "glyphs", a synthetic data set of digits.
GLYPH_COUNT = 12_000


def experiment(tmp_path: Path, **changes: object) -> Experiment:
    """Load a small experiment with overrides. A keyword such as `train__batch` sets the key train.batch."""
    path = tmp_path / "small.toml"
    path.write_text('[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n[train]\nsamples = 120_000\n')
    return load(path, {key.replace("__", "."): value for key, value in changes.items()})


@pytest.fixture(scope="module")
def dataset() -> Dataset:
    """Load the synthetic glyphs data set."""
    return load_dataset(find_recipe("glyphs"))


def test_validation_split_is_stratified_and_never_trained_on(tmp_path: Path, dataset: Dataset) -> None:
    """No trial may train on validation samples, whatever its subset and seed."""
    base = experiment(tmp_path)
    data_split = split(base, dataset)
    assert len(data_split.dataset.test_labels) == validation_size(base) == GLYPH_COUNT // 10
    held_out = np.setdiff1d(np.arange(GLYPH_COUNT), data_split.train_indices)
    assert np.array_equal(data_split.dataset.test_images, dataset.train_images[held_out])
    train_counts = np.bincount(dataset.train_labels)
    validation_counts = np.bincount(data_split.dataset.test_labels)
    assert np.abs(validation_counts - train_counts / 10).max() <= 1
    for changes in ({}, {"data__sample": "10%"}, {"seed": 5, "data__sample": 600}):
        trial = experiment(tmp_path, **changes)
        indices = training_set_indices(trial, data_split, base.seed)
        assert len(indices) == training_set_size(trial) and set(indices) <= set(data_split.train_indices)


def test_split_keeps_the_mean_used_for_augmentation_padding(tmp_path: Path, dataset: Dataset) -> None:
    assert dataset.mean and split(experiment(tmp_path), dataset).dataset.mean == dataset.mean


def test_trials_with_other_seeds_train_on_the_same_samples(tmp_path: Path, dataset: Dataset) -> None:
    """Seeds should vary the initialisation and the batch order, not the training set."""
    data_split = split(experiment(tmp_path), dataset)
    indices = [
        training_set_indices(experiment(tmp_path, data__sample=500, seed=seed), data_split, 1) for seed in (1, 2)
    ]
    assert np.array_equal(*indices)


def test_trial_runs_as_many_epochs_as_the_file_asks_for(tmp_path: Path) -> None:
    """If the sweep selects a subset, the budget shrinks in proportion, so the number of epochs stays the same.

    If the experiment file itself selects the subset, the file's train.samples already accounts for it. In both cases,
    the validation split removes a further 10%.
    """
    full_experiment = experiment(tmp_path)
    assert budget(full_experiment, full_experiment) == 120_000 * 9 // 10
    assert budget(experiment(tmp_path, data__sample="10%"), full_experiment) == 10_800
    small = experiment(tmp_path, data__sample="10%")
    assert budget(small, small) == 108_000


def test_trial_is_evaluated_twelve_times_and_last_on_all_samples(tmp_path: Path, dataset: Dataset) -> None:
    base = experiment(tmp_path, train__batch=50)
    data_split = split(base, dataset)

    def train() -> tuple[list[TrialEvaluation], str, int]:
        evaluations: list[TrialEvaluation] = []
        outcome = run_trial(build_trial_trainer(base, data_split, 1), 12_010, evaluations.append, lambda: False)
        return evaluations, outcome.end, outcome.samples

    evaluations, end, samples = train()
    assert (end, samples, len(evaluations)) == ("finished", 12_050, EVALUATIONS)
    assert [evaluation.is_last for evaluation in evaluations] == [False] * (EVALUATIONS - 1) + [True]
    # The final accuracy is a multiple of 1/1200, because it is measured on all 1,200 validation samples.
    assert evaluations[-1].accuracy > 0.7 and round(evaluations[-1].accuracy * 1200, 6).is_integer()
    assert train() == (evaluations, end, samples)


def test_budget_of_one_step_is_evaluated_once(tmp_path: Path, dataset: Dataset) -> None:
    base = experiment(tmp_path)
    evaluations: list[TrialEvaluation] = []
    assert (
        run_trial(build_trial_trainer(base, split(base, dataset), 1), 1, evaluations.append, lambda: False).end
        == "finished"
    )
    assert [evaluation.is_last for evaluation in evaluations] == [True]


def test_diverged_trial_returns_an_outcome(tmp_path: Path, dataset: Dataset) -> None:
    """Divergence is a valid result, not an error: the learning rate is too high."""
    base = experiment(tmp_path, train__learning_rate=100, model__preset="lenet", train__warmup=0)
    outcome = run_trial(
        build_trial_trainer(base, split(base, dataset), 1), 120_000, lambda evaluation: None, lambda: False
    )
    assert outcome.end == "diverged" and 0 < outcome.samples < 120_000


def test_trial_can_be_stopped_between_steps(tmp_path: Path, dataset: Dataset) -> None:
    base = experiment(tmp_path)
    stop_flags = iter([False, False, True])
    outcome = run_trial(
        build_trial_trainer(base, split(base, dataset), 1), 120_000, lambda evaluation: None, lambda: next(stop_flags)
    )
    # Two steps ran, with the default batch size of 32.
    assert (outcome.end, outcome.samples) == ("stopped", 64)


def test_subset_larger_than_training_split_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="at most 10,800"):
        training_set_size(experiment(tmp_path, data__sample=11_000))
