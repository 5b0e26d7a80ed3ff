"""Tests the optimizers against float64 references, and their state in checkpoints, downloads and exchanges."""

from collections.abc import Callable

import numpy as np
import pytest

from gossip.builtin.kernels.optimizer import STATISTIC_RATE
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training import optimizer as optimizers
from gossip.builtin.training.optimizer import BETAS, EPSILON, Optimizer
from gossip.builtin.training.trainer import Trainer
from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset
from gossip.errors import DataError
from gossip.kernels.segments import SEGMENT, STATISTIC, TRAINED
from tests.builtin.training.downloading import download

LENGTH = 64
SEGMENTS = np.array([(0, 20, TRAINED), (20, 30, STATISTIC), (40, 50, TRAINED)], SEGMENT)  # 30-40: frozen; 50-: padding
IS_TRAINED = np.r_[np.ones(20), np.zeros(20), np.ones(10), np.zeros(14)] > 0
IS_STATISTIC = np.r_[np.zeros(20), np.ones(10), np.zeros(34)] > 0
RATE = 0.05

RECIPE = find_recipe("glyphs")
LAYERS = resolve_layers(("conv 4 3x3 stride 2", "batchnorm", "relu", "avgpool all", "dense classes"), RECIPE.shape, 10)

Gradients = list[np.ndarray]


def reference_sgd(spec: TrainSpec, x: np.ndarray, gradients: Gradients) -> np.ndarray:
    momentum = np.zeros_like(x)
    for gradient in gradients:
        grad = gradient + spec.weight_decay * x
        momentum = spec.momentum * momentum + grad
        x = x - RATE * (grad + spec.momentum * momentum if spec.optimizer == "nesterov" else momentum)
    return x


def reference_adamw(spec: TrainSpec, x: np.ndarray, gradients: Gradients) -> np.ndarray:
    mean, square = np.zeros_like(x), np.zeros_like(x)
    for number, gradient in enumerate(gradients, start=1):
        x = x - RATE * spec.weight_decay * x
        mean = BETAS[0] * mean + (1 - BETAS[0]) * gradient
        square = BETAS[1] * square + (1 - BETAS[1]) * gradient**2
        unbiased = mean / (1 - BETAS[0] ** number), square / (1 - BETAS[1] ** number)
        x = x - RATE * unbiased[0] / (np.sqrt(unbiased[1]) + EPSILON)
    return x


def clipped(gradients: Gradients, max_norm: float) -> Gradients:
    return [g * min(1, max_norm / np.linalg.norm(g[IS_TRAINED])) for g in gradients]


@pytest.mark.parametrize("max_norm", [0.0, 1.5])
@pytest.mark.parametrize(
    ("optimizer", "reference"),
    [("sgd", reference_sgd), ("nesterov", reference_sgd), ("adamw", reference_adamw)],
    ids=lambda p: str(p)[:8],
)
def test_optimizer_matches_reference_over_ten_steps(
    optimizer: str, reference: Callable[..., np.ndarray], max_norm: float
) -> None:
    """Running statistics move at their own rate, without clipping or decay.

    Frozen values and padding must not change.
    """
    rng = np.random.default_rng(4)
    spec = TrainSpec(optimizer=optimizer, weight_decay=0.1, clip=max_norm)  # type: ignore[arg-type]
    start = rng.normal(size=LENGTH).astype(np.float32)
    x = start.copy()
    gradients = [rng.normal(size=LENGTH).astype(np.float32) for _ in range(10)]
    opt = Optimizer(spec, SEGMENTS, LENGTH)
    for gradient in gradients:
        opt.step(x, gradient.copy(), RATE)
    expected = reference(spec, start.astype(np.float64), clipped(gradients, max_norm) if max_norm else gradients)
    np.testing.assert_allclose(x[IS_TRAINED], expected[IS_TRAINED], rtol=2e-5, atol=2e-6)
    statistics = start.astype(np.float64)
    for gradient in gradients:
        statistics = statistics - STATISTIC_RATE * gradient
    np.testing.assert_allclose(x[IS_STATISTIC], statistics[IS_STATISTIC], rtol=1e-5, atol=1e-6)
    others = ~IS_TRAINED & ~IS_STATISTIC
    assert (x[others] == start[others]).all()
    assert all((array[~IS_TRAINED] == 0).all() for array in opt.arrays.values()), "untrained values have no state"


def test_gradient_below_the_clip_norm_is_unchanged() -> None:
    """Clipping must not even introduce a rounding error."""
    x = np.zeros(LENGTH, np.float32)
    gradient = np.full(LENGTH, 0.1, np.float32)
    opt = Optimizer(TrainSpec(clip=1.0), SEGMENTS, LENGTH)
    opt.step(x, gradient, RATE)
    assert (gradient == np.float32(0.1)).all()


# -- In a trainer ----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def glyphs() -> Dataset:
    return load_dataset(RECIPE)


def make_trainer(dataset: Dataset, optimizer: str, order_seed: int = 1, **settings: float) -> Trainer:
    spec = TrainSpec(optimizer=optimizer, learning_rate=0.003, warmup=0.0, **settings)  # type: ignore[arg-type]
    model = build_model(LAYERS, RECIPE.mean, RECIPE.std, batch=32)
    trainer = Trainer(spec, 1, model, dataset, np.arange(500), order_seed=order_seed)
    trainer.begin(ramp_steps=0)
    return trainer


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["sgd", "nesterov", "deflated", "muon", "adamw"])
def test_a_restored_trainer_continues_bit_for_bit(glyphs: Dataset, optimizer: str) -> None:
    """The optimizer's arrays and its step count must both be restored, or Adam's bias correction would restart."""
    trainer = make_trainer(glyphs, optimizer, clip=0.5)
    for _ in range(5):
        trainer.step()
    state = trainer.state()
    expected = [trainer.step() for _ in range(5)]
    restored = make_trainer(glyphs, optimizer, clip=0.5)
    restored.restore(state)
    assert [restored.step() for _ in range(5)] == expected
    assert (restored.x == trainer.x).all()


