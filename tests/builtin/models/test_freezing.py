"""Tests that frozen parameters are selected by patterns, never change, and leave other gradients correct.

A parameter is named LAYER_INDEX.KIND.NAME, so the glob pattern "?.*" freezes layers 0 to 9. The layer "mark NAME" saves
an activation, and "add NAME" adds it back as a residual connection.
"""

import numpy as np
import numpy_reference
import pytest

from gossip.builtin.kernels import optimizer
from gossip.builtin.models.execution_plan import plan
from gossip.builtin.models.freezing import frozen_parameters
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.layout import named_parameters, parameter_layout
from gossip.builtin.models.model import Model, build_model
from gossip.builtin.models.winograd_accuracy import winograd_up_to
from gossip.errors import SpecError

SHAPE = (9, 10, 2)
LAYERS = resolve_layers(
    (
        *("conv 16 3x3 same", "batchnorm", "relu", "mark a", "conv 16 3x3 same nobias", "batchnorm", "add a", "relu"),
        *("conv 6 3x3 stride 2", "groupnorm 2", "relu", "maxpool 2", "dense 8", "relu", "dense classes"),
    ),
    SHAPE,
    5,
)
IMAGES = np.random.default_rng(1).integers(0, 256, (40, *SHAPE), np.uint8)
LABELS = np.random.default_rng(1).integers(0, 5, 40, np.uint8)


