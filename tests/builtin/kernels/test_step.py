"""Tests the training kernels against a NumPy reference, and that reference against finite differences.

`x` is the flat vector of all model parameters. The layer "mark NAME" saves an activation, and "add NAME" adds it back
as a residual connection.
"""

import contextlib
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy_reference
import pytest

from gossip.builtin.kernels import optimizer, step
from gossip.builtin.models.layers import Layer, Shape, preset_layers, resolve_layers
from gossip.builtin.models.model import Model, build_model
from gossip.errors import SpecError

# The test models by name, as (layers, input shape, number of classes). "same" refers to convolutions with padding that
# preserves the image size.
ARCHITECTURES: dict[str, tuple[tuple[str, ...], Shape, int]] = {
    "mlp": (preset_layers("mlp"), (28, 28, 1), 10),
    "lenet": (preset_layers("lenet"), (28, 28, 1), 10),
    "one dense": (("dense classes",), (3, 2, 2), 3),
    "same": (("conv 5 3x3 same", "relu", "conv 3 5x5 same", "relu", "dense classes"), (6, 9, 3), 4),
    "pool before relu": (("conv 7 2x2", "maxpool 3", "relu", "dense 5", "relu", "dense classes"), (7, 7, 2), 10),
    "pool first": (("maxpool 2", "relu", "conv 2 1x1", "dense classes"), (8, 8, 1), 5),
    "strides": (("conv 5 3x3 same stride 2", "relu", "conv 4 2x2 stride 3 nobias", "dense classes"), (9, 11, 2), 3),
    "winograd": (("conv 16 3x3", "relu", "conv 32 3x3 same", "relu", "conv 16 3x3", "dense classes"), (9, 7, 3), 4),
    "batchnorm": (("conv 6 3x3 same nobias", "batchnorm", "relu", "avgpool 2", "dense classes"), (6, 4, 1), 4),
    "norms everywhere": (
        ("batchnorm", "dense 9", "batchnorm", "relu", "dense 8", "groupnorm 2", "relu", "dense classes"),
        (5, 4, 2),
        6,
    ),
    "groupnorm": (("conv 6 3x3", "groupnorm 3", "relu", "groupnorm 1", "avgpool all", "dense classes"), (6, 6, 2), 4),
    "shortcuts": (
        (
            *("mark a", "conv 4 3x3 same", "mark b", "relu", "conv 4 3x3 same", "add b", "relu", "mark b"),
            *("conv 6 3x3 same stride 2 nobias", "batchnorm", "add b", "relu", "mark c", "groupnorm 2", "add c"),
            *("add c", "add a", "dense classes"),
        ),
        (7, 5, 2),
        3,
    ),
}


def random_samples(seed: int, shape: Shape, classes: int, count: int) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(seed)
    return rng.integers(0, 256, (count, *shape), np.uint8), rng.integers(0, classes, count, np.uint8)


def build_architecture(architecture: str, **options: Any) -> tuple[Model, Shape, int]:
    texts, shape, classes = ARCHITECTURES[architecture]
    channels = range(shape[2])
    mean, std = [0.1 + 0.2 * c for c in channels], [0.3 + 0.1 * c for c in channels]
    return build_model(resolve_layers(texts, shape, classes), mean, std, **options), shape, classes


def normalise_images(shape: Shape, images: np.ndarray) -> np.ndarray:
    """Normalise images in float64, as the models of `build_architecture` do."""
    channels = np.arange(shape[2])
    return (images / 255 - (0.1 + 0.2 * channels)) / (0.3 + 0.1 * channels)


def random_parameters(model: Model, seed: int) -> np.ndarray:
    """Return initial parameters with added noise, so that the biases are not 0."""
    return model.init(seed) + 0.1 * np.random.default_rng(seed + 1).standard_normal(model.dim, np.float32)


