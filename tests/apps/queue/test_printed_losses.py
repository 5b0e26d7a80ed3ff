"""Tests that failures are detected from printed losses, without false alarms for healthy programs."""

import math
import random
from collections.abc import Callable, Iterable, Iterator

import pytest

from gossip.apps.queue.figures import parse_metrics
from gossip.apps.queue.printed_losses import PrintedLosses


def finding_kinds(lines: Iterable[str]) -> list[str]:
    """Feed a program's output to the monitor as the queue does, and return the kinds of its findings."""
    monitor = PrintedLosses()
    findings = []
    for number, line in enumerate(lines):
        metrics = parse_metrics(line)
        findings += monitor.on_line(line, metrics, metrics.get("step", number))
    return [finding.kind for finding in [*findings, *monitor.on_end()]]


def falling_losses(steps: int, rng: random.Random, start: float = 2.3) -> list[float]:
    return [start * math.exp(-8 * step / steps) + 0.02 + abs(rng.gauss(0, 0.05)) for step in range(steps)]


def five_folds(rng: random.Random) -> Iterator[str]:
    for fold in range(5):
        yield f"fold {fold}"
        yield from (f"step {step} loss {loss:.4f}" for step, loss in enumerate(falling_losses(400, rng)))


def folds_without_steps(rng: random.Random) -> Iterator[str]:
    for _ in range(5):
        yield from (f"loss={loss:.4f}" for loss in falling_losses(400, rng))


def shared_step_counter(rng: random.Random) -> Iterator[str]:
    losses = [loss for _ in range(3) for loss in falling_losses(500, rng)]
    yield from (f"step={step} loss={loss:.4f}" for step, loss in enumerate(losses))


def gan(rng: random.Random) -> Iterator[str]:
    for step in range(2_000):
        yield f"step {step} [D loss: {0.7 * math.exp(-step / 300):.3f}] [G loss: {0.7 + step / 200:.3f}]"


def resumed_language_model(rng: random.Random) -> Iterator[str]:
    for step in range(50_000, 62_000, 10):
        yield f"step={step} loss={2.31 - 0.12 * (step - 50_000) / 12_000 + rng.gauss(0, 0.03):.4f}"


def fine_tuning(rng: random.Random) -> Iterator[str]:
    """Print a noisy loss that starts near its minimum."""
    yield from (f"step={step} loss={0.05 * rng.lognormvariate(0, 0.7):.5f}" for step in range(2_000))


def running_epoch_sum(rng: random.Random) -> Iterator[str]:
    """Print the running sum of each epoch's losses, as many beginners' progress bars do."""
    for _ in range(3):
        total = 0.0
        for loss in falling_losses(900, rng):
            total += loss
            yield f"loss={total:.3f}"


def negative_loss(rng: random.Random) -> Iterator[str]:
    """Print a negative loss, like the log-likelihood loss of a flow or a mixture model."""
    yield from (f"step={step} loss={-step / 100 + rng.gauss(0, 0.3):.3f}" for step in range(2_000))


def harder_data(rng: random.Random) -> Iterator[str]:
    """Print three phases: 10 classes, then 100 classes, then a plateau."""
    losses = [*falling_losses(400, rng), *falling_losses(400, rng, 4.6), *(1.5 + rng.gauss(0, 0.1) for _ in range(400))]
    yield from (f"step={step} loss={loss:.4f}" for step, loss in enumerate(losses))


def search(rng: random.Random) -> Iterator[str]:
    """Print a learning-rate search whose last rates are far too high."""
    for rate in (0.001, 0.01, 0.1, 1.0):
        losses = falling_losses(300, rng) if rate < 0.1 else [2.3 + rng.gauss(0, 0.2) for _ in range(300)]
        yield from (f"lr={rate} step {step} loss {loss:.3f}" for step, loss in enumerate(losses))


def episodes(rng: random.Random) -> Iterator[str]:
    yield from (f"Episode {number} Score: {number % 200} Loss: {0.01 + number / 50:.3f}" for number in range(1_000))


def reinforcement_learning(rng: random.Random) -> Iterator[str]:
    """Print a loss that grows with the reward."""
    yield from (f"step {step} reward: {step / 10} loss: {0.01 + step / 100}" for step in range(2_000))


def best_so_far(rng: random.Random) -> Iterator[str]:
    best = math.inf
    for epoch, loss in enumerate(falling_losses(300, rng)):
        yield f"best val loss: {best:.4f}"
        yield f"epoch {epoch}: train loss={loss:.4f} val_loss={loss + 0.05:.4f} aux_loss: nan (disabled)"
        best = min(best, loss)


def mixed_precision(rng: random.Random) -> Iterator[str]:
    """Print a few infinite losses, as dynamic loss scaling produces when it skips steps."""
    for step, loss in enumerate(falling_losses(400, rng)):
        yield f"step {step} loss {'inf' if step in (0, 1, 200) else loss}"


HEALTHY_PROGRAMS: list[Callable[[random.Random], Iterator[str]]] = [
    five_folds, folds_without_steps, shared_step_counter, gan, running_epoch_sum, harder_data, search,
    episodes, resumed_language_model, fine_tuning, negative_loss, reinforcement_learning, best_so_far, mixed_precision,
]  # fmt: skip


@pytest.mark.parametrize("program", HEALTHY_PROGRAMS, ids=lambda program: program.__name__)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))])
def test_healthy_program_has_no_findings(program: Callable[[random.Random], Iterator[str]], seed: int) -> None:
    assert finding_kinds(program(random.Random(seed))) == []


def test_persistent_nan_loss_is_reported() -> None:
    lines = [f"step={step} loss={2.3 if step < 20 else math.nan} accuracy=0.1" for step in range(900)]
    assert finding_kinds(lines) == ["not finite"]
    assert finding_kinds(["loss=0.3", "loss=nan"]) == ["not finite"], "a single NaN counts if it is the final loss"


def test_exploding_loss_is_reported() -> None:
    """The loss explodes early or late in the run, and does not recover."""
    healthy_losses = falling_losses(400, random.Random(1))
    for healthy_steps in (10, 400):
        assert finding_kinds(f"loss={loss}" for loss in [*healthy_losses[:healthy_steps], *[900.0] * 300]) == [
            "loss above its start"
        ]


def test_unrelated_output_does_not_suppress_findings() -> None:
    warning_lines = ["  return F.conv2d(input, weight, bias)", "Metric val_loss improved. New best score: 0.512"]
    assert finding_kinds([*warning_lines, *(f"loss={2.0 if step < 50 else 1e6}" for step in range(300))]) == [
        "loss above its start"
    ]
    assert finding_kinds(f"train_loss={'nan.0' if step > 50 else 0.5}" for step in range(100)) == ["not finite"]


def test_hugging_face_zero_loss_with_nan_gradient_is_reported() -> None:
    """Hugging Face prints 0 for a NaN loss, so only the gradient norm reveals it."""
    lines = [{"loss": 0.0 if step > 50 else 2.0, "grad_norm": math.nan if step > 50 else 1.0} for step in range(100)]
    assert finding_kinds(map(str, lines)) == ["not finite"]
