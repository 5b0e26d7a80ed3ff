"""Tests that the learning-rate range test detects divergence, and suggests a good rate or else no rate."""

import math
from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.spec import load
from gossip.builtin.training.building import selected_sample_indices, single_node_trainer
from gossip.builtin.training.config import RangeTestConfig
from gossip.builtin.training.range_test import Curve, growing_rates, range_test, smooth, suggest
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import load_dataset
from gossip.errors import SpecError

RATES = np.array(growing_rates(1e-5, 10, 301))


def make_trainer(tmp_path: Path, rate: float) -> Trainer:
    path = tmp_path / "small.toml"
    path.write_text(f'[data]\nsample = "20%"\n[model]\npreset = "mlp"\n[train]\nlearning_rate = {rate}\n')
    experiment = load(path)
    dataset = load_dataset(experiment.recipe)
    return single_node_trainer(experiment, dataset, selected_sample_indices(experiment, dataset))


def make_curve(losses: list[float], diverged_at: float | None) -> Curve:
    rates = RATES[: len(losses)]
    return Curve(rates, np.array(losses), smooth(rates, losses), diverged_at)


@pytest.mark.slow
def test_suggested_rate_beats_much_higher_and_much_lower_rates(tmp_path: Path) -> None:
    """This is an end-to-end check with a real MLP."""
    reported: list[int] = []
    curve = range_test(make_trainer(tmp_path, 0.1), RATES.tolist(), lambda done, loss: reported.append(done))
    suggestion = suggest(curve)
    assert suggestion.rate is not None and curve.diverged_at is not None and 0.02 < suggestion.rate < 0.4
    assert reported == list(range(1, len(curve.rates) + 1)) and len(reported) < len(RATES)

    def accuracy_with(rate: float) -> float:
        trainer = make_trainer(tmp_path, rate)
        for step in range(400):
            trainer.progress = step / 400
            trainer.step()
        return trainer.evaluate_probe().accuracy

    assert accuracy_with(suggestion.rate) > max(
        0.9, accuracy_with(10 * suggestion.rate), accuracy_with(suggestion.rate / 100)
    )


def test_range_test_bypasses_the_schedule(tmp_path: Path) -> None:
    """The first step is taken at the first rate, not at the warm-up's zero, so x changes."""
    trainer = make_trainer(tmp_path, 0.1)
    before = trainer.x.copy()
    range_test(trainer, [1e-3], lambda done, loss: None)
    assert not np.array_equal(before, trainer.x)


def test_suggest_takes_larger_of_steepest_rate_and_tenth_of_diverging_rate() -> None:
    falling_losses = [2.3 - 2 / (1 + math.exp(-6 * (math.log10(rate) + 2))) for rate in RATES[:250]]  # steepest at 0.01
    late_divergence = suggest(make_curve(falling_losses, 0.5))
    assert late_divergence.rate == pytest.approx(0.05) and "a tenth of 0.5" in late_divergence.reason
    early_divergence = suggest(make_curve(falling_losses, 0.05))
    assert (
        early_divergence.rate == early_divergence.steepest == pytest.approx(0.01, rel=0.2)
        and "falls fastest" in early_divergence.reason
    )
    no_divergence = suggest(make_curve(falling_losses, None))
    assert no_divergence.rate == no_divergence.steepest and "higher maximum rate" in no_divergence.reason


@pytest.mark.parametrize("losses", [[2.3] * 200, [2.3 + 0.01 * k for k in range(200)], [math.nan] * 3, [math.inf]])
def test_no_rate_is_suggested_if_the_loss_never_fell(losses: list[float]) -> None:
    """It is better to suggest nothing than an arbitrary rate, which users would trust."""
    suggestion = suggest(make_curve(losses, None))
    assert suggestion.rate is None and "never fell" in suggestion.reason


class ScriptedTrainer:
    """A fake trainer that returns a fixed sequence of losses."""

    peak_rate_progress = 0.03

    def __init__(self, losses: list[float]) -> None:
        self.progress = self.learning_rate = 0.0
        self._losses = iter(losses)

    def step(self) -> float:
        assert self.progress == self.peak_rate_progress
        return next(self._losses)


@pytest.mark.parametrize(
    ("ending", "has_diverged"),
    [([math.nan], True), ([math.inf], True), ([50.0] * 9, True), ([2.3] * 40, True), ([0.9] * 50, False)],
)
def test_range_test_detects_divergence(ending: list[float], has_diverged: bool) -> None:
    """A loss has diverged if it is not finite, four times its best, or back at its start, as with dead units."""
    losses = [2.3] * 30 + np.linspace(2.3, 0.8, 100).tolist() + ending
    curve = range_test(ScriptedTrainer(losses), RATES[: len(losses)].tolist(), lambda done, loss: None)  # type: ignore[arg-type]
    assert (curve.diverged_at is not None) == has_diverged
    assert np.isfinite(curve.smoothed).all()


def test_the_config_sets_what_counts_as_diverged_and_as_learning() -> None:
    """By default this curve does not diverge, and yields a rate."""
    losses = [2.3] * 30 + np.linspace(2.3, 0.8, 100).tolist() + [1.2] * 50
    for config, is_default in (RangeTestConfig(), True), (RangeTestConfig(diverged_loss_ratio=1.2), False):
        curve = range_test(ScriptedTrainer(losses), RATES[: len(losses)].tolist(), lambda done, loss: None, config)  # type: ignore[arg-type]
        assert (curve.diverged_at is None) == is_default
    assert (
        suggest(curve).rate is not None and suggest(curve, RangeTestConfig(relative_improvement_min=0.9)).rate is None
    )


@pytest.mark.parametrize(("lowest", "highest"), [(0.0, 1.0), (1.0, 0.1), (1e-3, math.inf), (math.nan, 1.0)])
def test_impossible_rates_are_refused(lowest: float, highest: float) -> None:
    with pytest.raises(SpecError, match="expected the first above 0"):
        growing_rates(lowest, highest, 10)