def assert_same_gradient(
    model: Model, gradient: np.ndarray, expected: np.ndarray, context: str, tolerance: float = 1e-4
) -> None:
    """Compare each parameter's gradient. Near-zero gradients are compared relative to the norm of the full gradient."""
    floor = 1e-2 * np.linalg.norm(expected)
    for name, slot in model.layout.items():
        actual, reference = gradient[slot.start : slot.end], expected[slot.start : slot.end]
        error = np.linalg.norm(actual - reference) / max(np.linalg.norm(reference), floor, 1e-12)
        assert error <= tolerance, f"{name}: relative error {error:.1e}; {context}"


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_reference_matches_finite_differences(architecture: str) -> None:
    """In float64, a central difference is accurate to about 1e-8."""
    model, shape, classes = build_architecture(architecture)
    images, labels = random_samples(5, shape, classes, 3)
    normalised = normalise_images(shape, images)
    x = random_parameters(model, 5).astype(np.float64)
    _, gradient, _ = numpy_reference.loss_and_grad(model.layers, x, normalised, labels, 0.1)
    rng = np.random.default_rng(6)
    for name, slot in model.layout.items():
        if slot.is_statistic:
            continue
        for i in rng.integers(slot.start, slot.end, 4):
            above, below = x.copy(), x.copy()
            above[i] += 1e-6
            below[i] -= 1e-6
            loss_above, loss_below = (
                numpy_reference.loss_and_grad(model.layers, perturbed, normalised, labels, 0.1)[0]
                for perturbed in (above, below)
            )
            assert (loss_above - loss_below) / 2e-6 == pytest.approx(gradient[i], rel=1e-5, abs=1e-8), (
                f"{name}, number {i}"
            )


@pytest.mark.parametrize("count", [1, 15, 16, 33, 70])
@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_kernels_match_reference(architecture: str, count: int) -> None:
    """The sample counts cover full and partly filled vectors, and one or several micro-batches."""
    batch = max(count, 4) if "batchnorm" in ARCHITECTURES[architecture][0] else 16
    model, shape, classes = build_architecture(architecture, batch=batch, smoothing=0.1)
    images, labels = random_samples(count, shape, classes, batch if batch < 16 else count)
    assert_matches_reference(
        model, images, labels, normalise_images(shape, images), f"architecture {architecture!r}, {count} samples"
    )


def assert_matches_reference(
    model: Model, images: np.ndarray, labels: np.ndarray, normalised: np.ndarray, context: str, tolerance: float = 1e-4
) -> None:
    x = random_parameters(model, len(images))
    gradient = np.full(model.dim, np.nan, np.float32)
    loss = model.loss_and_grad(x, images, labels, gradient)
    x64 = x.astype(np.float64)
    expected_loss, expected, _ = numpy_reference.loss_and_grad(model.layers, x64, normalised, labels, model.smoothing)
    assert loss == pytest.approx(expected_loss, rel=1e-5), context
    assert_same_gradient(model, gradient, expected, context, tolerance)
    logits = numpy_reference.forward(model.layers, x64, normalised, is_training=False)[-1].reshape(len(images), -1)
    evaluation = model.evaluate(x, images, labels)
    assert evaluation.loss == pytest.approx(numpy_reference.cross_entropy(logits, labels)[0], rel=1e-5), context
    has_clear_winner = np.diff(np.sort(logits)[:, -2:]).ravel() > 1e-4
    assert np.array_equal(evaluation.predictions[has_clear_winner], logits.argmax(axis=1)[has_clear_winner]), context
    assert evaluation.accuracy == np.mean(evaluation.predictions == labels)


# -- One layer at a time -----------------------------------------------------------------------------------

SMOOTH_LAYERS = {
    "dense": ("dense 7",),
    "dense, many tiles": ("dense 43",),
    "conv": ("conv 7 3x3",),
    "conv same": ("conv 9 5x5 same",),
    "conv 1x1": ("conv 33 1x1",),
    "conv of even size": ("conv 5 4x4",),
    "conv stride 2": ("conv 8 3x3 same stride 2",),
    "conv stride 3": ("conv 8 2x2 stride 3 nobias",),
    "conv of 16 channels": ("conv 16 3x3 same", "conv 48 3x3 same", "conv 16 3x3"),
    "avgpool": ("avgpool 2",),
    "avgpool all": ("avgpool all",),
    "batchnorm": ("batchnorm",),
    "groupnorm": ("groupnorm 2",),
    "groupnorm with one group": ("groupnorm 1",),
    "add": ("mark a", "conv 8 3x3 same stride 2 nobias", "add a"),
    "add after a norm": ("mark a", "batchnorm", "add a", "mark b", "groupnorm 3", "add b"),
}
NON_SMOOTH_LAYERS = {
    "relu": ("relu",),
    "relu after a norm": ("batchnorm", "relu"),
    "relu after a sum": ("mark a", "groupnorm 2", "add a", "relu"),
    "relu after a winograd conv": ("conv 16 3x3 same", "relu", "conv 16 3x3 same", "relu"),
    "relu by itself": ("maxpool 2", "relu"),
    "maxpool": ("maxpool 2",),
    "global maxpool": ("maxpool 10",),
}


