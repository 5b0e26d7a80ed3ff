"""Tests that batches are augmented only in training, and are reproducible after a restart."""

import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.batches import Batches
from gossip.builtin.training.trainer import Trainer
from gossip.data.augmentation import Augmentation
from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset

RECIPE = find_recipe("glyphs")
LAYERS = resolve_layers(("dense 16", "relu", "dense classes"), RECIPE.shape, 10)


@pytest.fixture(scope="module")
def glyphs() -> Dataset:
    return load_dataset(RECIPE)


def make_trainer(dataset: Dataset, *augment: str) -> Trainer:
    model = build_model(LAYERS, RECIPE.mean, RECIPE.std)
    return Trainer(TrainSpec(augment=augment), 1, model, dataset, np.arange(300), order_seed=9)


def test_without_augmentation_a_batch_is_the_picked_samples(glyphs: Dataset) -> None:
    batches, reference = (
        Batches(glyphs, np.arange(50, 90), batch_max=64, order_seed=3, augmentation=Augmentation()) for _ in range(2)
    )
    for batch in (64, 7, 33):
        indices = reference.sampler.next_batch(batch)
        images, labels = batches.next(batch, 0)
        assert (images == glyphs.train_images[indices]).all() and (labels == glyphs.train_labels[indices]).all()


def test_padding_has_the_mean_colour(glyphs: Dataset) -> None:
    """The model subtracts the mean colour, so such padding becomes about 0.

    Four of the nine possible vertical shifts move an image down, and so fill its top row with padding.
    """
    images, _ = Batches(glyphs, np.arange(100), batch_max=64, order_seed=3, augmentation=Augmentation(margin=4)).next(
        64, 0
    )
    mean = round(255 * RECIPE.mean[0])
    assert 0.25 < (images[:, 0] == mean).all((1, 2)).mean() < 0.65


def test_evaluation_is_not_augmented(glyphs: Dataset) -> None:
    plain, augmented = make_trainer(glyphs), make_trainer(glyphs, "flip", "crop 4")
    assert plain.evaluate_probe().loss == augmented.evaluate_probe().loss
    assert [part.loss for part in plain.evaluate_in_slices()] == [p.loss for p in augmented.evaluate_in_slices()]
    assert plain.step() != augmented.step()


def test_restored_trainer_draws_the_same_batches(glyphs: Dataset) -> None:
    trainer = make_trainer(glyphs, "flip", "crop 3")
    for _ in range(7):
        trainer.step()
    state = trainer.state()
    expected = [trainer.step() for _ in range(15)]
    restored = make_trainer(glyphs, "flip", "crop 3")
    restored.restore(state)
    assert [restored.step() for _ in range(15)] == expected
