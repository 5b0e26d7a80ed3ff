"""Detects early that a node's run is going wrong: from its losses, its evaluations, and periodic checks of each layer.

A check reads a sample of each layer's weights and gradient. Each detected problem is queued as a `Finding`. This module
does no I/O: the node's main loop takes the findings and emits them as events. The thresholds are in `HealthConfig`.

The four texts of a `Finding` are its kind, the observation, the likely cause and the suggested remedy.
"""

import math
import queue
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.training.config import HEALTH_DEFAULTS, HealthConfig
from gossip.builtin.training.loss_watch import Finding, LossWatch, far_above_best_finding
from gossip.node.evaluation import Evaluation

# The minimum and maximum number of earlier checks over which a layer's median gradient is computed.
GRADIENT_HISTORY_MIN, GRADIENT_HISTORY_MAX = 5, 21


@dataclass(slots=True)
class Layer:
    """The sampled weights of one layer in the flat parameter vector, and the history of their gradient."""

    name: str
    part: slice  # an evenly spaced sample of the weights
    gradients: list[float] = field(default_factory=list)  # RMS at earlier checks


@dataclass(slots=True)
class _Interval:
    """The steps since an evaluation."""

    totals: tuple[int, float]  # the number and the sum of all training losses at the start of the interval
    held_out: float  # the highest held-out loss at its start or since