@pytest.mark.parametrize(
    ("name", "winograd"),
    [
        (name, size)
        for name, texts in (SMOOTH_LAYERS | NON_SMOOTH_LAYERS).items()
        for size in (0, 2, 4)
        if not size or "3x3" in str(texts)
    ],
)
def test_single_layer_matches_reference_to_five_digits(name: str, winograd: int) -> None:
    """This is the strictest check, because a deep network would hide a small error in one layer.

    The layer sits between two linear layers. The samples are chosen so that rounding cannot flip a ReLU or a maximum.
    """
    texts = {**SMOOTH_LAYERS, **NON_SMOOTH_LAYERS}[name]
    shape = (10, 10, 3)
    classes = 5
    layers = resolve_layers(("conv 6 1x1", *texts, "dense classes"), shape, classes)
    model = build_model(layers, [0.5] * 3, [0.3] * 3, batch=37, winograd=winograd)
    x = random_parameters(model, 37).astype(np.float64)
    for seed in range(100):
        images, labels = random_samples(seed, shape, classes, 37)
        normalised = (images / 255 - 0.5) / 0.3
        if distance_to_kinks(layers, numpy_reference.forward(layers, x, normalised)) > 3e-6:
            break
    else:
        pytest.fail("no samples far enough from the kinks")
    assert_matches_reference(model, images, labels, normalised, name, 1e-4 if winograd == 4 else 1e-5)


def distance_to_kinks(layers: Sequence[Layer], values: Sequence[np.ndarray]) -> float:
    """Return the smallest change of an activation that would flip a ReLU or the winner of a max pool."""
    closest = math.inf
    for layer, inputs in zip(layers, values, strict=False):
        if layer.kind == "relu":
            closest = min(closest, np.abs(inputs[inputs != 0]).min())
        elif layer.kind == "maxpool":
            largest = np.sort(numpy_reference.windows(inputs, layer.kernel))[..., -2:]
            closest = min(closest, np.diff(largest).min())
    return closest


@pytest.mark.parametrize("winograd", [0, 4])
def test_resnet20_without_relus_matches_reference(winograd: int) -> None:
    """ReLUs are removed because, in 19 layers, float32 rounding would always flip the sign of some ReLU's input."""
    texts = tuple(text for text in preset_layers("resnet20") if text != "relu")
    model = build_model(resolve_layers(texts, (12, 12, 3), 10), [0.5] * 3, [0.3] * 3, batch=17, winograd=winograd)
    images, labels = random_samples(1, (12, 12, 3), 10, 17)
    assert_matches_reference(model, images, labels, (images / 255 - 0.5) / 0.3, "resnet20")


# -- Random architectures ----------------------------------------------------------------------------------


def random_architecture(rng: np.random.Generator) -> tuple[tuple[Layer, ...], Shape, int]:
    """Draw up to nine layers and keep the valid ones. This covers odd sizes, 1x1 images and image-sized kernels."""
    shape = (int(rng.integers(1, 11)), int(rng.integers(1, 11)), int(rng.integers(1, 6)))
    classes = int(rng.integers(2, 8))
    texts: list[str] = []
    for _ in range(rng.integers(0, 10)):
        with contextlib.suppress(SpecError):
            proposal = random_layer(rng)
            resolve_layers((*texts, proposal, "dense classes"), shape, classes)
            texts.append(proposal)
    return resolve_layers((*texts, "dense classes"), shape, classes), shape, classes


