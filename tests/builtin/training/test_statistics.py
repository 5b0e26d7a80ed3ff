"""Tests that batch normalisation's running statistics are averaged between nodes, and included in model downloads.

test_optimizer.py checks that optimizers do not train the running statistics.
"""

import math

import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.layout import named_parameters
from gossip.builtin.models.model import Model, build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset
from gossip.swarm.mixing.replica import exchange
from tests.builtin.training.downloading import download

RECIPE = find_recipe("glyphs")
LAYERS = resolve_layers(
    ("conv 16 3x3 same stride 2 nobias", "batchnorm", "relu", "conv 16 3x3 same stride 2 nobias", "batchnorm", "relu",
     "avgpool all", "dense classes"),
    RECIPE.shape, 10,
)  # fmt: skip


@pytest.fixture(scope="module")
def glyphs() -> Dataset:
    return load_dataset(RECIPE)


def make_trainer(dataset: Dataset, order_seed: int) -> Trainer:
    """Return a trainer on odd digits for an odd seed, or else on even digits, so that batch statistics differ."""
    model = build_model(LAYERS, RECIPE.mean, RECIPE.std, batch=32)
    shard = np.flatnonzero(dataset.train_labels % 2 == order_seed % 2)
    spec = TrainSpec(learning_rate=0.05, warmup=0.0, weight_decay=0.001, clip=5.0)
    trainer = Trainer(spec, 1, model, dataset, shard, order_seed=order_seed)
    trainer.begin(ramp_steps=0)
    return trainer


def running_statistics(trainer: Trainer) -> np.ndarray:
    assert isinstance(trainer.model, Model)
    parameters = named_parameters(trainer.x, trainer.model.layout)
    return np.concatenate([parameters[name] for name, slot in trainer.model.layout.items() if slot.is_statistic])


def trained_pair(dataset: Dataset, with_exchanges: bool) -> tuple[Trainer, Trainer]:
    first, second = make_trainer(dataset, 1), make_trainer(dataset, 2)
    for step in range(200):
        first.step()
        second.step()
        if with_exchanges and step % 2:
            offerer, responder = (first, second) if step % 4 == 3 else (second, first)
            assert exchange(offerer.replica, responder.replica, 0.5) is not None
    return first, second


@pytest.fixture(scope="module")
def mixed_pair(glyphs: Dataset) -> tuple[Trainer, Trainer]:
    """Two trainers that have trained and averaged their models. Tests must not change them."""
    return trained_pair(glyphs, True)


@pytest.mark.soak
def test_exchanges_average_running_statistics(glyphs: Dataset, mixed_pair: tuple[Trainer, Trainer]) -> None:
    """The momentum of running statistics must also stay 0."""
    isolated_pair = trained_pair(glyphs, False)
    gaps = [
        np.abs(running_statistics(first) - running_statistics(second)).mean()
        for first, second in (isolated_pair, mixed_pair)
    ]
    assert gaps[1] < 0.5 * gaps[0]
    for trainer in mixed_pair:
        assert isinstance(trainer.model, Model)
        momentum = named_parameters(trainer.optimizer.arrays["momentum"], trainer.model.layout)
        for name, slot in trainer.model.layout.items():
            assert bool(momentum[name].any()) is not slot.is_statistic
        variances = [p for n, p in named_parameters(trainer.x, trainer.model.layout).items() if n.endswith("variance")]
        assert min(variance.min() for variance in variances) > -0.05
        assert math.isfinite(trainer.evaluate_probe().loss)


def test_newcomer_downloads_running_statistics(glyphs: Dataset, mixed_pair: tuple[Trainer, Trainer]) -> None:
    """After an 8-bit download and no training, the newcomer's held-out loss is close to the donor's."""
    donor, _ = mixed_pair
    newcomer = make_trainer(glyphs, 3)
    untrained = newcomer.evaluate_probe()
    download(newcomer, donor)
    newcomer.accept_download()
    assert np.abs(running_statistics(newcomer) - running_statistics(donor)).max() <= np.abs(donor.x).max() / 127
    assert newcomer.evaluate_probe().loss < donor.evaluate_probe().loss + 0.1 < untrained.loss


def test_negative_variance_is_harmless_and_recovers(glyphs: Dataset, mixed_pair: tuple[Trainer, Trainer]) -> None:
    """Rounding in an exchange can make a variance near 0 negative."""
    trainer = make_trainer(glyphs, 1)
    trainer.restore(mixed_pair[0].state())
    assert isinstance(trainer.model, Model)
    variance = named_parameters(trainer.x, trainer.model.layout)["1.batchnorm.variance"]
    variance[:2] = -0.01
    assert math.isfinite(trainer.evaluate_probe().loss)
    losses = [trainer.step() for _ in range(60)]
    assert math.isfinite(sum(losses)) and variance.min() >= 0
