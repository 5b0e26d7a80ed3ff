"""Verifies the work that a member claims, by recomputing a sample of it.

The batch of each step follows from the member's key, its shard and its sample count. So anybody who has the data can
recompute two things that the member must have computed:

    the gradient   of its last batch, at the parameters that it sends. The reported and the recomputed gradient must
                   agree up to rounding.
    the losses     of some steps, drawn at random after it has reported the losses of thousands of steps. Some batches
                   are harder than others for any trained model. So honest losses correlate with the recomputed
                   losses, although the member had different parameters when it made those steps.

A member that only works while it is audited passes the first test, and fails the second. The thresholds are in
`AuditConfig`.
"""

import math
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.interface import FlatModel
from gossip.builtin.spec import Experiment
from gossip.builtin.training.batches import Batches
from gossip.builtin.training.config import AUDIT_DEFAULTS, AuditConfig
from gossip.builtin.training.logit_adjustment import ClassShares
from gossip.builtin.training.trainer import Trainer
from gossip.codec.work import STEPS_MAX, Work, audited_parameters
from gossip.data.chunks import Inputs
from gossip.data.sampler import Sampler
from gossip.data.store import Dataset

Outcome = Literal["sound", "unsound", "unclear"]


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of an audit.

    Attributes:
        outcome: "sound" if the member did the work that it claims, "unsound" if not, "unclear" if evidence is lacking.
        why: An explanation for the user; empty if the work is sound.
        figures: The measurements, for --json.
    """

    outcome: Outcome
    why: str = ""
    figures: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Claims:
    """A member's reports to the swarm before an audit, and the circumstances of the audit.

    Attributes:
        samples: The number of samples that it claims to have trained on.
        samples_per_s: Its claimed speed; 0 if unknown.
        answer_s: The time that it took to answer the audit.
        progress: The run's progress, 0 to 1.
        others_loss: The median loss that the other members report; inf if unknown.
    """

    samples: int = 0
    samples_per_s: float = 0.0
    answer_s: float = 0.0
    progress: float = 0.0
    others_loss: float = math.inf


class Judge:
    """Recomputes members' steps on the data set that all of them share."""

    def __init__(
        self,
        experiment: Experiment,
        model: FlatModel,
        dataset: Dataset,
        rng: np.random.Generator | None = None,
        config: AuditConfig = AUDIT_DEFAULTS,
    ) -> None:
        """`rng` chooses the steps to recompute. Audited members must not be able to predict it."""
        self.learning_rate = 0.0  # the peak learning rate, if the run's owner has raised it
        self._experiment = experiment
        self._model = model
        self._dataset = dataset
        self._config = config
        self._rng = rng or np.random.default_rng()
        self._gradient = np.zeros(model.dim, np.float32)

    @property
    def parameters(self) -> int:
        """The number of the model's parameters."""
        return self._model.dim

    def judge(self, key: bytes, work: Work, number: int, claims: Claims) -> Verdict:
        """Check a member's work, and return the verdict.

        Args:
            key: The member's key, which determines the order of its samples.
            work: The evidence that it has sent.
            number: The audit's number, which selects the part of the gradient that is compared.
            claims: Its earlier reports to the swarm.
        """
        # "steps_shown" is the number of steps whose losses the member has reported.
        measurements: dict[str, Any] = {"steps": work.steps, "samples": work.samples, "steps_shown": len(work.losses)}
        if reason := self._contradiction(work, claims):
            return Verdict("unsound", reason, measurements)
        steps = _StepBatches(self._experiment, self._dataset, key, work)
        cosine, norm_ratio, loss = self._compare_gradient(steps, work, number)
        measurements |= {
            "gradient_cosine": round(cosine, 5),
            "gradient_length": round(norm_ratio, 5),
            "loss": round(loss, 5),
        }
        config = self._config
        ratio_max = self._config.gradient_norm_ratio_max
        gradients_agree = cosine >= config.gradient_cosine_min and 1 / ratio_max <= norm_ratio <= ratio_max
        if loss > config.gradient_loss_min and not gradients_agree:
            reason = (
                f"its gradient does not match its samples: cosine {cosine:.2f}, norm ratio {norm_ratio:.2f}, expected 1"
            )
            return Verdict("unsound", reason, measurements)
        outcome, reason = self._judge_losses(steps, work, claims, measurements)
        if outcome == "sound" and (reason := _reason_for_doubt(work, claims, config)):
            outcome = "unclear"
        return Verdict(outcome, reason, measurements)

    def _contradiction(self, work: Work, claims: Claims) -> str:
        """Explain why the work contradicts the claims or the experiment; "" if it does not."""
        sizes = work.batches
        if work.samples < claims.samples:
            return f"it claims {claims.samples:,} samples, but its evidence covers only {work.samples:,}"
        if not len(sizes) or sizes.min() < 1 or sizes.max() > self._experiment.train.batch_max:
            return "it reports batches of a size that this experiment does not have"
        if work.shard >= self._experiment.data.shards:
            return f"it claims to train on shard {work.shard}, which does not exist"
        if int(sizes.sum(dtype=np.int64)) > work.samples:
            return "its reported batch sizes add up to more than its total number of samples"
        return ""

    def _compare_gradient(self, steps: _StepBatches, work: Work, audit_number: int) -> tuple[float, float, float]:
        """Return the cosine and the norm ratio of the reported and recomputed gradients, and the batch's loss."""
        loss = self._model.loss_and_grad(work.x, *steps.batch(len(work.losses) - 1), self._gradient)
        recomputed = self._gradient[audited_parameters(self._model.dim, audit_number)].astype(np.float64)
        reported = work.gradient
        norms = float(np.linalg.norm(recomputed)), float(np.linalg.norm(reported.astype(np.float64)))
        if norms[0] <= self._config.gradient_audited_share_min * float(np.linalg.norm(self._gradient)):
            # The audited parameters have almost no gradient on this batch, so there is nothing to compare.
            return 1.0, 1.0, loss
        if not norms[1]:  # the reported gradient is zero
            return 0.0, 0.0, loss
        return float(recomputed @ reported) / math.prod(norms), norms[1] / norms[0], loss

    def _judge_losses(
        self, steps: _StepBatches, work: Work, claims: Claims, measurements: dict[str, Any]
    ) -> tuple[Outcome, str]:
        """Compare reported and recomputed losses. Return the outcome and its reason, and add to `measurements`."""
        config = self._config
        ratio_max = self._config.loss_level_ratio_max
        # Only recent steps whose smoothed loss is near the latest value can be compared with the current model.
        trend = _moving_average(work.losses, config.trend_window_steps)
        recent = np.arange(len(trend)) >= len(trend) - _audited_step_count(work, config)
        comparable = recent & (trend <= ratio_max * trend[-1]) & (trend >= trend[-1] / ratio_max)
        if comparable.sum() < config.comparable_steps_min:
            return "unclear", f"it has made {work.steps:,} steps, too few to audit; try again later"
        if comparable.sum() < recent.sum() / 2:
            return "unclear", "its loss has changed too much in its latest steps; try again later"
        comparison = self._compare(steps, work, comparable, config.sampled_steps, claims.progress)
        if not comparison.are_losses_genuine:
            comparison = self._compare(steps, work, comparable, config.second_round_steps, claims.progress)
        measurements |= {
            "steps_computed": len(comparison.step_indices),
            "loss_correlation": round(comparison.correlation, 3),
            "loss_correlation_expected": round(comparison.expected, 3),
        }
        loss = min(float(comparison.recomputed.mean()), float(np.median(work.losses[recent])))
        if loss > self._untrained_loss_limit(claims.others_loss):
            return (
                "unsound",
                f"its model has learnt nothing: its loss is {loss:.2f}, and the others' is {claims.others_loss:.2f}",
            )
        # The expected correlation is a random estimate. So repeat it, and fail the member only if all estimates agree.
        if comparison.are_losses_invented and all(
            comparison._replace(
                expected=self._expected_correlation(steps, work, comparison, claims.progress)
            ).are_losses_invented
            for _ in range(config.recalibrations)
        ):
            return "unsound", "the losses that it reports are not those of its samples: it did not make its steps"
        if not comparison.are_losses_genuine:
            return "unclear", "its losses match its samples poorly, perhaps by chance; try again later"
        if idle := comparison.idle_period():
            since, until = (f"{work.steps - len(trend) + step:,}" for step in idle)
            return "unclear", f"it may not have made the steps from about {since} to {until}"
        return "sound", ""

    def _compare(
        self, steps: _StepBatches, work: Work, eligible: NDArray[np.bool_], max_steps: int, progress: float
    ) -> _Comparison:
        """Recompute the losses of at most `max_steps` steps, drawn from those where `eligible` is true."""
        step_indices = np.sort(self._rng.permutation(np.flatnonzero(eligible))[:max_steps])
        reported = work.losses[step_indices] / (
            _moving_average(work.losses, self._config.trend_window_steps)[step_indices] + 1e-30
        )
        comparison = _Comparison(step_indices, reported, self._losses(steps, step_indices, work.x), 0.0, self._config)
        return comparison._replace(expected=self._expected_correlation(steps, work, comparison, progress))

    def _expected_correlation(self, steps: _StepBatches, work: Work, comparison: _Comparison, progress: float) -> float:
        """Return the correlation between the losses of two models that are a few steps apart."""
        return _rank_correlation(
            comparison.recomputed,
            self._losses(steps, comparison.step_indices, self._parameters_after_more_steps(work, progress)),
        )

    def _untrained_loss_limit(self, others_loss: float) -> float:
        """Return the loss above which a model cannot have been trained, or inf if there is no such limit.

        With non-IID data, one member's samples may be harder than all others'.
        """
        chance_loss = math.log(len(self._experiment.recipe.classes))
        have_others_learned = others_loss < self._config.others_trained_loss_share * chance_loss
        limit_applies = self._experiment.partition.kind == "iid" and have_others_learned
        return self._config.untrained_loss_share * chance_loss if limit_applies else math.inf

    def _losses(
        self, steps: _StepBatches, step_indices: NDArray[np.int64], x: NDArray[np.float32]
    ) -> NDArray[np.float64]:
        return np.array([self._model.evaluate(x, *steps.batch(index)).loss for index in step_indices.tolist()])

    def _parameters_after_more_steps(self, work: Work, progress: float) -> NDArray[np.float32]:
        """Return the member's parameters after some more steps, at the run's learning rate."""
        experiment = self._experiment
        dataset = self._dataset
        indices = experiment.indices_of(work.shard, dataset.train_labels)
        order_seed = int(self._rng.integers(2**32))
        trainer = Trainer(experiment.train, experiment.seed, self._model, dataset, indices, order_seed=order_seed)
        trainer.x[: work.x.size] = work.x
        trainer.learning_rate = max(trainer.learning_rate, self.learning_rate)
        trainer.set_progress(progress * (1 - self._config.recent_share / 2), 0.0)
        for _ in range(self._config.calibration_steps):
            trainer.step()
        return trainer.x[: work.x.size]


