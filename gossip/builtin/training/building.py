"""Builds an experiment's model, and a trainer that works without a network."""

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.freezing import frozen_parameters
from gossip.builtin.models.interface import has_initial_weights
from gossip.builtin.models.model import Model, build_model
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.initial_model import added_labels, inherited_calibration, start_parameters
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset
from gossip.errors import SpecError


def build_experiment_model(experiment: Experiment, threads: int = 1) -> Model:
    """Build the experiment's model, with memory for its largest batch.

    Args:
        experiment: The experiment.
        threads: The number of threads that may compute one gradient.

    Raises:
        SpecError: If the file of initial weights has changed since the experiment was read.
    """
    train = experiment.train
    recipe = experiment.recipe
    model = build_model(
        experiment.layers,
        recipe.mean,
        recipe.std,
        batch=train.batch_max,
        smoothing=train.label_smoothing,
        threads=threads,
        frozen=frozen_parameters(experiment.layers, experiment.model.freeze),
        start=start_parameters(experiment.model, experiment.layers, recipe.classes),
    )
    if added := added_labels(experiment.model, train, recipe):
        model = replace(model, added_labels=added)
    if (calibration := inherited_calibration(experiment.model, train, recipe)) is not None and calibration.offsets:
        return replace(model, start_ratios=np.exp(np.array(calibration.offsets) / calibration.scale, dtype=np.float32))
    return model


def single_node_trainer(experiment: Experiment, dataset: Dataset, indices: NDArray[np.int64]) -> Trainer:
    """Build a single-node trainer for the training samples at `indices`, int64[m], regardless of their shards.

    All random numbers follow from the experiment's seed. Raises SpecError if this machine lacks the model file that the
    experiment starts from.
    """
    model = build_experiment_model(experiment)
    if not has_initial_weights(model):
        raise SpecError("this experiment begins with a model file that is not here: put its path into model.init")
    return Trainer(experiment.train, experiment.seed, model, dataset, indices, order_seed=experiment.seed)


def selected_sample_indices(experiment: Experiment, dataset: Dataset) -> NDArray[np.int64]:
    """Return the sorted indices, int64[m], of the samples that `data.sample` selects for all shards together."""
    return experiment.sample.take(dataset.train_labels, len(experiment.recipe.classes), experiment.seed)
