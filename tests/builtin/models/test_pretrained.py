"""Tests initialisation from a pretrained model, including a new output layer and mismatched architectures.

In the result of `pretrained_parameters`, `fresh` lists the parameters that must be initialised randomly.
"""

import numpy as np
import pytest

from gossip.builtin.models.layers import Shape, resolve_layers
from gossip.builtin.models.layout import named_parameters, parameter_layout
from gossip.builtin.models.model import build_model
from gossip.builtin.models.portable import PortableModel
from gossip.builtin.models.pretrained import pretrained_parameters
from gossip.errors import SpecError

LAYER_SPECS = ("conv 4 3x3", "relu", "avgpool all", "dense 6", "relu", "dense classes")


def make_pretrained(texts: tuple[str, ...] = LAYER_SPECS, shape: Shape = (8, 8, 1), classes: int = 3) -> PortableModel:
    """Return a stand-in for a trained model, with random parameters."""
    layers = resolve_layers(texts, shape, classes)
    x = np.random.default_rng(1).standard_normal(list(parameter_layout(layers).values())[-1].end, np.float32)
    return PortableModel(layers, tuple("abcdefgh"[:classes]), (0.5,) * shape[2], (1.0,) * shape[2], x, b"")


def test_same_architecture_loads_all_parameters() -> None:
    pretrained = make_pretrained()
    start = pretrained_parameters(pretrained, pretrained.layers)
    assert start.fresh == ()
    model = build_model(pretrained.layers, pretrained.mean, pretrained.std, start=start.parameters)
    assert model.has_initial_weights and model.init(7).tobytes() == pretrained.x.tobytes()


def test_different_class_count_reinitialises_output_layer() -> None:
    """The new layer comes from the seed, so it is the same on every node."""
    pretrained = make_pretrained()
    layers = resolve_layers(LAYER_SPECS, (8, 8, 1), 7)
    start = pretrained_parameters(pretrained, layers)
    assert start.fresh == ("5.dense.weight", "5.dense.bias")
    model = build_model(layers, (0.5,), (1.0,), start=start.parameters)
    random_model = build_model(layers, (0.5,), (1.0,))
    initial_parameters, random_parameters = (named_parameters(m.init(3), m.layout) for m in (model, random_model))
    for name, parameter in initial_parameters.items():
        assert np.array_equal(
            parameter, random_parameters[name] if name in start.fresh else pretrained.parameters[name]
        ), name


def test_reordered_classes_permute_output_layer() -> None:
    """One data set may list its classes alphabetically, and another by their numeric labels."""
    pretrained = make_pretrained()
    start = pretrained_parameters(pretrained, pretrained.layers, pretrained.classes[::-1])
    assert start.fresh == ()
    for name, parameter in start.parameters.items():
        original = pretrained.parameters[name]
        assert np.array_equal(parameter, original[::-1] if name.startswith("5.") else original), name


def test_image_size_may_differ_if_no_parameter_depends_on_it() -> None:
    assert (
        pretrained_parameters(make_pretrained(shape=(12, 12, 1)), resolve_layers(LAYER_SPECS, (8, 8, 1), 3)).fresh == ()
    )


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (
            make_pretrained(("conv 5 3x3", *LAYER_SPECS[1:])),
            'has different layers: layer 1 is "conv 5 3x3", expected "conv 4 3x3"',
        ),
        (make_pretrained((*LAYER_SPECS[:4], "dense classes")), 'layer 5 is "dense 3"|5 of them, expected 6'),
        (make_pretrained(LAYER_SPECS[1:], (8, 8, 4)), 'layer 1 is "relu", expected "conv 4 3x3"'),
        (make_pretrained(shape=(8, 8, 2)), r"does not fit: 0\.conv\.weight is \[4, 3, 3, 2\], expected \[4, 3, 3, 1\]"),
    ],
    ids=["filters", "one layer fewer", "first layer missing", "channels"],
)
def test_mismatched_architecture_is_refused_with_the_difference(other: PortableModel, expected: str) -> None:
    with pytest.raises(SpecError, match=expected):
        pretrained_parameters(other, resolve_layers(LAYER_SPECS, (8, 8, 1), 3))


def test_output_layer_with_different_input_size_is_refused() -> None:
    chain = ("conv 4 3x3", "dense classes")
    with pytest.raises(SpecError, match=r"1\.dense\.weight takes 400 values, expected 144"):
        pretrained_parameters(make_pretrained(chain, (12, 12, 1)), resolve_layers(chain, (8, 8, 1), 5))


def test_model_without_pretrained_file_has_no_initial_weights() -> None:
    """A node that lacks the pretrained file uses random parameters until it has downloaded the model from a peer."""
    layers = resolve_layers(LAYER_SPECS, (8, 8, 1), 3)
    model, random_model = build_model(layers, (0.5,), (1.0,), start=None), build_model(layers, (0.5,), (1.0,))
    assert not model.has_initial_weights and random_model.has_initial_weights
    assert np.array_equal(model.init(1), random_model.init(1))
