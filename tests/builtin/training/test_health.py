"""Tests that the health checks report a failing run quickly, and never report a healthy run.

A *finding* is a reported problem. The *chance loss* is the loss of uniform predictions. The finding "strange data"
means that one node's samples contradict the data of the other nodes.
"""

import math
import random
from collections.abc import Iterable
from typing import Any

import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.config import HealthConfig
from gossip.builtin.training.health import Health
from gossip.builtin.training.loss_watch import LossWatch
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset
from gossip.node.evaluation import Evaluation

CHANCE_LOSS = math.log(10)


def loss_findings(losses: Iterable[float]) -> list[tuple[int, str]]:
    watch = LossWatch(CHANCE_LOSS)
    return [(step, finding.kind) for step, loss in enumerate(losses) for finding in watch.on_loss(step, loss)]


@pytest.mark.parametrize("seed", range(20))
def test_healthy_losses_are_not_reported(seed: int) -> None:
    """The loss falls, with the noise of small batches, one bad batch, and a plateau at the end."""
    rng = random.Random(seed)
    losses = [2.3 * math.exp(-step / 400) * rng.lognormvariate(0, 0.6) + 0.01 for step in range(4_000)]
    losses[1_000] = 9.0
    assert loss_findings(losses) == [], f"seed {seed}"
    assert loss_findings(losses[2_000:]) == [], f"seed {seed}: a restart from a trained model must not be reported"


def test_falling_loss_above_chance_is_not_reported() -> None:
    """A randomly initialised last layer on pretrained features starts with a high loss, which then falls normally."""
    assert loss_findings(12 * math.exp(-step / 60) + 0.3 for step in range(1_000)) == []


def test_a_loss_that_rises_is_reported_within_fifty_steps() -> None:
    """Once the loss has stayed high for hundreds of steps, the finding is marked as certain, which may end the run."""
    falling_losses = [2.3 * math.exp(-step / 100) for step in range(500)]
    (step, kind), *more = loss_findings([*falling_losses, *[3.5] * 100])
    assert kind in ("loss above its start", "loss far above its best") and step < 550
    assert len(more) <= 1, "each kind of finding is reported only once"
    watch = LossWatch(CHANCE_LOSS)
    findings = [
        finding for step, loss in enumerate([*falling_losses, *[3.5] * 400]) for finding in watch.on_loss(step, loss)
    ]
    assert [finding.kind for finding in findings if finding.is_certain] == ["loss stays high"]


def test_a_flat_loss_and_a_nan_are_reported() -> None:
    assert loss_findings([2.3] * 1_500) == [(1_000, "no progress")]
    assert loss_findings([2.3] * 50 + [math.nan, math.nan]) == [(50, "not finite")]


def evaluation_event(loss: float | None, accuracy: float) -> tuple[str, dict[str, Any]]:
    """Return an event's name and fields. "looked_at" is the number of evaluated samples."""
    return "evaluated", {"held_out_loss": loss, "accuracy": accuracy, "looked_at": 1_000}


def finding_kinds(health: Health) -> list[str]:
    findings = []
    while not health.findings.empty():
        findings.append(health.findings.get().kind)
    return findings


def test_non_iid_data_are_not_reported() -> None:
    """This node has only two of ten classes, which explains two patterns that would otherwise look like faults.

    Its training loss is near 0 at first, and rises once it averages with peers. Its held-out loss, which covers all
    classes, is far above its training loss.
    """
    health = Health({}, CHANCE_LOSS)
    own_labels = np.arange(2).repeat(50)
    all_classes = np.arange(10).repeat(10)
    health.on_labels(own_labels, all_classes)
    for period in range(20):
        for step in range(100):
            health.on_loss(100 * period + step, 0.001 if period < 5 else 0.9)
        health.on_event(*evaluation_event(6.0 - 0.2 * period, 0.2 + 0.03 * period))
    assert finding_kinds(health) == []


def test_overfitting_is_reported_only_if_the_accuracy_falls() -> None:
    """If the held-out loss rises while the accuracy is constant, the model is only becoming overconfident."""
    health = Health({}, CHANCE_LOSS, can_augment=True)
    for step in range(100):
        health.on_loss(step, 0.001)
    for loss in (0.3, 0.5, 0.7, 0.9):
        health.on_event(*evaluation_event(loss, 0.93))
    assert finding_kinds(health) == []
    health.on_event(*evaluation_event(1.1, 0.80))
    health.on_event(*evaluation_event(1.2, 0.79))
    finding = health.findings.get_nowait()
    assert finding.kind == "overfitting" and "train.augment" in finding.advice


