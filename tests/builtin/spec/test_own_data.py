"""Tests for the model and training settings that are suggested for a user's arrays."""

from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.spec.own_data import experiment_for
from gossip.errors import DataError


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path))


LABELS = np.arange(12) % 2


@pytest.mark.parametrize("side", [1, 7, 8, 9, 10, 13, 28, 33, 50, 63])
def test_suggested_model_accepts_every_image_size(side: int) -> None:
    images = np.random.RandomState(1).randint(0, 256, (12, side, side + 1, 3), np.uint8)
    experiment = experiment_for(images, LABELS)
    assert experiment.recipe.shape == (side, side + 1, 3) and experiment.layers


@pytest.mark.parametrize(("nodes", "samples"), [(1, 20_000), (4, 40_000), (256, 100_000)])
def test_small_dataset_training_length_grows_with_nodes(nodes: int, samples: int) -> None:
    """Each node needs enough steps to converge.

    With half as many samples and larger batches, four nodes with different classes lost 7 points of accuracy.
    """
    images = np.random.RandomState(1).randint(0, 256, (12, 10, 10, 3), np.uint8)
    train = experiment_for(images, LABELS, nodes).train
    assert (train.samples, train.batch, train.weight_decay) == (samples, 16, 0.003)


def test_large_dataset_gets_forty_epochs_and_larger_batches() -> None:
    images = np.random.RandomState(1).randint(0, 256, (2_000, 3, 3), np.uint8)
    experiment = experiment_for(images, np.arange(2_000) % 2)
    assert (experiment.train.samples, experiment.train.batch) == (40 * experiment.recipe.train_samples, 32)


def test_two_dimensional_array_is_read_as_table() -> None:
    """A row of four numbers must not be read as a 2 x 2 image."""
    rows = np.linspace([0, 10, -1, 5], [0.5, 2000, 1, 5], 12)
    experiment = experiment_for(rows, LABELS)
    assert experiment.recipe.shape == (1, 4, 1) and experiment.model.layers[0] == "dense 64"


def test_invalid_arrays_raise_descriptive_errors() -> None:
    images = np.zeros((12, 4, 4), np.uint8)
    with pytest.raises(DataError, match="label with the index 3 is missing"):
        experiment_for(images, [0, 1, 0, None, *LABELS[4:]])
    with pytest.raises(DataError, match="images of different sizes"):
        experiment_for([*images[1:].tolist(), [[0] * 4] * 5], LABELS)
