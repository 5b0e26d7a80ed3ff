"""Tests Muon against the published iteration in float64, and which parameters it applies to."""

import numpy as np
import pytest

from gossip.builtin.kernels.muon import orthogonalise
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.layout import Slot
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.optimizer import MUON_SIDE_MAX, Optimizer
from gossip.kernels.segments import SEGMENT, STATISTIC, TRAINED

pytestmark = pytest.mark.slow  # the kernels compile on first use


def reference_newton_schulz(matrix: np.ndarray) -> np.ndarray:
    norm = np.linalg.norm(matrix.astype(np.float64))
    x = matrix.astype(np.float64) / norm
    for _ in range(5):
        gram = x @ x.T
        x = 3.4445 * x + (-4.7750 * gram + 2.0315 * gram @ gram) @ x
    return x * norm / np.linalg.norm(x)


def orthogonalised(matrix: np.ndarray) -> np.ndarray:
    values = matrix.astype(np.float32).ravel()
    orthogonalise(values, *matrix.shape)
    return values.reshape(matrix.shape)


@pytest.mark.parametrize("scale", [1e-25, 1.0, 1e25])
@pytest.mark.parametrize("shape", [(1, 1), (1, 9), (7, 1), (5, 5), (6, 25), (33, 7), (64, 576)], ids=str)
def test_orthogonalise_matches_the_published_iteration(shape: tuple[int, int], scale: float) -> None:
    matrix = np.random.default_rng(1).standard_normal(shape)
    assert np.allclose(orthogonalised(scale * matrix) / scale, reference_newton_schulz(matrix), atol=1e-3)


def test_singular_values_100_times_apart_end_within_a_factor_of_two() -> None:
    left, _, right = np.linalg.svd(np.random.default_rng(2).standard_normal((12, 40)), full_matrices=False)
    values = np.linalg.svd(orthogonalised(left * np.geomspace(1, 100, 12) @ right), compute_uv=False)
    assert values.max() < 2 * values.min()


@pytest.mark.parametrize("value", [0.0, np.inf, np.nan])
def test_orthogonalise_leaves_zero_and_non_finite_matrices_unchanged(value: float) -> None:
    matrix = np.full((3, 4), value)
    assert np.array_equal(orthogonalised(matrix), matrix, equal_nan=True)


def test_hidden_matrices_use_muon_and_other_parameters_use_nesterov() -> None:
    segments = np.array([(0, 40, TRAINED), (40, 44, STATISTIC), (50, 62, TRAINED)], SEGMENT)
    hidden = [Slot(0, (2, 2, 2, 1)), Slot(10, (6, 4)), Slot(50, (3, 4))]
    rng = np.random.default_rng(3)
    initial_x, *gradients = rng.standard_normal((6, 64), np.float32)
    results = {}
    for name in ("muon", "nesterov"):
        optimizer = Optimizer(TrainSpec(optimizer=name, weight_decay=0.01, clip=0.0), segments, 64, hidden)
        results[name] = initial_x.copy()
        for gradient in gradients:
            optimizer.step(results[name], gradient.copy(), 0.05)
    expected = results["nesterov"].astype(np.float64)
    for slot in hidden:
        part = slice(slot.start, slot.end)
        x = initial_x[part]
        momentum = 0.0
        for gradient in gradients:
            momentum = 0.9 * momentum + gradient[part]
            update = reference_newton_schulz((gradient[part] + 0.9 * momentum).reshape(slot.shape[0], -1))
            # 0.05 is the learning rate, 0.01 the weight decay, and 0.1 is 1 - momentum.
            x = (1 - 0.05 * 0.01 / 0.1) * x - 0.05 * update.ravel()
        assert not np.allclose(expected[part], x, atol=1e-2)
        expected[part] = x
    assert np.allclose(results["muon"], expected, atol=1e-4)


def test_oversized_matrix_falls_back_to_nesterov() -> None:
    side = MUON_SIDE_MAX + 1
    segments = np.array([(0, side * side, TRAINED)], SEGMENT)
    x = np.zeros(side * side, np.float32)
    gradient = np.random.default_rng(4).standard_normal(x.size, np.float32)
    Optimizer(TrainSpec(optimizer="muon"), segments, x.size, [Slot(0, (side, side))]).step(x, gradient.copy(), 0.1)
    assert np.allclose(x, -0.1 * 1.9 * gradient)  # Nesterov's first step is (1 + momentum) times the gradient


def test_hidden_weights_exclude_output_norm_and_frozen_layers() -> None:
    texts = ("conv 4 3x3", "batchnorm", "relu", "conv 6 3x3", "relu", "avgpool all", "dense 8", "dense classes")
    layers = resolve_layers(texts, (8, 8, 1), 10)
    model = build_model(layers, (0.5,), (0.3,), frozen={"0.conv.weight", "0.conv.bias"})
    assert [slot.shape for slot in model.hidden_weights] == [(6, 3, 3, 4), (8, 6)]