@pytest.fixture(autouse=True)
def _always_use_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use several threads even for the short steps of these tests."""
    monkeypatch.setattr("gossip.builtin.models.model.MULTITHREAD_MULTIPLICATIONS_MIN", 0)


def model_with_frozen(*patterns: str, threads: int = 1) -> Model:
    frozen = frozen_parameters(LAYERS, patterns)
    return build_model(LAYERS, (0.4, 0.5), (0.5, 1), batch=40, frozen=frozen, threads=threads)


def initial_parameters(model: Model) -> np.ndarray:
    """Return perturbed initial parameters, whose running statistics differ from those of any batch."""
    return model.init(2) + np.abs(0.1 * np.random.default_rng(3).standard_normal(model.dim, np.float32))


def named_gradients(model: Model) -> dict[str, np.ndarray]:
    gradient = np.full(model.dim, np.nan, np.float32)
    model.loss_and_grad(initial_parameters(model), IMAGES, LABELS, gradient)
    return named_parameters(gradient, model.layout)


def test_freeze_patterns_match_parameter_names_and_layer_kinds() -> None:
    convolutions = ["0.conv.weight", "0.conv.bias", "4.conv.weight", "8.conv.weight", "8.conv.bias"]
    assert list(frozen_parameters(LAYERS, ["conv*"])) == convolutions
    assert list(frozen_parameters(LAYERS, ["conv"])) == convolutions
    assert frozen_parameters(LAYERS, ["0.*", "*.bias"])[:3] == ("0.conv.weight", "0.conv.bias", "1.batchnorm.bias")
    norms = frozen_parameters(LAYERS, ["batchnorm", "9.groupnorm.weight"])
    assert len(norms) == 9 and {"1.batchnorm.weight", "5.batchnorm.variance", "9.groupnorm.weight"} < set(norms)
    assert frozen_parameters(LAYERS, []) == ()


def test_patterns_matching_nothing_or_everything_are_refused() -> None:
    with pytest.raises(SpecError, match=r"'conf\*' matches no parameter; there are 0\.conv\.weight, .* and 7 more"):
        frozen_parameters(LAYERS, ["0.*", "conf*"])
    for everything in (["*"], ["*.weight", "*.bias"]):
        with pytest.raises(SpecError, match="leaves nothing to learn"):
            frozen_parameters(LAYERS, everything)


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize(
    "patterns",
    [["conv"], ["0.*"], ["8.*"], ["dense"], ["groupnorm"], ["0.conv.bias", "12.dense.weight"], ["1.*.weight", "5.*s"]],
    ids=str,
)
def test_freezing_does_not_change_gradients_of_other_parameters(patterns: list[str], threads: int) -> None:
    """This holds wherever the frozen layers are. Fully frozen layers get a zero gradient."""
    frozen = frozen_parameters(LAYERS, patterns)
    expected = named_gradients(model_with_frozen())
    gradients = named_gradients(model_with_frozen(*patterns, threads=threads))
    for name, gradient in gradients.items():
        if name not in frozen:
            assert gradient == pytest.approx(expected[name], rel=1e-4, abs=1e-6), name
    frozen_layers = [f"{number}." for number in range(len(LAYERS)) if is_fully_frozen(f"{number}.", frozen)]
    assert not any(gradient.any() for name, gradient in gradients.items() if name.startswith(tuple(frozen_layers)))


def is_fully_frozen(layer: str, frozen: tuple[str, ...]) -> bool:
    return all(name in frozen for name in model_with_frozen().layout if name.startswith(layer))


@pytest.mark.slow
@pytest.mark.parametrize("patterns", [["batchnorm"], ["*.mean", "*.variance"], ["batchnorm", "4.*"]], ids=str)
def test_frozen_batchnorm_trains_with_running_statistics(patterns: list[str]) -> None:
    """The loss and the gradients must match a float64 reference in evaluation mode."""
    model = model_with_frozen(*patterns, threads=1)
    x = initial_parameters(model)
    gradient = np.zeros(model.dim, np.float32)
    normalised = (IMAGES / 255 - [0.4, 0.5]) / [0.5, 1]
    loss = model.loss_and_grad(x, IMAGES, LABELS, gradient)
    assert loss == pytest.approx(exact_loss(x.astype(np.float64), normalised), rel=1e-5)
    threaded_gradient = np.zeros_like(gradient)
    assert model_with_frozen(*patterns, threads=2).loss_and_grad(x, IMAGES, LABELS, threaded_gradient) == pytest.approx(
        loss, rel=1e-5
    )
    assert np.linalg.norm(threaded_gradient - gradient) <= 1e-5 * np.linalg.norm(gradient), (
        "two threads must give the same gradient"
    )
    rng = np.random.default_rng(4)
    trainable = [slot for name, slot in model.layout.items() if name not in frozen_parameters(LAYERS, patterns)]
    for slot in trainable:
        for i in rng.integers(slot.start, slot.end, 3):
            losses = []
            for delta in (-1e-6, 1e-6):
                vector = x.astype(np.float64)
                vector[i] += delta
                losses.append(exact_loss(vector, normalised))
            assert gradient[i] == pytest.approx((losses[1] - losses[0]) / 2e-6, rel=1e-3, abs=1e-5)


def exact_loss(x: np.ndarray, normalised: np.ndarray) -> float:
    logits = numpy_reference.forward(LAYERS, x, normalised, is_training=False)[-1].reshape(len(normalised), -1)
    return numpy_reference.cross_entropy(logits, LABELS)[0]


@pytest.mark.parametrize("patterns", [["conv"], ["batchnorm", "*.bias"], ["?.*"]], ids=str)
def test_sgd_leaves_frozen_parameters_unchanged(patterns: list[str]) -> None:
    """Weight decay, momentum and running statistics must not change a single bit. All other parameters move."""
    model = model_with_frozen(*patterns)
    frozen = frozen_parameters(LAYERS, patterns)
    x = initial_parameters(model)
    gradient, momentum = np.zeros((2, model.dim), np.float32)
    for _ in range(5):
        model.loss_and_grad(x, IMAGES, LABELS, gradient)
        optimizer.sgd(model.segments, x, gradient, momentum, 0.01, 0.9, 0.1, False)
    before, after = (named_parameters(vector, model.layout) for vector in (initial_parameters(model), x))
    momenta = named_parameters(momentum, model.layout)
    for name, slot in model.layout.items():
        assert np.array_equal(after[name], before[name]) == (name in frozen), name
        assert momenta[name].any() == (name not in frozen and not slot.is_statistic), name


def test_no_gradients_are_computed_below_first_trainable_layer() -> None:
    """This makes fine-tuning the last layers cheap."""
    table, sizes = plan(LAYERS, parameter_layout(LAYERS), 32, winograd_up_to(4), frozen_parameters(LAYERS, ["?.*"]))
    full_table, full_sizes = plan(LAYERS, parameter_layout(LAYERS), 32, winograd_up_to(4))
    frozen_rows = table[: next(i for i, row in enumerate(table) if row["needs_gradient"])]
    assert (
        len(frozen_rows) == 7
        and not frozen_rows["needs_input_grads"].any()
        and not frozen_rows["needs_other_grads"].any()
    )
    assert not table[len(frozen_rows)]["needs_input_grads"] and table[len(frozen_rows) + 1 :]["needs_input_grads"].all()
    assert full_table[1:]["needs_input_grads"].all()
    assert sizes.values < full_sizes.values
