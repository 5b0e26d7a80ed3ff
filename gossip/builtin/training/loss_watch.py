"""Detects from one node's training losses that its run is going wrong.

Losses are compared with the *chance loss*, log(number of classes), rather than with the node's first losses. The chance
loss is the same whether a node starts, restarts, joins late or fine-tunes a trained model.

Two rules prevent false alarms. First, time is measured in *full steps*: a step at a tenth of the peak learning rate
counts as a tenth of a full step. So the warm-up of a long run is not mistaken for a stall. Second, the learning rate is
blamed only if the loss has risen, because random weights often start far above the chance loss.
"""

import math
from dataclasses import dataclass

from gossip.builtin.training.config import HEALTH_DEFAULTS, HealthConfig

# The mean learning rate of a run, as a fraction of the peak. The linear warm-up and the cosine decay both have this
# mean.
MEAN_RATE_SHARE = 0.5


@dataclass(frozen=True, slots=True)
class Finding:
    """A detected training problem.

    Attributes:
        kind: A short name for the problem.
        saw: The observation.
        means: Its usual cause.
        advice: One thing to try.
        is_certain: Whether the evidence is strong enough to change or end the run.
    """

    kind: str
    saw: str
    means: str
    advice: str
    is_certain: bool = False

    def event_fields(self) -> dict[str, str | bool]:
        """Return the fields of a `finding` event."""
        fields: dict[str, str | bool] = {"kind": self.kind, "saw": self.saw, "means": self.means, "try": self.advice}
        return fields | ({"is_certain": True} if self.is_certain else {})


@dataclass(slots=True)
class _HighLoss:
    """Consecutive steps with a loss above the limit."""

    since_step: int
    since: float  # when the loss rose above the limit, in full steps
    checked_at: float  # when the loss was last checked for a recovery, in full steps
    loss_at_last_check: float  # the average loss at that check


class LossWatch:
    """Call `on_loss` with each loss, which takes about a microsecond. Each kind of finding is reported once."""

    def __init__(self, chance_loss: float, config: HealthConfig = HEALTH_DEFAULTS) -> None:
        """`chance_loss` is the loss of uniform predictions, or infinity if there is no such loss."""
        self.mean = 0.0  # moving average of the losses
        self.totals = 0, 0.0  # number and sum of all losses; one tuple, so that another thread reads a matching pair
        self.is_non_iid = False  # if true, the loss may rise whenever the model is averaged with a peer's
        self.is_stuck = False  # the loss began above chance, and has neither risen nor come down
        self._config = config
        self._chance_loss = chance_loss
        # The loss from which improvement is measured. If the model starts untrained, its first average loss is used
        # instead if that is lower.
        self._start_loss = chance_loss
        self._first_loss = math.inf  # the only loss that no step has influenced
        self._mean_deviation = 0.0  # moving average of the losses' absolute deviation from `mean`
        self._full_steps = 0.0
        self._high_loss: _HighLoss | None = None
        self._best_loss = math.inf  # the lowest average
        self._is_untrained = False
        self._reported: set[str] = set()

    def on_loss(self, step: int, loss: float, rate_share: float = 1.0) -> list[Finding]:
        """Record a loss, and return any new findings. `rate_share` is the learning rate divided by its peak."""
        if not math.isfinite(loss):
            return self._report_once(non_finite_loss_finding(step, loss))
        config = self._config
        count = self.totals[0] + 1
        self.totals = count, self.totals[1] + loss
        self._full_steps += min(1.0, rate_share)
        if count <= config.settling_steps:
            self.mean += (loss - self.mean) / count
            self._mean_deviation += (abs(loss - self.mean) - self._mean_deviation) / count
            self._best_loss = self.mean
            if count == 1:
                self._first_loss = loss
            if count == config.initial_steps:
                self._is_untrained = self.is_near_chance
            if count == config.settling_steps and self._is_untrained:
                self._start_loss = min(self._chance_loss, self.mean)
            return []
        self._mean_deviation += config.loss_spread_weight * (abs(loss - self.mean) - self._mean_deviation)
        self.mean += config.loss_average_weight * (loss - self.mean)
        self._best_loss = min(self._best_loss, self.mean)
        if self.mean > self._loss_limit():
            return self._on_high_loss(step)
        self._high_loss = None
        return self._check_progress(step)

    @property
    def is_near_chance(self) -> bool:
        """Whether the loss is still high. Small gradients and updates indicate a problem only in that case."""
        return self.mean > self._config.near_chance_share * self._chance_loss

    def _has_learned_nothing(self) -> bool:
        return self._best_loss > self._config.no_progress_share * self._chance_loss

    def _loss_limit(self) -> float:
        """Return the average above which the loss is too high."""
        config = self._config
        best = self._best_loss
        start = self._start_loss
        chance_limit = config.above_chance_ratio * self._chance_loss + self._mean_deviation
        if self.is_non_iid or self._has_learned_nothing():
            return chance_limit
        relapse_limit = (
            best + config.relapse_share * (start - best) + config.relapse_margin_share * start + self._mean_deviation
        )
        return min(chance_limit, relapse_limit)

    def _has_risen(self) -> bool:
        """Whether the loss was once below the chance loss, or clearly below its current high value."""
        limit = self._config.above_chance_ratio * min(self._first_loss, self._best_loss) + self._mean_deviation
        return self._best_loss < self._chance_loss or self.mean > limit

    def _on_high_loss(self, step: int) -> list[Finding]:
        config = self._config
        now = self._full_steps
        high = self._high_loss = self._high_loss or _HighLoss(step, now, now, self.mean)
        if now - high.checked_at < config.high_loss_steps:
            return []
        if self.mean < config.recovering_ratio * high.loss_at_last_check:
            self._high_loss = None
            return []
        high.checked_at = now
        high.loss_at_last_check = self.mean
        if not self._has_risen():
            self.is_stuck = True
            self._high_loss = None
            return self._check_progress(step)
        if now - high.since >= config.certain_after_steps:
            return self._report_once(_stays_high_finding(step, step - high.since_step, self.mean, self._best_loss))
        if self.mean > config.above_chance_ratio * self._chance_loss:
            return self._report_once(_above_chance_finding(step, self.mean, self._chance_loss))
        return self._report_once(far_above_best_finding(step, self.mean, self._best_loss))

    def _check_progress(self, step: int) -> list[Finding]:
        steps = min(self.totals[0], self._full_steps / MEAN_RATE_SHARE)
        if steps > self._config.no_progress_steps and self._has_learned_nothing():
            return self._report_once(_no_progress_finding(step, self.mean, self._chance_loss))
        return []

    def _report_once(self, finding: Finding) -> list[Finding]:
        if finding.kind in self._reported:
            return []
        self._reported.add(finding.kind)
        return [finding]