class _Comparison(NamedTuple):
    """Reported and recomputed losses of a sample of steps.

    Attributes:
        step_indices: int64[n], the steps' indices in the work.
        reported: The member's losses, divided by their trend.
        recomputed: Our losses on the same batches.
        expected: The correlation to expect if the member really made the steps.
    """

    step_indices: NDArray[np.int64]
    reported: NDArray[Any]
    recomputed: NDArray[np.float64]
    expected: float
    config: AuditConfig

    @property
    def correlation(self) -> float:
        return _rank_correlation(self.reported, self.recomputed)

    @property
    def are_losses_genuine(self) -> bool:
        chance_correlation = self.config.genuine_sigmas / math.sqrt(len(self.step_indices))
        return self.correlation >= max(self.config.genuine_correlation_share * self.expected, chance_correlation)

    @property
    def are_losses_invented(self) -> bool:
        config = self.config
        upper_bound = self.correlation + config.invented_sigmas / math.sqrt(len(self.step_indices))
        is_informative = self.expected >= config.expected_correlation_min
        return is_informative and upper_bound < config.invented_correlation_share * self.expected

    def idle_period(self) -> tuple[int, int] | None:
        """Find a period in which the member seems to have stopped training, and return its first and last step.

        In such a period the reported losses do not correlate with the recomputed losses, although they did in an
        earlier period. Returns None if there is no such period.
        """
        was_training = False
        for part in np.array_split(np.arange(len(self.step_indices)), self.config.idle_check_periods):
            correlation = _rank_correlation(self.reported[part], self.recomputed[part])
            if was_training and correlation < 0.0:
                return int(self.step_indices[part[0]]), int(self.step_indices[part[-1]])
            was_training |= correlation > self.config.busy_correlation_min
        return None


