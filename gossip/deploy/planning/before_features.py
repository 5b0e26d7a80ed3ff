"""Lets `gossip plan` time an experiment whose input features have not been computed yet.

The features are the outputs of a frozen, pretrained backbone for each image. This module also estimates how long
computing them will take.
"""

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.spec import Experiment
from gossip.builtin.spec.features import Features
from gossip.builtin.spec.members_data import Own, in_form
from gossip.data.recipes import Recipe
from gossip.data.store import Dataset, load_dataset
from gossip.util.units import duration


def data_to_measure_on(experiment: Experiment) -> tuple[Experiment, Dataset, dict[str, Any]]:
    """Prepare the data on which `gossip plan` times an experiment.

    Random features stand in for missing ones, since steps and exchanges cost the same with them.

    Returns:
        The experiment as it will train, its data set, and a description of the features that must be computed first ({}
        if there are none). In that dict, "photos" is the number of images, and "seconds" is the estimated compute time.

    Raises:
        GossipError: If the data cannot be loaded.
    """
    if experiment.lacks_features:
        features = Features(experiment)
        recipe = experiment.recipe_trained_on
        if (prepared := features.preparation.cached_result()) is None:
            photos = recipe.train_samples + recipe.test_samples
            pending = {"backbone": recipe.backbone, "photos": photos, "seconds": features.seconds()}
            stand_in = Dataset(
                *_random_features(recipe, recipe.train_samples), *_random_features(recipe, recipe.test_samples)
            )
            return experiment.on_features(recipe, ""), stand_in, pending
        experiment = features.experiment_for_prepared(prepared)
    folder = experiment.node.data_dir
    if experiment.recipe.is_own and folder:  # the user's own photos or table: convert them as a node would
        folder = str(in_form(Own(data=Path(folder), without_epsilon=True), experiment.recipe).folder)
    return experiment, load_dataset(experiment.recipe, folder), {}


def feature_lines(estimate: dict[str, Any]) -> list[str]:
    """Format the part of a plan about computing features. Return [] if none need computing."""
    if not (features := estimate.get("features")):
        return []
    return [
        f"features {duration(max(1, features['seconds']))} on this machine, once, before the run:",
        f"         {features['photos']:,} images through {features['backbone']}; timed with random features",
    ]


def _random_features(recipe: Recipe, count: int) -> tuple[NDArray[np.float32], NDArray[np.uint16]]:
    """Return unit-norm features float32[count, 1, F, 1], clustered by class, and labels uint16[count]."""
    rng = np.random.default_rng(0)
    classes = len(recipe.classes)
    width = recipe.shape[1]
    labels = (np.arange(count) % classes).astype(np.uint16)
    features = rng.standard_normal((count, width), np.float32)
    for label, centre in enumerate(rng.standard_normal((classes, width), np.float32)):
        features[label::classes] += centre
    features /= np.sqrt(np.einsum("ij,ij->i", features, features))[:, None]
    return features.reshape(count, *recipe.shape), labels
