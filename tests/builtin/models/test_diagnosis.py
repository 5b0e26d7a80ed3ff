"""Tests that a non-finite loss is attributed to the first faulty layer.

`x` is the flat vector of all model parameters. The layer "mark NAME" saves an activation, and "add NAME" adds it back
as a residual connection.
"""

import math

import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.layout import named_parameters
from gossip.builtin.models.model import Model, build_model

LAYER_SPECS = (
    *("conv 16 3x3 same", "batchnorm", "relu", "mark a", "conv 16 3x3 same nobias", "groupnorm 4", "add a", "relu"),
    *("maxpool 2", "conv 16 3x3 same", "relu", "dense 20", "relu", "dense classes"),
)


def model_and_batch() -> tuple[Model, np.ndarray, np.ndarray, np.ndarray]:
    rng = np.random.default_rng(1)
    model = build_model(resolve_layers(LAYER_SPECS, (8, 8, 1), 10), (0.5,), (0.25,), batch=40)
    images = rng.integers(0, 256, (40, 8, 8, 1), np.uint8)
    labels = rng.integers(0, 10, 40).astype(np.uint8)
    return model, model.init(3), images, labels


@pytest.mark.parametrize(
    "broken", ["0.conv.bias", "1.batchnorm.weight", "4.conv.weight", "9.conv.weight", "13.dense.bias"]
)
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_non_finite_weight_is_traced_to_its_layer(broken: str, value: float) -> None:
    """All later layers also produce non-finite values, but must not be blamed."""
    model, x, images, labels = model_and_batch()
    named_parameters(x, model.layout)[broken].flat[0] = value
    gradient = np.zeros_like(x)
    assert not math.isfinite(model.loss_and_grad(x, images, labels, gradient))
    index = int(broken.split(".")[0])
    expected = f'layer {index + 1} "{model.layers[index].text}": its weights are not finite any more'
    assert model.diagnose_non_finite(x, images, labels) == expected


def test_huge_finite_weights_are_reported_as_overflow() -> None:
    model, x, images, labels = model_and_batch()
    named_parameters(x, model.layout)["11.dense.weight"][:] = 1e38
    assert not math.isfinite(model.loss_and_grad(x, images, labels, np.zeros_like(x)))
    diagnosis = model.diagnose_non_finite(x, images, labels)
    assert diagnosis == 'layer 12 "dense 20": its output overflows, with weights of up to 1e+38'


def test_overflow_in_softmax_is_attributed_to_the_loss() -> None:
    """The logits are finite, but subtracting the largest one overflows."""
    model, x, images, labels = model_and_batch()
    parameters = named_parameters(x, model.layout)
    parameters["13.dense.weight"][:] = 0
    parameters["13.dense.bias"][:] = 3e38 * (-1) ** np.arange(10)
    assert not math.isfinite(model.loss_and_grad(x, images, labels, np.zeros_like(x)))
    diagnosis = model.diagnose_non_finite(x, images, labels)
    assert diagnosis == 'the loss itself, after layer 14 "dense 10": its outputs reach 3e+38'


def test_finite_loss_gives_empty_diagnosis() -> None:
    model, x, images, labels = model_and_batch()
    assert model.diagnose_non_finite(x, images, labels) == ""