class _StepBatches:
    """Reconstructs the batches of a member's latest steps."""

    def __init__(self, experiment: Experiment, dataset: Dataset, key: bytes, work: Work) -> None:
        order_seed = int.from_bytes(key[:4], "big")
        train = experiment.train
        indices = experiment.indices_of(work.shard, dataset.train_labels)
        shares = ClassShares(len(experiment.recipe.classes), train.class_weights, evens_shares=True)
        shares.begin(dataset, indices)
        drawing = train.augmentation, train.class_weights, shares.draw_factors
        self._batches = Batches(dataset, indices, train.batch_max, order_seed, *drawing)
        self._sizes = work.batches.tolist()
        # The number of samples from the start of each step to the end of the last step.
        consumed = np.cumsum(work.batches[::-1], dtype=np.int64)[::-1]
        self._epochs, self._positions = (values.tolist() for values in np.divmod(work.samples - consumed, len(indices)))
        self._first_step = work.steps - len(self._sizes)

    def batch(self, index: int) -> tuple[Inputs, NDArray[np.uint16]]:
        """Return (images, labels) for the step with this index in the work. They are valid until the next call."""
        sampler = self._batches.sampler
        assert isinstance(sampler, Sampler)
        if sampler.epoch == self._epochs[index]:
            sampler.position = self._positions[index]
        else:
            sampler.restore({"epoch": self._epochs[index], "position": self._positions[index]})
        return self._batches.next(self._sizes[index], self._first_step + index)