def test_long_warm_up_is_not_reported() -> None:
    """Random weights give twice the chance loss, and for thousands of steps the rate is too low to change that."""
    rng = random.Random(1)
    for first in (2 * CHANCE_LOSS, CHANCE_LOSS):
        watch = LossWatch(CHANCE_LOSS)
        assert not any(watch.on_loss(step, rng.gauss(first, 0.2), step / 6e6) for step in range(5_000))


def test_high_rate_is_not_blamed_if_the_loss_never_rose() -> None:
    """A "loss stays high" finding would make the dashboard halve a rate that is already too low."""
    assert [kind for _, kind in loss_findings([2 * CHANCE_LOSS] * 1_500)] == ["no progress"]


@pytest.mark.parametrize(
    ("later", "expected"), [(CHANCE_LOSS, "no progress"), (4 * CHANCE_LOSS, "loss above its start")]
)
def test_faults_are_reported_during_a_long_warm_up(later: float, expected: str) -> None:
    """`later` is the loss of every step after the first 100."""
    watch = LossWatch(CHANCE_LOSS)
    warm_up_steps = 200_000
    losses = [CHANCE_LOSS] * 100 + [later] * (warm_up_steps // 10)
    findings = [
        finding.kind for step, loss in enumerate(losses) for finding in watch.on_loss(step, loss, step / warm_up_steps)
    ]
    assert findings[:1] == [expected]


@pytest.mark.parametrize(("own_floor", "expected"), [(0.1, []), (2.5, ["strange data"])])
def test_old_training_losses_are_not_compared_with_a_new_model(own_floor: float, expected: list[str]) -> None:
    """A slow node is evaluated every other step, so its average training loss still includes the untrained model.

    That lag must not be reported. A training loss that stays high must be reported. The node's training loss falls
    towards `own_floor`.
    """
    health = Health({}, CHANCE_LOSS)
    health.on_labels(np.arange(100) % 10, np.arange(100) % 10)
    for step in range(73):
        falling = 6 * math.exp(-step / 8)
        health.on_loss(step, falling + own_floor)
        if step % 2:
            health.on_event(*evaluation_event(falling + 0.1, 0.9))
    assert finding_kinds(health) == expected


@pytest.mark.parametrize(
    ("steps", "accuracy", "target", "is_reported"),
    [(73, 0.6, 0.0, True), (73, 0.6, 0.9, True), (73, 0.99, 0.0, False), (73, 0.79, 0.8, False), (900, 0.6, 0, False)],
)
def test_too_short_run_is_reported(steps: int, accuracy: float, target: float, is_reported: bool) -> None:
    health = Health({}, CHANCE_LOSS)
    health.on_end(steps, accuracy, 1_000, target)
    assert finding_kinds(health) == (["too few steps"] if is_reported else [])


def test_trainer_reports_nothing_early_in_a_long_warm_up() -> None:
    """In a run of ten million steps, the learning rate of the first thousand steps is too low to reduce the loss."""
    rng = np.random.default_rng(1)
    images = rng.integers(0, 255, (400, 1, 4, 1), np.uint8)
    labels = rng.integers(0, 10, 400).astype(np.uint16)
    model = build_model(resolve_layers(["dense 8", "relu", "dense classes"], (1, 4, 1), 10), (0.5,), (0.1,), batch=32)
    trainer = Trainer(TrainSpec(), 1, model, Dataset(images, labels, images, labels), np.arange(400), order_seed=1)
    trainer.set_progress(0.0, 1e-7)
    assert np.mean([trainer.step() for _ in range(1_100)]) > 1.25 * CHANCE_LOSS
    assert finding_kinds(trainer.health) == []


def test_wrong_labels_on_one_node_are_reported_as_strange_data() -> None:
    """The model fits the held-out samples, so the cause is this node's data and not the learning rate."""
    good_evaluation = Evaluation(loss=0.2, accuracy=0.95, predictions=np.zeros(250, np.uint16))
    health = Health({}, CHANCE_LOSS, lambda: good_evaluation)
    for step in range(1_000):
        health.on_loss(step, 4.0)
    assert finding_kinds(health) == ["strange data"]


def test_barely_predictable_labels_are_not_reported() -> None:
    """A loss near chance counts as progress if the accuracy is above chance, or the classes are few."""
    for classes, accuracy, expected in ((2, 0.51, []), (10, 0.16, []), (10, 0.1, ["no progress"])):
        chance_loss = math.log(classes)
        evaluation = Evaluation(0.95 * chance_loss, accuracy, np.zeros(1_000, np.uint16))
        health = Health({}, chance_loss, lambda evaluation=evaluation: evaluation)
        health.on_labels(np.arange(100) % classes, np.arange(100) % classes)
        for step in range(1_100):
            health.on_loss(step, 0.95 * chance_loss)
        assert finding_kinds(health) == expected


def test_layer_findings_name_the_layer() -> None:
    """Of two layers, one gets no gradient and the other gets too large an update."""
    health = Health({'layer 1 "dense 8"': slice(0, 64), 'layer 3 "dense 2"': slice(64, 80)}, CHANCE_LOSS)
    x = np.ones(256, np.float32)
    gradient = np.full(256, 0.1, np.float32)
    gradient[64:80] = 0.0
    health.on_loss(0, 2.3)
    assert health.weights_before_step(0, x) is None
    weights_before_step = health.weights_before_step(HealthConfig().layer_check_every_steps - 1, x)
    assert weights_before_step is not None
    x[:64] += 0.5
    health.on_step(weights_before_step, x, gradient)
    health.on_step(weights_before_step, x, gradient)
    findings = {}
    while not health.findings.empty():
        finding = health.findings.get()
        findings[finding.kind] = finding.saw
    assert findings["a layer does not learn"].startswith('layer 3 "dense 2"')
    assert findings["updates too large"] == 'one step changes layer 1 "dense 8" by 50% of its weights'


def test_zero_gradient_of_a_converged_model_is_not_reported() -> None:
    """A converged model has a loss near 0, so it is expected to have almost no gradient."""
    health = Health({'layer 1 "dense 8"': slice(0, 64)}, CHANCE_LOSS)
    for step in range(400):
        health.on_loss(step, 2.3 * math.exp(-step / 20))
    x = np.ones(256, np.float32)
    for _ in range(3):
        health.on_step([x[:64].copy()], x, np.zeros(256, np.float32))
    assert health.findings.empty()


def test_large_distance_from_peers_is_reported_once() -> None:
    health = Health({})
    for number in range(4):
        health.on_event("status", {"exchanges": 30 * number, "exchanges_failed": 0, "distance": 2.0})
    assert health.findings.get_nowait().kind == "apart from the swarm" and health.findings.empty()


def test_config_sets_the_thresholds_of_loss_layer_and_swarm_checks() -> None:
    """The same loss, update and distance cause no finding by default, and three findings with strict thresholds."""
    strict = HealthConfig(no_progress_steps=50, update_ratio_max=0.001, relative_distance_max=0.1, confirmations=1)
    for config, expected in (
        (HealthConfig(), []),
        (strict, ["no progress", "updates too large", "apart from the swarm"]),
    ):
        health = Health({"layer": slice(0, 8)}, CHANCE_LOSS, config=config)
        x = np.ones(8, np.float32)
        for step in range(100):
            health.on_loss(step, 2.3)
        health.on_step([x * np.float32(0.99)], x, x)
        health.on_event("status", {"exchanges": 30, "exchanges_failed": 0, "distance": 0.5})
        assert finding_kinds(health) == expected


def test_tiny_steps_at_the_end_of_the_schedule_are_not_reported() -> None:
    """The learning rate ends at 0, even if the labels are barely predictable and the loss stays high."""
    rng = np.random.default_rng(1)
    images = rng.integers(0, 255, (400, 1, 4, 1), np.uint8)
    labels = rng.integers(0, 2, 400).astype(np.uint16)
    # One weakly predictive feature.
    images[:, 0, 0, 0] = np.where(rng.random(400) < 0.65, 200 * labels, images[:, 0, 0, 0])
    model = build_model(resolve_layers(["dense 8", "relu", "dense classes"], (1, 4, 1), 2), (0.5,), (0.5,), batch=32)
    data = Dataset(images, labels, images, labels)
    trainer = Trainer(TrainSpec(learning_rate=0.01), 1, model, data, np.arange(400), order_seed=1)
    for progress in (0.1, 0.998):
        trainer.set_progress(progress, 0.0)
        for _ in range(500):
            trainer.step()
    assert finding_kinds(trainer.health) == []