def random_layer(rng: np.random.Generator) -> str:
    kernel = rng.integers(1, 6)
    filters = rng.choice([1, 2, 3, 5, 8, 16, 17, 32])
    words = [rng.choice(["", " same"]), rng.choice(["", " stride 2", " stride 3"]), rng.choice(["", " nobias"])]
    return str(
        rng.choice(
            [
                f"conv {filters} {kernel}x{kernel}{''.join(words)}",
                f"conv {rng.choice([16, 32])} 3x3{words[0]}",
                f"dense {rng.integers(1, 40)}",
                f"maxpool {rng.integers(1, 4)}",
                f"avgpool {rng.choice(['all', '2', '3'])}",
                f"groupnorm {rng.integers(1, 4)}",
                *("batchnorm", "relu", "relu", "mark a", "mark b", "add a", "add a", "add b"),
            ]
        )
    )


@pytest.mark.parametrize("seed", range(120))
def test_random_architectures_match_reference(seed: int) -> None:
    """Covers combinations of layers and batch sizes that no preset has."""
    rng = np.random.default_rng(seed)
    layers, shape, classes = random_architecture(rng)
    has_batchnorm = any(layer.kind == "batchnorm" for layer in layers)
    count = int(rng.integers(20 if has_batchnorm else 1, 71))
    model = build_model(
        layers,
        [0.0] * shape[2],
        [1.0] * shape[2],
        batch=count if has_batchnorm else 16,
        winograd=int(rng.choice([0, 2, 4])),
        smoothing=float(rng.choice([0, 0.1])),
    )
    images, labels = random_samples(seed, shape, classes, count)
    context = f"{[layer.text for layer in layers]} on {shape}, {count} samples"
    assert_matches_reference(model, images, labels, images / 255, context)


def sgd_step(
    model: Model, x: np.ndarray, gradient: np.ndarray, momentum: np.ndarray, images: np.ndarray, labels: np.ndarray,
    indices: np.ndarray, *settings: float,
) -> float:  # fmt: skip
    """Make one heavy-ball SGD step on the samples at `indices`. `settings` are the rate, momentum and weight decay."""
    loss = model.loss_and_grad(x, images[indices], labels[indices], gradient)
    optimizer.sgd(model.segments, x, gradient, momentum, *settings, False)
    return loss


def test_sgd_step_matches_heavy_ball_formula() -> None:
    """m = 0.9 m + g + wd x, x -= lr m, twice, so that the second step sees the first one's momentum."""
    model, shape, classes = build_architecture("same")
    images, labels = random_samples(1, shape, classes, 50)
    indices = np.array([49, 3, 3, 17, 0], np.int64)
    x = random_parameters(model, 1)
    gradient = np.zeros(model.dim, np.float32)
    momentum = np.zeros(model.dim, np.float32)
    expected_x = x.astype(np.float64)
    expected_momentum = np.zeros(model.dim)
    for _ in range(2):
        loss = sgd_step(model, x, gradient, momentum, images, labels, indices, 0.05, 0.9, 0.01)
        expected_loss, grad, _ = numpy_reference.loss_and_grad(
            model.layers, expected_x, normalise_images(shape, images[indices]), labels[indices]
        )
        expected_momentum = 0.9 * expected_momentum + grad + 0.01 * expected_x
        expected_x = expected_x - 0.05 * expected_momentum
        assert loss == pytest.approx(expected_loss, rel=1e-4)
    np.testing.assert_allclose(x, expected_x, atol=1e-5)
    np.testing.assert_allclose(momentum, expected_momentum, atol=1e-4)


def test_trailing_padding_stays_zero() -> None:
    """Vectors are padded to a multiple of 256 for sending to peers, and training must not change the padding."""
    model, shape, classes = build_architecture("one dense")
    images, labels = random_samples(2, shape, classes, 20)
    indices = np.arange(20)
    unpadded = [random_parameters(model, 2), *np.zeros((2, model.dim), np.float32)]
    padded = [np.concatenate([vector, np.zeros(256 - model.dim, np.float32)]) for vector in unpadded]
    for _ in range(3):
        losses = [sgd_step(model, *v, images, labels, indices, 0.1, 0.9, 0.01) for v in (unpadded, padded)]
        assert losses[0] == losses[1]
    for short, long in zip(unpadded, padded, strict=True):
        assert np.array_equal(short, long[: model.dim])
        assert not long[model.dim :].any()


