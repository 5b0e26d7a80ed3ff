"""Tests deflation against a float64 reference, with degenerate gradients, and in a trainer.

Deflation is a preconditioner that shrinks each weight matrix's gradient along its few steepest *directions*. It
processes large matrices in *bands* of rows.
"""

import numpy as np
import pytest

from gossip.builtin.models.layout import Slot
from gossip.builtin.spec import from_table
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training import deflation
from gossip.builtin.training.building import single_node_trainer
from gossip.builtin.training.deflation import Deflation
from gossip.builtin.training.optimizer import Optimizer
from gossip.builtin.training.trainer import Trainer
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.kernels.segments import SEGMENT, TRAINED
from tests.builtin.training.downloading import download

ROWS = 20
COLUMNS = 30
MATRIX = Slot(0, (ROWS, COLUMNS))
SEGMENTS = np.array([(0, MATRIX.end + ROWS, TRAINED)], SEGMENT)  # weights and biases


def deflated(gradients: np.ndarray, *matrices: Slot) -> np.ndarray:
    """Return the gradients of successive steps, [steps, length], after deflation."""
    preconditioner = Deflation(matrices)
    outputs = gradients.astype(np.float32)
    state = preconditioner.init()
    for number, gradient in enumerate(outputs, 1):
        preconditioner.apply(gradient, state, number, lambda: None)
        assert all(np.isfinite(array).all() for array in state.values())
    return outputs


def noise(steps: int, length: int = MATRIX.end) -> np.ndarray:
    return np.random.default_rng(1).standard_normal((steps, length), np.float32)


def reference_deflation(gradients: np.ndarray, rank: int) -> np.ndarray:
    """Deflate gradients, float64[steps, rows, columns], with plain NumPy."""
    start = np.random.default_rng(0).standard_normal((rank, gradients.shape[2]), np.float32)
    q = np.linalg.qr(start.T.astype(np.float64))[0].T
    total = 0.0
    outputs = []
    q *= np.sign(np.sum(q * start, axis=1, keepdims=True))
    for number, gradient in enumerate(gradients, 1):
        if number <= 8 or number % 4 == 0:
            total = 0.8 * total + q @ gradient.T @ gradient
            basis, triangle = np.linalg.qr(total.T)
            q = (basis * np.sign(np.diag(triangle))).T
        outputs.append(gradient - 0.9 * gradient @ q.T @ q)
    return np.array(outputs)


@pytest.mark.parametrize(("shape", "rank"), [((20, 30), 8), ((6, 5, 5, 3), 3), ((2, 40), 1), ((40, 3), 1)], ids=str)
def test_deflation_matches_reference_and_changes_only_matrices(shape: tuple[int, ...], rank: int) -> None:
    slot = Slot(7, shape)
    inputs = noise(20, slot.end + 5)
    outputs = deflated(inputs, slot)
    inside = np.s_[:, slot.start : slot.end]
    expected = inputs.astype(np.float64)
    expected[inside] = reference_deflation(expected[inside].reshape(20, shape[0], -1), rank).reshape(20, -1)
    np.testing.assert_allclose(outputs, expected, atol=1e-4)


@pytest.mark.parametrize("shape", [(1, 1), (1, 9), (9, 1)], ids=str)
def test_a_single_row_or_column_is_left_alone(shape: tuple[int, int]) -> None:
    assert np.array_equal(deflated(noise(3), Slot(0, shape)), noise(3))


@pytest.mark.parametrize("first", [0.0, 1.0, 1e-30, 1e12, 1e30, np.inf, np.nan])
def test_steep_directions_are_found_after_degenerate_gradients(first: float) -> None:
    """Every entry of the first ten gradients is `first`.

    Such a constant gradient has rank 1 at most, so it leaves the other directions at 0.
    """
    scales = np.where(np.arange(COLUMNS) < deflation.RANK, 30.0, 1.0)
    inputs = noise(1200).reshape(-1, ROWS, COLUMNS) * scales
    inputs[:10] = first
    outputs = deflated(inputs.reshape(len(inputs), -1), MATRIX).reshape(inputs.shape)
    norm_ratios = np.linalg.norm(outputs[-20:], axis=(0, 1)) / np.linalg.norm(inputs[-20:], axis=(0, 1))
    np.testing.assert_allclose(norm_ratios, np.where(scales > 1, 0.1, 1.0), atol=0.05)


