"""Tests that a large batch is split into cache-sized micro-batches without changing its gradient."""

import numpy as np
import pytest

from gossip.builtin.models import execution_plan
from gossip.builtin.models import model as models
from gossip.builtin.models.layers import Shape, preset_layers, resolve_layers
from gossip.builtin.models.model import Model, build_model

GREY = (28, 28, 1)
COLOUR = (32, 32, 3)
SMALL = (8, 8, 3)
CLASSES = 10
ARCHITECTURES = {
    "dense": ("dense 40", "relu", "dense classes"),
    "direct": ("conv 6 3x3", "relu", "maxpool 2", "dense classes"),
    "winograd": ("conv 16 3x3 same", "relu", "conv 16 5x5 same", "avgpool 2", "dense classes"),
    "groupnorm": ("conv 4 3x3", "mark a", "conv 4 3x3 same", "groupnorm 2", "add a", "relu", "dense classes"),
}


def make_model(texts: tuple[str, ...], shape: Shape, batch: int, threads: int = 1) -> Model:
    layers = resolve_layers(texts, shape, CLASSES)
    return build_model(layers, [0.5] * shape[2], [0.3] * shape[2], batch=batch, smoothing=0.1, threads=threads)


def micro_batch_size(model: Model) -> int:
    """Return the number of samples that fit into the first thread's workspace."""
    return model._workspaces[0].lane_mask.size


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("batch", [128, 203])
@pytest.mark.parametrize("chain", ARCHITECTURES)
def test_micro_batches_give_gradient_of_whole_batch(
    chain: str, batch: int, threads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With 203 samples, each thread has several micro-batches. The smaller final micro-batch must get less weight."""
    monkeypatch.setattr(models, "MULTITHREAD_MULTIPLICATIONS_MIN", 0)
    monkeypatch.setattr(execution_plan, "L2_CACHE_FLOATS", 0)
    split_model = make_model(ARCHITECTURES[chain], SMALL, batch, threads)
    monkeypatch.setattr(execution_plan, "L2_CACHE_FLOATS", 2**40)
    monkeypatch.setattr(execution_plan, "GROUPS_MAX", batch)
    unsplit_model = make_model(ARCHITECTURES[chain], SMALL, batch)
    assert micro_batch_size(split_model) <= 32 and micro_batch_size(unsplit_model) >= batch

    rng = np.random.default_rng(batch)
    images, labels = rng.integers(0, 256, (batch, *SMALL), np.uint8), rng.integers(0, CLASSES, batch, np.uint16)
    x = unsplit_model.init(1)
    actual, expected = np.full((2, unsplit_model.dim), np.nan, np.float32)
    loss = split_model.loss_and_grad(x, images, labels, actual)
    assert loss == pytest.approx(unsplit_model.loss_and_grad(x, images, labels, expected), rel=1e-6)
    for name, slot in unsplit_model.layout.items():
        part = slice(slot.start, slot.end)
        assert np.linalg.norm(actual[part] - expected[part]) <= 1e-5 * np.linalg.norm(expected[part]), name


@pytest.mark.parametrize(
    ("preset", "shape", "expected"),
    [
        ("mlp", GREY, [32, 128, 128]),
        ("lenet", GREY, [32, 32, 32]),
        ("cifar10-quick", COLOUR, [16, 16, 16]),
        ("cifar", COLOUR, [16, 16, 16]),
        ("resnet20", COLOUR, [32, 128, 256]),
    ],
)
def test_only_batch_normalisation_needs_memory_for_the_whole_batch(
    preset: str, shape: Shape, expected: list[int]
) -> None:
    """`expected` holds the micro-batch sizes for batches of 32, 128 and 256 samples.

    These sizes must be the same on every machine, because they affect rounding and thus reproducibility.
    """
    assert [micro_batch_size(make_model(preset_layers(preset), shape, batch)) for batch in (32, 128, 256)] == expected