class Health:
    """One node's health checks. The trainer's thread calls `on_...`; any other thread may take the findings."""

    def __init__(
        self,
        layers: Mapping[str, slice],
        chance_loss: float = math.inf,
        evaluate: Callable[[], Evaluation] | None = None,
        *,
        can_augment: bool = False,
        config: HealthConfig = HEALTH_DEFAULTS,
    ) -> None:
        """Set up the checks.

        Args:
            layers: The span of each trainable layer's weights in the flat vector, by layer name.
            chance_loss: The loss of a model that gives every class the same probability.
            evaluate: Evaluates the model immediately, on some held-out samples of all classes.
            can_augment: Whether the run could augment its images, but does not.
            config: The thresholds.
        """
        self.findings: queue.SimpleQueue[Finding] = queue.SimpleQueue()
        self._config = config
        self._losses = LossWatch(chance_loss, config)
        self._chance_loss = chance_loss
        self._evaluate = evaluate
        self._can_augment = can_augment
        self._learned_loss_max = config.near_chance_share * chance_loss  # below it the model has learned something
        self._layers = [Layer(name, _strided_slice(part, config.sampled_weights)) for name, part in layers.items()]
        # For each (kind of finding, layer name), the number of consecutive checks that have detected the problem.
        self._consecutive_detections: dict[tuple[str, str], int] = {}
        self._reported: set[str] = set()  # kinds of findings, and names of harmful members
        self._held_out_covers_swarm = True
        self._chance_accuracy = 0.0  # the accuracy of always predicting the most frequent class
        self._label_entropy = math.inf  # the loss of a model that knows only this node's label frequencies
        self._step = 0
        self._has_reported_high_loss = False
        self._best_held_out_loss = math.inf  # the lowest held-out loss
        self._best_accuracy = 0.0
        self._interval: _Interval | None = None
        self._exchange_totals = (0, 0)  # completed and failed exchanges with peers, as of the last status event

    def on_labels(
        self, own_labels: NDArray[Any], held_out: NDArray[Any], *, held_out_covers_swarm: bool = True
    ) -> None:
        """Record the labels of this node's samples and of the held-out ones: both int[n], or empty if unknown.

        `held_out_covers_swarm` says whether the held-out samples represent all members' data, and not only this node's.
        """
        classes = int(max(own_labels.max(initial=0), held_out.max(initial=0))) + 1
        own_frequencies, held_out_frequencies = (
            np.bincount(labels, minlength=classes) / max(1, labels.size) for labels in (own_labels, held_out)
        )
        self._chance_accuracy = float(held_out_frequencies.max())
        self._label_entropy = -float(np.sum(own_frequencies * np.log(np.maximum(own_frequencies, 1e-12))))
        label_distance = float(np.abs(own_frequencies - held_out_frequencies).sum() / 2)
        self._losses.is_non_iid = not held_out_covers_swarm or label_distance > self._config.non_iid_label_distance
        self._held_out_covers_swarm = held_out_covers_swarm

    def on_loss(self, step: int, loss: float, rate_share: float = 1.0) -> None:
        """Check a training loss. `rate_share` is the step's learning rate divided by the peak rate."""
        self._step = step
        was_stuck = self._losses.is_stuck
        for finding in self._losses.on_loss(step, loss, rate_share):
            self._on_loss_finding(finding)
        if self._losses.is_stuck and not was_stuck and self._evaluate is not None:
            self._compare_data(self._losses.mean, self._evaluate().loss, is_certain=True)

    def _on_loss_finding(self, finding: Finding) -> None:
        """Report a high loss, after a held-out evaluation has shown whether the model or the local data cause it."""
        if self._evaluate is None or finding.kind == "not finite":
            self.findings.put(finding)
            return
        evaluation = self._evaluate()
        if self._fits_only_held_out(self._losses.mean, evaluation.loss):
            self._report_if_confirmed(
                True, "", _inconsistent_data_finding(finding.saw, evaluation.loss), is_certain=True
            )
        elif finding.kind != "no progress" or self._is_at_chance(evaluation):
            self._has_reported_high_loss = True
            self.findings.put(finding)

    def _is_at_chance(self, evaluation: Evaluation) -> bool:
        """Return whether the accuracy is at chance level.

        Always false with few classes, because even a healthy model may then be close to chance.
        """
        noise = self._accuracy_margin(evaluation.accuracy, len(evaluation.predictions))
        has_many_classes = self._chance_loss > math.log(self._config.few_classes)
        return has_many_classes and evaluation.accuracy < self._chance_accuracy + noise

    def weights_before_step(self, step: int, x: NDArray[np.float32]) -> list[NDArray[np.float32]] | None:
        """Copy a sample of the weights before a step, for `on_step`. Return None if this step is not checked."""
        is_due = (step + 1) % self._config.layer_check_every_steps == 0
        return [x[layer.part].copy() for layer in self._layers] if is_due else None

    def on_step(
        self, weights_before_step: list[NDArray[np.float32]], x: NDArray[np.float32], gradient: NDArray[np.float32]
    ) -> None:
        """Check the layers after a step. gradient: float32, as long as x."""
        gradients = [_rms(gradient[layer.part]) for layer in self._layers]
        for layer, weights, gradient_rms in zip(self._layers, weights_before_step, gradients, strict=True):
            self._check_layer(layer, _rms(weights), gradient_rms, _rms(x[layer.part] - weights), max(gradients))

    def on_event(self, name: str, fields: Mapping[str, Any]) -> None:
        """Process one of this node's events. Only "evaluated" and "status" events are used."""
        if name == "evaluated":
            loss = fields["held_out_loss"]
            # "looked_at" is the number of evaluated samples.
            self._on_evaluation(math.inf if loss is None else loss, fields["accuracy"], fields["looked_at"])
        elif name == "status":
            totals = fields["exchanges"], fields["exchanges_failed"]
            self._on_exchanges(
                totals[0] - self._exchange_totals[0], totals[1] - self._exchange_totals[1], fields["distance"]
            )
            self._exchange_totals = totals

    def on_dead_relu_fractions(self, shares: Mapping[str, float]) -> None:
        """Check for dead ReLUs, given each layer's share of outputs that were 0 for a whole batch."""
        for name, share in shares.items():
            self._report_if_confirmed(share > self._config.dead_share_max, name, Finding(
                "dead ReLUs",
                f"{share:.0%} of the outputs of {name} are 0 for every sample",
                "large steps have pushed its weights to where they no longer get a gradient",
                "half the learning rate, or a normalisation layer before it",
            ), is_certain=True)  # fmt: skip

    def _on_evaluation(self, loss: float, accuracy: float, samples: int) -> None:
        """Check an evaluation on `samples` held-out samples for overfitting, collapse and inconsistent data."""
        config = self._config
        noise = self._accuracy_margin(accuracy, samples)
        self._best_held_out_loss = min(self._best_held_out_loss, loss)
        self._best_accuracy = max(self._best_accuracy, accuracy - noise)
        train_loss = self._losses.mean
        is_worse = (
            loss > config.overfit_loss_ratio * self._best_held_out_loss and accuracy + noise < self._best_accuracy
        )
        fits_training_data = train_loss < loss / config.overfit_gap_ratio and not self._losses.is_near_chance
        self._report_if_confirmed(is_worse and fits_training_data and not self._losses.is_non_iid, "", Finding(
            "overfitting",
            f"the accuracy on held-out samples is {accuracy:.1%}, and was {self._best_accuracy:.1%}",
            "the model overfits: it memorises its training samples",
            "a shorter run, a smaller model, or more data" + (", or train.augment" if self._can_augment else ""),
        ))  # fmt: skip
        if (losses := self._end_interval(loss)) is None:
            return
        train_loss, highest_held_out_loss = losses
        has_forgotten = self._best_held_out_loss < self._learned_loss_max < self._chance_loss < loss
        has_collapsed = (
            has_forgotten and train_loss > config.relapse_share * self._chance_loss and self._losses.is_non_iid
        )
        self._report_if_confirmed(has_collapsed, "", far_above_best_finding(self._step, loss, self._best_held_out_loss))
        self._compare_data(train_loss, highest_held_out_loss)

    def _end_interval(self, held_out: float) -> tuple[float, float] | None:
        """Return (training loss, highest held-out loss) of the current interval, or None if it is still too short.

        The training losses of an interval come from earlier models than the evaluation at its end. While the model
        learns fast, that alone makes them far higher than the held-out loss. So the highest held-out loss of the
        interval is returned, which includes the evaluation at its start.
        """
        totals = self._losses.totals
        interval = self._interval
        if interval is None:
            self._interval = _Interval(totals, held_out)
            return None
        interval.held_out = max(interval.held_out, held_out)
        steps = totals[0] - interval.totals[0]  # `totals` holds the number and the sum of the training losses
        if steps < self._config.compared_steps_min:
            return None
        self._interval = _Interval(totals, held_out)
        # In a long interval, the mean includes outdated losses. So use the moving average if it is lower.
        return min((totals[1] - interval.totals[1]) / steps, self._losses.mean), interval.held_out

    def _compare_data(self, train_loss: float, held_out: float, is_certain: bool = False) -> None:
        """Report this node's data if the training loss is high while the held-out loss is low."""
        reference_loss = max(self._label_entropy, self._learned_loss_max)
        fails_on_own_data = train_loss > self._config.strange_data_entropy_share * reference_loss
        are_data_inconsistent = self._fits_only_held_out(train_loss, held_out) and (fails_on_own_data or is_certain)
        observation = f"the loss is {train_loss:.3g} at step {self._step:,}"
        self._report_if_confirmed(
            are_data_inconsistent, "", _inconsistent_data_finding(observation, held_out), is_certain
        )

    def on_end(self, steps: int, accuracy: float, samples: int, target_accuracy: float = 0.0) -> None:
        """Check whether a finished run was too short.

        Args:
            steps: The largest number of steps that any member made.
            accuracy: The final accuracy.
            samples: The number of held-out samples on which it was measured.
            target_accuracy: The accuracy at which the run was meant to end; 0 for none.
        """
        config = self._config
        has_reached_target = 0 < target_accuracy <= accuracy + self._accuracy_margin(accuracy, samples)
        is_good = accuracy >= config.good_accuracy or has_reached_target
        self._report_if_confirmed(steps < config.enough_steps and not is_good, "", Finding(
            "too few steps",
            f"the run ended after only {steps:,} step{'' if steps == 1 else 's'}",
            "a model needs hundreds or thousands of steps to learn, so this model is probably far from its best",
            "a longer run (--time, train.samples), a smaller model, or a machine that is less busy",
        ), is_certain=True)  # fmt: skip

    def _accuracy_margin(self, accuracy: float, samples: int) -> float:
        """Return the margin of error of an accuracy that was measured on `samples` samples."""
        return self._config.accuracy_noise_sigmas * math.sqrt(max(accuracy * (1 - accuracy), 0.01) / max(1, samples))

    def _fits_only_held_out(self, train_loss: float, held_out: float) -> bool:
        """Whether the model fits held-out samples far better than this node's own."""
        limit = min(self._learned_loss_max, train_loss / self._config.strange_data_loss_ratio)
        return self._held_out_covers_swarm and held_out < limit

    def _on_exchanges(self, completed: int, failed: int, distance: float) -> None:
        """Check the exchange counts since the last status, and the relative distance to the peers' models."""
        config = self._config
        total = completed + failed
        are_failing = total >= config.judged_exchanges_min and failed > config.failed_exchanges_share_max * total
        self._report_if_confirmed(are_failing, "", Finding(
            "exchanges fail",
            f"{failed} of the last {total} exchanges failed",
            "the connection is saturated, or peers keep joining and leaving",
            "run gossip doctor, or limit the node's upload rate with --upload",
        ))  # fmt: skip
        self._report_if_confirmed(distance > config.relative_distance_max, "", Finding(
            "apart from the swarm",
            f"its model differs from the others' by {distance:.2g} times its own norm",
            "this node's data contradict the others': wrong labels, or different classes",
            "inspect this node's data: gossip data look DATA",
        ))  # fmt: skip

    def _check_layer(
        self, layer: Layer, weights: float, gradient: float, update: float, largest_gradient: float
    ) -> None:
        """Check one layer, given the RMS of its weights, gradient and update, and the largest layer's gradient RMS."""
        config = self._config
        name = layer.name
        update_ratio = update / max(weights, 1e-12)
        is_near_chance = self._losses.is_near_chance
        self._report_if_confirmed(gradient == 0.0 and is_near_chance, name, Finding(
            "a layer does not learn",
            f"{name} gets no gradient",
            "the layers after it output only 0, or nothing depends on it",
            "check the layers after it, then restart with half the learning rate",
        ), is_certain=True)  # fmt: skip
        self._report_if_confirmed(update_ratio > config.update_ratio_max, name, Finding(
            "updates too large",
            f"one step changes {name} by {update_ratio:.0%} of its weights",
            "the learning rate is too high",
            "a third of the learning rate",
        ))  # fmt: skip
        # Advise a higher learning rate only if no other problem was found, since it would not help a broken model.
        is_first_finding = not self._reported and not self._has_reported_high_loss
        is_too_small = 0 < update_ratio < config.update_ratio_min
        self._report_if_confirmed(is_too_small and is_near_chance and is_first_finding, name, Finding(
            "updates too small",
            f"one step changes {name} by {update_ratio:.1g} of its weights",
            "the learning rate is far too low",
            "ten times the learning rate, or the rate that gossip lr-find suggests",
        ))  # fmt: skip
        has_vanished = 0 < gradient < config.vanishing_gradient_ratio * largest_gradient
        self._report_if_confirmed(has_vanished and is_near_chance, name, Finding(
            "vanishing gradients",
            f"the gradient of {name} is {gradient / max(largest_gradient, 1e-30):.1g} times the largest layer gradient",
            "the gradient of the last layers does not reach this layer",
            "a normalisation layer or a residual connection between this layer and the last layers",
        ))  # fmt: skip
        history_size = len(layer.gradients)
        median_gradient = (
            sorted(layer.gradients)[history_size // 2] if history_size >= GRADIENT_HISTORY_MIN else math.inf
        )
        has_exploded = gradient > config.exploding_gradient_ratio * median_gradient
        self._report_if_confirmed(has_exploded and is_near_chance, name, Finding(
            "exploding gradients",
            f"the gradient of {name} is {gradient / max(median_gradient, 1e-30):.0f} times its usual norm",
            "a step has taken the model to a steep region of the loss",
            "train.clip = 1.0, or half the learning rate",
        ))  # fmt: skip
        layer.gradients = [*layer.gradients, gradient][-GRADIENT_HISTORY_MAX:]

    def report_harmful_members(self, members: Iterable[bytes]) -> None:
        """Report, once each, members whose updates make the model worse."""
        for name in sorted(member.hex()[:8] for member in members):
            if name not in self._reported:
                self._reported.add(name)
                self.findings.put(_harmful_member_finding(name))

    def _report_if_confirmed(self, is_present: bool, name: str, finding: Finding, is_certain: bool = False) -> None:
        """Queue the finding once enough consecutive checks have detected it, or at once if it `is_certain`.

        `is_present` is the result of this check. `name` is the layer's name, or "" if the finding concerns no layer.
        """
        key = finding.kind, name
        self._consecutive_detections[key] = self._consecutive_detections.get(key, 0) + 1 if is_present else 0
        needed = 1 if is_certain else self._config.confirmations
        # Report each kind of finding only for the first layer that has it.
        if self._consecutive_detections[key] >= needed and finding.kind not in self._reported:
            self._reported.add(finding.kind)
            self.findings.put(finding)


def _inconsistent_data_finding(observation: str, held_out: float) -> Finding:
    return Finding(
        "strange data",
        f"{observation}; on held-out samples it is {held_out:.3g}",
        "this node's samples contradict the others': wrong labels, or a different kind of input",
        "inspect this node's data: gossip data look DATA",
    )


def _harmful_member_finding(name: str) -> Finding:
    return Finding(
        "harmful member",
        f"exchanges with member {name} make this model worse, so its updates are now mostly ignored",
        "that member is broken, has wrong labels, or is attacking the run",
        f"if other members report the same: gossip ban RUN {name}",
    )


def _strided_slice(part: slice, count: int) -> slice:
    return slice(part.start, part.stop, max(1, (part.stop - part.start) // count))


def _rms(values: NDArray[np.float32]) -> float:
    """Return the root mean square, in float32: these checks run during training, and must be cheap."""
    return math.sqrt(float(np.dot(values, values)) / max(1, values.size))
