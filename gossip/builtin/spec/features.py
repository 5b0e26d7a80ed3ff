"""Computes the features for an experiment that combines an image data set with a backbone.

Loading an experiment does not compute its features, so callers must call `with_features` before training. Other
machines download the features from this machine, because different CPUs do not produce bit-identical results.
"""

import hashlib
from collections.abc import Callable

import msgspec
import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones.catalog import find_backbone
from gossip.builtin.spec.experiment import Experiment
from gossip.builtin.spec.own_data import Preparation, Prepared
from gossip.builtin.spec.photos import expected_seconds, with_backbone
from gossip.data.chunks import RECIPE
from gossip.data.sample import Sample
from gossip.data.sources.preparing import Report
from gossip.data.sources.source import Item, Pixels, Source
from gossip.data.store import load_dataset


class Features:
    """Sets up feature extraction for the images that an experiment's data.sample selects. Raises DataError."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        recipe = experiment.recipe
        self._backbone = find_backbone(experiment.model.backbone)
        dataset = load_dataset(recipe, experiment.node.data_dir)
        classes = recipe.classes
        train_indices = experiment.sample.take(dataset.train_labels, len(classes), experiment.seed)
        test_indices = _stratified_indices(
            dataset.test_labels, experiment.recipe_trained_on.test_samples, len(classes), experiment.seed
        )
        # An item's third field tells whether the image is held out.
        names = dataset.test_names or [f"held-out image {number}" for number in range(len(dataset.test_labels))]
        items = [Item(f"image {number}", classes[dataset.train_labels[number]], False) for number in train_indices]
        items += [Item(names[number], classes[dataset.test_labels[number]], True) for number in test_indices]
        self._images = Source(
            items, Pixels(np.concatenate([dataset.train_images[train_indices], dataset.test_images[test_indices]]))
        )
        fingerprint = hashlib.sha256(
            msgspec.json.encode((recipe, train_indices.tolist(), test_indices.tolist()))
        ).digest()
        # The job that computes the features and writes them as a data set.
        self.preparation = Preparation(
            with_backbone(self._images, self._backbone), recipe.name, fingerprint, classes=classes
        )

    def seconds(self) -> float:
        """Estimate the time to compute the uncached features. This does not need the backbone's weights."""
        return expected_seconds(self._images, self._backbone)

    def experiment_for_prepared(self, prepared: Prepared) -> Experiment:
        """Return the experiment that trains on the prepared features."""
        experiment = self._experiment.on_features(prepared.recipe, str(prepared.folder / RECIPE))
        # data_dir pointed to the images, which are no longer needed.
        return msgspec.structs.replace(experiment, node=msgspec.structs.replace(experiment.node, data_dir=""))


def with_features(
    experiment: Experiment,
    say: Callable[[str], object] = lambda text: None,
    report: Report = lambda done, total: None,
) -> Experiment:
    """Return the experiment ready to train, computing and caching its backbone features if necessary.

    Args:
        experiment: Any experiment.
        say: Called with messages for the user, including the expected time.
        report: Called with the number of finished images and the total.

    Raises:
        GossipError: If the data or the backbone cannot be loaded.
    """
    if not experiment.lacks_features:
        return experiment
    if experiment.note:
        say(experiment.note)
    features = Features(experiment)
    full_set = experiment.recipe
    subset = experiment.recipe_trained_on
    if subset.train_samples < full_set.train_samples:
        say(
            f"a sample of {full_set.name}: {subset.train_samples:,} of {full_set.train_samples:,} "
            "images to train on, and "
            f"{subset.test_samples:,} of {full_set.test_samples:,} held out"
        )
    return features.experiment_for_prepared(features.preparation.result(say, report))


def _stratified_indices(labels: NDArray[np.uint16], count: int, classes: int, seed: int) -> NDArray[np.int64]:
    return (Sample(count=count) if count < len(labels) else Sample()).take(labels, classes, seed)