def non_finite_loss_finding(step: int, loss: float) -> Finding:
    return Finding(
        "not finite",
        f"the loss became {loss} at step {step:,}",
        "the learning rate is too high, or a number in the data is not finite",
        "a tenth of the learning rate",
        is_certain=True,
    )


def loss_above_start_finding(step: int, mean: float, first: float) -> Finding:
    return Finding(
        "loss above its start",
        f"the loss is {mean:.3g} at step {step:,}, and began at {first:.3g}",
        "the learning rate is too high: steps overshoot the minimum",
        "a tenth of the learning rate",
    )


def far_above_best_finding(step: int, mean: float, best: float) -> Finding:
    return Finding(
        "loss far above its best",
        f"the loss is {mean:.3g} at step {step:,}, and was {best:.3g}",
        "usually the learning rate is too high for this stage of the run, or the data have changed",
        "half the learning rate",
    )


def _above_chance_finding(step: int, mean: float, chance_loss: float) -> Finding:
    return Finding(
        "loss above its start",
        f"the loss is {mean:.3g} at step {step:,}, and guessing would give {chance_loss:.3g}",
        "the learning rate is too high: steps overshoot the minimum",
        "a tenth of the learning rate",
    )


def _stays_high_finding(step: int, steps: int, mean: float, best: float) -> Finding:
    return Finding(
        "loss stays high",
        f"for {steps:,} steps the loss has not come down: it is {mean:.3g} at step {step:,}, and was {best:.3g}",
        "the model has lost what it had learned",
        "an earlier checkpoint, and half the learning rate",
        is_certain=True,
    )


def _no_progress_finding(step: int, mean: float, chance_loss: float) -> Finding:
    return Finding(
        "no progress",
        f"the loss is {mean:.3g} at step {step:,}, and guessing would give {chance_loss:.3g}",
        "the labels do not match the samples, the learning rate is far too low or too high, or nothing is trained",
        "inspect some samples and their labels: gossip data look DATA",
    )