def test_splitting_into_bands_runs_callback_and_keeps_the_result(monkeypatch: pytest.MonkeyPatch) -> None:
    matrices = [MATRIX, Slot(MATRIX.end, (4, 250))]
    callbacks = []
    inputs = noise(10, matrices[-1].end)
    unsplit = deflated(inputs, *matrices)
    monkeypatch.setattr(deflation, "BAND_PARAMETERS_MAX", 7 * COLUMNS)
    np.testing.assert_allclose(deflated(inputs, *matrices), unsplit, atol=1e-4)
    preconditioner = Deflation(matrices)
    preconditioner.apply(inputs[0], preconditioner.init(), 9, lambda: callbacks.append(1))
    # The first matrix has 3 bands of up to 7 rows, and the second has 4 bands of one row.
    assert len(callbacks) == 3 + 4


def test_state_size_is_proportional_to_rank_times_columns() -> None:
    state = Deflation([Slot(0, (10_000, 10_000))]).init()
    assert sum(array.size for array in state.values()) == 2 * deflation.RANK * 10_000


@pytest.mark.parametrize(("clip", "damping_factor_min"), [(0.0, 1.0), (0.5, 1.0), (0.0, 0.01), (0.5, 0.25)])
def test_damping_clipping_and_sgd_get_the_deflated_gradient(clip: float, damping_factor_min: float) -> None:
    inputs = noise(6, MATRIX.end + ROWS)
    results = []
    for name, gradients in (("sgd", deflated(inputs, MATRIX)), ("deflated", inputs)):
        x = np.ones(inputs.shape[1], np.float32)
        optimizer = Optimizer(TrainSpec(optimizer=name, clip=clip, weight_decay=0.01), SEGMENTS, x.size, [MATRIX])
        for gradient in gradients:
            optimizer.step(x, gradient, 0.1, loss=2.0, damping_factor_min=damping_factor_min)
        results.append(x)
    assert np.array_equal(*results)


def make_trainer(optimizer: str = "deflated", **model: object) -> Trainer:
    layers = ["dense 16", "relu", "dense 16", "relu", "dense classes"]
    train = {"optimizer": optimizer, "learning_rate": 0.02, "warmup": 0.0}
    table = {"name": "small", "data": {"recipe": "glyphs"}, "model": {"layers": layers} | model, "train": train}
    trainer = single_node_trainer(from_table(table), load_dataset(find_recipe("glyphs")), np.arange(500))
    trainer.begin(ramp_steps=0)
    return trainer


def test_deflation_equals_sgd_for_a_model_without_hidden_layers() -> None:
    with_deflation, plain = (make_trainer(name, layers=["dense classes"]) for name in ("deflated", "sgd"))
    assert [with_deflation.step() for _ in range(5)] == [plain.step() for _ in range(5)]
    assert with_deflation.state().arrays.keys() == plain.state().arrays.keys()


def test_frozen_layers_have_no_directions_and_do_not_move() -> None:
    trainer = make_trainer(freeze=["0.*"])
    frozen = slice(0, trainer.model.layout["0.dense.bias"].end)
    before = trainer.x.copy()
    trainer.step()
    assert trainer.optimizer.local_arrays["directions"].size == deflation.RANK * 16
    assert np.array_equal(trainer.x[frozen], before[frozen]) and not np.array_equal(trainer.x, before)


def test_a_newcomer_gets_the_momentum_and_finds_its_own_directions() -> None:
    donor, newcomer = make_trainer(), make_trainer()
    for _ in range(10):
        donor.step()
    download(newcomer, donor)
    newcomer.accept_download()
    assert newcomer.store.shares_momentum and newcomer.optimizer.arrays["momentum"].any()
    assert np.isfinite(newcomer.step()) and newcomer.optimizer.local_arrays["directions"].any()


def test_resetting_the_momentum_of_blocks_keeps_the_directions() -> None:
    trainer = make_trainer()
    trainer.step()
    before = trainer.optimizer.local_arrays["directions"].copy()
    trainer.store.reset_optimizer(range(trainer.store.blocks))
    assert np.array_equal(trainer.optimizer.local_arrays["directions"], before)