def count_step_allocations(architecture: str, batch: int) -> tuple[int, int]:
    """Return the numbers of allocations and frees during one step."""
    from numba.core.runtime import _nrt_python, rtsys

    model, shape, classes = build_architecture(architecture)
    images, labels = random_samples(3, shape, classes, batch)
    x = random_parameters(model, 3)
    gradient, momentum = np.zeros((2, model.dim), np.float32)
    settings = (images, labels, np.arange(batch), 0.1, 0.9, 0.0)
    sgd_step(model, x, gradient, momentum, *settings)
    _nrt_python.memsys_enable_stats()
    try:
        before = rtsys.get_allocation_stats()
        sgd_step(model, x, gradient, momentum, *settings)
        after = rtsys.get_allocation_stats()
    finally:
        _nrt_python.memsys_disable_stats()
    return after.alloc - before.alloc, after.free - before.free


def test_step_allocates_nothing() -> None:
    """Numba wraps each array argument of the two calls in a small handle; the step itself takes no memory."""
    counts = {count_step_allocations(architecture, batch) for architecture in ARCHITECTURES for batch in (8, 40)}
    assert len(counts) == 1, "the number of allocations depends on the model or the batch"
    allocated, freed = counts.pop()
    assert allocated == freed <= 20


def test_read_only_data_does_not_trigger_recompilation() -> None:
    """Numba has another type for arrays that cannot be written, such as a memory-mapped file."""
    model, shape, classes = build_architecture("one dense")
    images, labels = random_samples(4, shape, classes, 8)
    x = random_parameters(model, 4)
    gradient = np.zeros(model.dim, np.float32)
    for writeable in (True, False):
        images.flags.writeable = labels.flags.writeable = writeable
        model.loss_and_grad(x, images, labels, gradient)
    assert images.flags.writeable is False and len(step.loss_and_grad.signatures) == 1


def test_large_logits_do_not_overflow() -> None:
    """exp(1000) is infinite in both float32 and float64."""
    model, shape, classes = build_architecture("one dense")
    images, labels = random_samples(7, shape, classes, 30)
    x = 3000 * random_parameters(model, 7)
    gradient = np.empty(model.dim, np.float32)
    loss = model.loss_and_grad(x, images, labels, gradient)
    expected_loss, expected, _ = numpy_reference.loss_and_grad(
        model.layers, x.astype(np.float64), normalise_images(shape, images), labels
    )
    assert loss > 1000 and loss == pytest.approx(expected_loss, rel=1e-4)
    assert_same_gradient(model, gradient, expected, "logits in the thousands")


@pytest.mark.parametrize("poison", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("architecture", ["mlp", "lenet", "pool before relu"])
def test_non_finite_parameter_gives_non_finite_loss(architecture: str, poison: float) -> None:
    """The trainer looks at the loss only: neither relu nor pooling may swallow a NaN on its way there."""
    model, shape, classes = build_architecture(architecture)
    images, labels = random_samples(8, shape, classes, 17)
    x = random_parameters(model, 8)
    x[model.layout[next(iter(model.layout))].start] = poison
    assert not math.isfinite(model.loss_and_grad(x, images, labels, np.empty(model.dim, np.float32)))


def test_out_of_range_label_gives_nan_loss() -> None:
    """Such a label must never be used as an index."""
    model, shape, classes = build_architecture("one dense")
    images, labels = random_samples(9, shape, classes, 4)
    labels[2] = classes
    assert math.isnan(model.loss_and_grad(model.init(1), images, labels, np.empty(model.dim, np.float32)))


def test_empty_batch_raises_and_leaves_parameters_unchanged() -> None:
    """The mean over no samples would be NaN, and would spread to the parameters."""
    model, shape, classes = build_architecture("one dense")
    images, labels = random_samples(9, shape, classes, 4)
    x = model.init(1)
    gradient, momentum = np.zeros((2, model.dim), np.float32)
    with pytest.raises(ZeroDivisionError):
        sgd_step(model, x, gradient, momentum, images, labels, np.zeros(0, np.int64), 0.1, 0.9, 0.0)
    assert np.array_equal(x, model.init(1))