def test_a_newcomer_starts_with_zero_moments(glyphs: Dataset) -> None:
    """A newcomer downloads the parameters and running statistics. Adam's moments and step count are reset to 0."""
    donor, newcomer = make_trainer(glyphs, "adamw"), make_trainer(glyphs, "adamw", order_seed=2)
    early_losses = [trainer.step() for trainer in (donor, newcomer) for _ in range(20)]
    fragment = donor.replica.downloads.fragment(0)
    assert fragment is not None and not fragment.momentum_levels.any()
    download(newcomer, donor)
    newcomer.accept_download()
    assert newcomer.optimizer.updates == 0 and not any(array.any() for array in newcomer.optimizer.arrays.values())
    np.testing.assert_allclose(newcomer.x, donor.x, atol=np.abs(donor.x).max() / 127)
    evaluations = donor.evaluate_probe(), newcomer.evaluate_probe()
    assert abs(evaluations[0].loss - evaluations[1].loss) < 0.1
    newcomer.begin(ramp_steps=0)
    assert newcomer.step() < max(early_losses)
    assert newcomer.optimizer.updates == 1


def test_dropped_download_keeps_the_moments(glyphs: Dataset) -> None:
    donor, restarted = make_trainer(glyphs, "adamw"), make_trainer(glyphs, "adamw", order_seed=2)
    for _ in range(5):
        restarted.step()
    before = restarted.state()
    download(restarted, donor)
    restarted.transfer.drop()
    after = restarted.state()
    assert after.counters == before.counters
    assert all((after.arrays[name] == array).all() for name, array in before.arrays.items())


def test_adam_trainer_neither_sends_nor_mixes_momentum(glyphs: Dataset) -> None:
    """The Adam trainer ignores the momentum in an SGD peer's offer."""
    adam_trainer, sgd_trainer = make_trainer(glyphs, "adamw"), make_trainer(glyphs, "sgd", order_seed=2)
    sgd_trainer.step()
    adam_offer = adam_trainer.replica.offer(7, 1.0, with_moments=True, with_projections=False)
    assert adam_offer is not None and adam_offer.part.momentum is None
    sgd_offer = sgd_trainer.replica.offer(8, 1.0, with_moments=True, with_projections=False)
    assert sgd_offer is not None and sgd_offer.part.momentum is not None
    answer, statistics = adam_trainer.replica.respond(
        adam_trainer.replica.decode_offer(sgd_trainer.replica.encode_offer(sgd_offer).body)
    )
    assert answer.part.momentum is None and statistics.momentum_mixed == 0


def test_a_state_of_another_optimizer_is_refused(glyphs: Dataset) -> None:
    """This error is what a user sees after changing the optimizer of an existing run."""
    state = make_trainer(glyphs, "sgd").state()
    with pytest.raises(DataError, match="the state's mean is nothing"):
        make_trainer(glyphs, "adamw").restore(state)


@pytest.mark.parametrize("part", [7, 40, 64, 1000])
@pytest.mark.parametrize("spec", [TrainSpec(clip=1.0), TrainSpec(optimizer="adamw")])
def test_step_in_parts_equals_unsplit_step(spec: TrainSpec, part: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The callback, which lets a node answer its peers, runs once per part.

    It does not run if there is only one part.
    """
    unsplit = Optimizer(spec, SEGMENTS, LENGTH)
    monkeypatch.setattr(optimizers, "PART_PARAMETERS_MAX", part)
    in_parts = Optimizer(spec, SEGMENTS, LENGTH)
    callbacks = []
    rng = np.random.default_rng(1)
    x, gradient = rng.standard_normal((2, LENGTH), np.float32)
    split_x = x.copy()
    for _ in range(3):
        unsplit.step(x, gradient.copy(), 0.1)
        in_parts.step(split_x, gradient.copy(), 0.1, lambda: callbacks.append(1))
    assert np.array_equal(x, split_x)
    updated = sum(int(row["end"] - row["start"]) for row in SEGMENTS)
    assert len(callbacks) == (3 * -(-updated // part) if updated > part else 0)


@pytest.mark.parametrize(
    ("name", "loss", "share"), [("sgd", 1e9, 1.0), ("sgd", 1.5, 0.5), ("sgd", 1e-3, 0.25), ("adamw", 1e-3, 1.0)]
)
def test_a_gradient_is_damped_by_how_steep_the_loss_is(name: str, loss: float, share: float) -> None:
    """The trained part of the gradient has a squared norm of 30, so a step at rate 0.1 should lower the loss by 3.

    The expected damping factor is 1 / (1 + 3 / (2 * loss)), but at least 0.25. Adam is never damped.
    """
    gradient = np.ones(LENGTH, np.float32)
    Optimizer(TrainSpec(optimizer=name), SEGMENTS, LENGTH).damp(gradient, loss, 0.1, damping_factor_min=0.25)
    assert gradient == pytest.approx(np.where(IS_TRAINED, share, 1.0))
