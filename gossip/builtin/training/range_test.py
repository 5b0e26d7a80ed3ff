"""Finds a learning rate with one short run in which the rate grows with every step until the loss diverges.

This is the range test of Smith, "Cyclical Learning Rates for Training Neural Networks" (WACV 2017, arXiv 1506.01186). A
good rate lies near the point at which the loss falls fastest, and well below the rate at which it diverges.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.training.config import RANGE_TEST_DEFAULTS, RangeTestConfig
from gossip.builtin.training.trainer import Trainer
from gossip.errors import SpecError


@dataclass(frozen=True, slots=True, eq=False)
class Curve:
    """The result of the test, as float64[steps] arrays. Each loss is measured before the step at its rate."""

    rates: NDArray[np.float64]
    losses: NDArray[np.float64]
    smoothed: NDArray[np.float64]
    diverged_at: float | None  # the rate at which the loss diverged; None if it did not


@dataclass(frozen=True, slots=True)
class Suggestion:
    """The suggested `rate`, and the `steepest` rate, at which the loss fell fastest. Both are None if it never fell."""

    rate: float | None
    steepest: float | None
    reason: str


def growing_rates(lowest: float, highest: float, steps: int) -> list[float]:
    """Return `steps` rates in geometric progression. Raises SpecError for impossible limits."""
    if not 0 < lowest < highest or not math.isfinite(highest):
        raise SpecError(f"rates from {lowest:g} to {highest:g}: expected the first above 0 and below the last")
    return [lowest * (highest / lowest) ** (step / (steps - 1)) for step in range(steps)]


def range_test(
    trainer: Trainer,
    rates: Sequence[float],
    on_step: Callable[[int, float], None],
    config: RangeTestConfig = RANGE_TEST_DEFAULTS,
) -> Curve:
    """Train one step at each rate, in order, until the loss diverges.

    Args:
        trainer: The trainer. Its model is changed.
        rates: The learning rates to try.
        on_step: Called after each step with the number of steps done and the loss.
        config: The thresholds for divergence.

    Returns:
        The losses at the rates that were tried.
    """
    losses: list[float] = []
    monitor = _LossMonitor(config)
    has_diverged = False
    for loss in _losses(trainer, rates):
        losses.append(loss)
        on_step(len(losses), loss)
        if has_diverged := monitor.has_diverged(loss):
            break
    tested_rates = np.array(rates[: len(losses)])
    return Curve(
        tested_rates,
        np.array(losses),
        smooth(tested_rates, losses, config),
        float(tested_rates[-1]) if has_diverged else None,
    )


def _losses(trainer: Trainer, rates: Sequence[float]) -> Iterator[float]:
    # Move the trainer to the peak of its schedule, where each step uses `learning_rate` unscaled by warm-up or decay.
    trainer.progress = trainer.peak_rate_progress
    for rate in rates:
        trainer.learning_rate = rate
        yield trainer.step()


class _LossMonitor:
    """Detects divergence from a running mean of the loss."""

    def __init__(self, config: RangeTestConfig) -> None:
        self._config = config
        self._sum = self._weight = 0.0  # their ratio is the bias-corrected moving average of the loss
        self._first_loss = math.nan
        self._best_loss = math.inf

    def has_diverged(self, loss: float) -> bool:
        if not math.isfinite(loss):
            return True
        config = self._config
        decay = self._config.mean_decay
        self._sum = decay * self._sum + (1 - decay) * loss
        self._weight = decay * self._weight + (1 - decay)
        mean = self._sum / self._weight
        if math.isnan(self._first_loss):
            self._first_loss = mean
        self._best_loss = min(self._best_loss, mean)
        improvement = self._first_loss - self._best_loss
        has_learned = improvement > 2 * config.relative_improvement_min * self._first_loss
        has_relapsed = has_learned and mean > self._best_loss + config.lost_improvement_share_max * improvement
        return mean > config.diverged_loss_ratio * self._best_loss or has_relapsed


def smooth(
    rates: NDArray[np.float64], losses: Sequence[float], config: RangeTestConfig = RANGE_TEST_DEFAULTS
) -> NDArray[np.float64]:
    """Smooth the losses with a centred Gaussian window, so that the curve does not lag behind the rate.

    Losses are clipped at twice the first loss. Otherwise the huge losses after divergence would dominate the window.
    """
    ceiling = 2 * losses[0] if math.isfinite(losses[0]) else 1.0
    clipped_losses = np.nan_to_num(np.array(losses), nan=ceiling, posinf=ceiling).clip(max=ceiling)
    log_rates = np.log10(rates)
    weights = np.exp(-0.5 * ((log_rates[:, None] - log_rates[None, :]) / config.smoothing_decades) ** 2)
    return (weights @ clipped_losses) / weights.sum(axis=1)


def suggest(curve: Curve, config: RangeTestConfig = RANGE_TEST_DEFAULTS) -> Suggestion:
    """Return a rate to train with, and the reason for it."""
    best_index = int(curve.smoothed.argmin())
    improvement = float(curve.smoothed[0] - curve.smoothed[best_index])
    if best_index < 2 or improvement < config.relative_improvement_min * curve.smoothed[0]:
        return Suggestion(None, None, "the loss never fell: try more steps, a lower first rate, or another model")
    slopes = np.gradient(curve.smoothed, np.log10(curve.rates))[: best_index + 1]
    steepest = float(curve.rates[int(slopes.argmin())])
    reason = "where the loss falls fastest"
    if curve.diverged_at is None:
        advice = f"no rate up to {curve.rates[-1]:.3g} was too high, so try a higher maximum rate"
        return Suggestion(steepest, steepest, f"{reason}; {advice}")
    # Suggest the larger of the steepest rate and a tenth of the diverging rate. On small MLPs and convnets, this is
    # within a factor of about 2.5 of the best fixed rate. The steepest rate alone can be 8 times too low.
    tenth = curve.diverged_at / 10
    if tenth > steepest:
        return Suggestion(tenth, steepest, f"a tenth of {curve.diverged_at:.3g}, where the loss diverges")
    return Suggestion(steepest, steepest, f"{reason}; it diverges at {curve.diverged_at:.3g}")