def _audited_step_count(work: Work, config: AuditConfig) -> int:
    """Return how many of the member's latest steps the audit covers, even if it has sent the losses of fewer steps."""
    return max(int(work.steps * config.recent_share), min(work.steps // 2, config.sampled_steps))


def _reason_for_doubt(work: Work, claims: Claims, config: AuditConfig) -> str:
    """Return a reason to suspect that the member computed its evidence only when audited, or "" if there is none."""
    required_steps = min(STEPS_MAX, _audited_step_count(work, config))
    if len(work.losses) < required_steps:
        return f"it was restarted {len(work.losses):,} steps ago, and cannot report earlier steps; try again later"
    if not claims.samples_per_s:
        return ""
    training_s = float(work.batches[-required_steps:].sum(dtype=np.int64)) / claims.samples_per_s
    if claims.answer_s > config.answer_time_share_max * training_s:
        return f"it took {claims.answer_s:.1f} s to answer, for steps that took {training_s:.1f} s; try again later"
    ahead_max = config.evidence_lead_s_max * claims.samples_per_s + config.evidence_lead_steps_max * int(
        work.batches[-1]
    )
    if work.samples > claims.samples + ahead_max:
        return f"its evidence covers {work.samples:,} samples, but it has reported only {claims.samples:,} to the swarm"
    return ""


def _moving_average(losses: NDArray[np.float32], window_steps: int) -> NDArray[np.float64]:
    """Return the centred moving average of the losses, float64[n]. The window is shorter at both ends."""
    window = np.ones(min(window_steps, len(losses)))
    counts = np.convolve(np.ones(len(losses)), window, "same")
    return np.convolve(losses.astype(np.float64), window, "same") / counts


def _rank_correlation(reported: NDArray[Any], recomputed: NDArray[Any]) -> float:
    """Return Spearman's correlation. Ranks keep a few hard samples from outweighing all others."""
    ranks = np.array(
        [np.argsort(np.argsort(values, kind="stable"), kind="stable") for values in (reported, recomputed)], np.float64
    )
    centred = ranks - ranks.mean(1, keepdims=True)
    # Both rows are permutations of the same ranks, so their norms are equal.
    return float(centred[0] @ centred[1] / (centred[0] @ centred[0]))
