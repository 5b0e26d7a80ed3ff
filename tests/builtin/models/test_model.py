"""Tests a model's initialisation, training and layout. Its gradients are tested in tests/builtin/kernels/test_step.py.

`x` is the flat vector of all model parameters.
"""

import subprocess
import sys

import numpy as np
import pytest

from gossip.builtin.kernels import optimizer
from gossip.builtin.models.layers import Shape, preset_layers, resolve_layers
from gossip.builtin.models.layout import named_parameters
from gossip.builtin.models.model import Model, build_model

CONVNET = ("conv 8 3x3 same", "relu", "maxpool 2", "conv 8 3x3", "relu", "dense 16", "relu", "dense classes")


def make_model(texts: tuple[str, ...], shape: Shape, classes: int) -> Model:
    return build_model(resolve_layers(texts, shape, classes), [0.5] * shape[2], [0.3] * shape[2])


def bar_images(seed: int, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Noisy 8x8 images with one bright bar: class 0 has a row, class 1 a column, class 2 the diagonal."""
    rng = np.random.default_rng(seed)
    images = rng.integers(0, 160, (count, 8, 8, 1), np.uint8)
    labels = rng.integers(0, 3, count, np.uint8)
    for image, label, position in zip(images, labels, rng.integers(0, 8, count), strict=True):
        if label == 2:
            image[np.arange(8), np.roll(np.arange(8), position)] = 255
        else:
            image[(position, slice(None)) if label == 0 else (slice(None), position)] = 255
    return images, labels


@pytest.mark.parametrize("texts", [preset_layers("mlp"), CONVNET], ids=["mlp", "convnet"])
def test_model_learns_to_classify_bar_images(texts: tuple[str, ...]) -> None:
    """Trains end to end with a batch size that is not a multiple of 16, and evaluates on unseen samples."""
    images, labels = bar_images(1, 3000)
    unseen_images, unseen_labels = bar_images(2, 500)
    model = make_model(texts, (8, 8, 1), 3)
    x = model.init(3)
    gradient, momentum = np.zeros((2, model.dim), np.float32)
    untrained = model.evaluate(x, unseen_images, unseen_labels)
    rng = np.random.default_rng(4)
    for _ in range(600):
        indices = rng.integers(0, 3000, 30)
        model.loss_and_grad(x, images[indices], labels[indices], gradient)
        optimizer.sgd(model.segments, x, gradient, momentum, 0.03, 0.9, 1e-4, False)
    trained = model.evaluate(x, unseen_images, unseen_labels)
    assert untrained.accuracy < 0.6 and trained.accuracy > 0.95
    assert trained.loss < 0.2 * untrained.loss


def test_batch_loss_is_the_training_loss_without_a_backward_pass() -> None:
    block = ("mark shortcut", "conv 4 3x3 same", "batchnorm", "add shortcut", "relu")
    model = make_model(("conv 4 3x3 same", "batchnorm", "relu", *block, "dense classes"), (8, 8, 1), 3)
    images, labels = bar_images(1, 30)
    x = model.init(3)
    before, scratch, after = np.zeros((3, model.dim), np.float32)
    loss = model.loss_and_grad(x, images, labels, before)
    assert model.batch_loss(x, images, labels, scratch) == loss
    assert not named_parameters(scratch, model.layout)["0.conv.weight"].any()
    model.loss_and_grad(x, images, labels, after)
    assert np.array_equal(before, after) and named_parameters(after, model.layout)["0.conv.weight"].any()


def test_init_is_determined_by_seed() -> None:
    """All nodes derive the same initial parameters from a shared seed, so the parameters need not be sent."""
    model = make_model(preset_layers("lenet"), (28, 28, 1), 10)
    assert np.array_equal(model.init(7), model.init(7))
    assert not np.array_equal(model.init(7), model.init(8))


def test_init_uses_he_variance_and_zero_biases() -> None:
    """He et al. 2015: variance 2 / inputs keeps activations alive through relus; biases start at 0."""
    model = make_model(preset_layers("mlp"), (28, 28, 1), 10)
    parameters = named_parameters(model.init(1), model.layout)
    assert parameters["0.dense.weight"].std() == pytest.approx(np.sqrt(2 / 784), rel=0.02)
    assert not parameters["0.dense.bias"].any()
    images = np.random.default_rng(1).integers(0, 256, (200, 28, 28, 1), np.uint8)
    labels = np.zeros(200, np.uint8)
    assert 1 < model.evaluate(model.init(1), images, labels).loss < 5


def test_layout_covers_the_vector_without_gaps() -> None:
    """Model files are written from this layout, so it must contain every parameter exactly once."""
    model = make_model(CONVNET, (8, 8, 2), 3)
    assert list(model.layout) == [
        *("0.conv.weight", "0.conv.bias", "3.conv.weight", "3.conv.bias"),
        *("5.dense.weight", "5.dense.bias", "7.dense.weight", "7.dense.bias"),
    ]
    slots = list(model.layout.values())
    assert [slot.start for slot in slots] == [0] + [slot.end for slot in slots[:-1]]
    assert slots[-1].end == model.dim == sum(layer.parameters for layer in model.layers)
    assert model.layout["3.conv.weight"].shape == (8, 3, 3, 8)
    assert model.layout["5.dense.weight"].shape == (16, 2 * 2 * 8)


def test_named_parameters_are_views() -> None:
    """Loading a model writes into `x` through these arrays. With copies, the loaded values would be silently lost."""
    model = make_model(CONVNET, (8, 8, 1), 3)
    x = np.zeros(1024 + model.dim, np.float32)
    named_parameters(x, model.layout)["7.dense.bias"][:] = 1
    assert x.sum() == 3 and x[model.dim - 3 : model.dim].all()


def test_evaluating_in_parts_matches_evaluating_at_once() -> None:
    """The trainer splits a large test set, so that it can answer peers in between."""
    model = make_model(CONVNET, (8, 8, 1), 3)
    images, labels = bar_images(5, 100)
    x = model.init(5)
    full_evaluation = model.evaluate(x, images, labels)
    parts = [model.evaluate(x, images[part], labels[part]) for part in (slice(0, 37), slice(37, 100))]
    assert np.array_equal(full_evaluation.predictions, np.concatenate([part.predictions for part in parts]))
    assert full_evaluation.loss == pytest.approx((37 * parts[0].loss + 63 * parts[1].loss) / 100)


def test_layer_parser_imports_neither_numba_nor_numpy() -> None:
    """`gossip check` reads spec files; it should not wait for a compiler to load."""
    code = "import sys, gossip.builtin.models.layers; sys.exit('numpy' in sys.modules or 'numba' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0


def test_running_statistics_follow_all_trainable_parameters() -> None:
    """Statistics change on a different scale than weights, so they should not share a quantisation block."""
    model = make_model(preset_layers("resnet20"), (32, 32, 3), 10)
    kinds = [slot.is_statistic for slot in model.layout.values()]
    assert kinds == sorted(kinds) and any(kinds)
    ends = [slot.end for slot in model.layout.values()]
    assert [slot.start for slot in model.layout.values()] == [0, *ends[:-1]] and ends[-1] == model.dim
