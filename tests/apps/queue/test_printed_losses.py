"""Tests that failures are detected from printed losses, without false alarms for healthy programs."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable, Iterator

import pytest

from gossip.apps.queue.figures import all_figures
from gossip.apps.queue.printed_losses import PrintedLosses


def kinds(lines: Iterable[str]) -> list[str]:
    """Feed a program's output to the monitor as the queue does, and return the kinds of its findings."""
    watch, found = PrintedLosses(), []
    for number, line in enumerate(lines):
        figures = all_figures(line)
        found += watch.on_line(line, figures, figures.get("step", number))
    return [finding.kind for finding in [*found, *watch.on_end()]]


def falling(steps: int, draw: random.Random, start: float = 2.3) -> list[float]:
    return [start * math.exp(-8 * step / steps) + 0.02 + abs(draw.gauss(0, 0.05)) for step in range(steps)]


def five_folds(draw: random.Random) -> Iterator[str]:
    for fold in range(5):
        yield f"fold {fold}"
        yield from (f"step {step} loss {loss:.4f}" for step, loss in enumerate(falling(400, draw)))


def folds_without_steps(draw: random.Random) -> Iterator[str]:
    for _ in range(5):
        yield from (f"loss={loss:.4f}" for loss in falling(400, draw))


def one_count_for_three_runs(draw: random.Random) -> Iterator[str]:
    losses = [loss for _ in range(3) for loss in falling(500, draw)]
    yield from (f"step={step} loss={loss:.4f}" for step, loss in enumerate(losses))


def gan(draw: random.Random) -> Iterator[str]:
    for step in range(2_000):
        yield f"step {step} [D loss: {0.7 * math.exp(-step / 300):.3f}] [G loss: {0.7 + step / 200:.3f}]"


def resumed_language_model(draw: random.Random) -> Iterator[str]:
    for step in range(50_000, 62_000, 10):
        yield f"step={step} loss={2.31 - 0.12 * (step - 50_000) / 12_000 + draw.gauss(0, 0.03):.4f}"


def fine_tuned(draw: random.Random) -> Iterator[str]:
    """Print a noisy loss that starts near its minimum."""
    yield from (f"step={step} loss={0.05 * draw.lognormvariate(0, 0.7):.5f}" for step in range(2_000))


def sum_of_an_epoch(draw: random.Random) -> Iterator[str]:
    """Print the running sum of each epoch's losses, as many beginners' progress bars do."""
    for _ in range(3):
        total = 0.0
        for loss in falling(900, draw):
            total += loss
            yield f"loss={total:.3f}"


def negative(draw: random.Random) -> Iterator[str]:
    """Print a negative loss, like the log-likelihood loss of a flow or a mixture model."""
    yield from (f"step={step} loss={-step / 100 + draw.gauss(0, 0.3):.3f}" for step in range(2_000))


def harder_data(draw: random.Random) -> Iterator[str]:
    """Print three phases: 10 classes, then 100 classes, then a plateau."""
    losses = [*falling(400, draw), *falling(400, draw, 4.6), *(1.5 + draw.gauss(0, 0.1) for _ in range(400))]
    yield from (f"step={step} loss={loss:.4f}" for step, loss in enumerate(losses))


def search(draw: random.Random) -> Iterator[str]:
    """Print a learning-rate search whose last rates are far too high."""
    for rate in (0.001, 0.01, 0.1, 1.0):
        losses = falling(300, draw) if rate < 0.1 else [2.3 + draw.gauss(0, 0.2) for _ in range(300)]
        yield from (f"lr={rate} step {step} loss {loss:.3f}" for step, loss in enumerate(losses))


def episodes(draw: random.Random) -> Iterator[str]:
    yield from (f"Episode {number} Score: {number % 200} Loss: {0.01 + number / 50:.3f}" for number in range(1_000))


def reinforcement(draw: random.Random) -> Iterator[str]:
    """Print a loss that grows with the reward."""
    yield from (f"step {step} reward: {step / 10} loss: {0.01 + step / 100}" for step in range(2_000))


def best_so_far(draw: random.Random) -> Iterator[str]:
    best = math.inf
    for epoch, loss in enumerate(falling(300, draw)):
        yield f"best val loss: {best:.4f}"
        yield f"epoch {epoch}: train loss={loss:.4f} val_loss={loss + 0.05:.4f} aux_loss: nan (disabled)"
        best = min(best, loss)


def mixed_precision(draw: random.Random) -> Iterator[str]:
    """Print a few infinite losses, as dynamic loss scaling produces when it skips steps."""
    for step, loss in enumerate(falling(400, draw)):
        yield f"step {step} loss {'inf' if step in (0, 1, 200) else loss}"


HEALTHY: list[Callable[[random.Random], Iterator[str]]] = [
    five_folds, folds_without_steps, one_count_for_three_runs, gan, sum_of_an_epoch, harder_data, search, episodes,
    resumed_language_model, fine_tuned, negative, reinforcement, best_so_far, mixed_precision,
]  # fmt: skip


@pytest.mark.parametrize("program", HEALTHY, ids=lambda program: program.__name__)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))])
def test_a_healthy_program(program: Callable[[random.Random], Iterator[str]], seed: int) -> None:
    assert kinds(program(random.Random(seed))) == []


def test_a_loss_that_stays_no_number() -> None:
    lines = [f"step={step} loss={2.3 if step < 20 else math.nan} accuracy=0.1" for step in range(900)]
    assert kinds(lines) == ["not finite"]
    assert kinds(["loss=0.3", "loss=nan"]) == ["not finite"], "a single NaN counts if it is the final loss"


def test_a_training_that_comes_apart() -> None:
    """The loss explodes early or late in the run, and does not recover."""
    good = falling(400, random.Random(1))
    for healthy in (10, 400):
        assert kinds(f"loss={loss}" for loss in [*good[:healthy], *[900.0] * 300]) == ["loss above its start"]


def test_words_in_a_warning_excuse_no_explosion() -> None:
    others = ["  return F.conv2d(input, weight, bias)", "Metric val_loss improved. New best score: 0.512"]
    assert kinds([*others, *(f"loss={2.0 if step < 50 else 1e6}" for step in range(300))]) == ["loss above its start"]
    assert kinds(f"train_loss={'nan.0' if step > 50 else 0.5}" for step in range(100)) == ["not finite"]


def test_hugging_face_prints_0_for_a_loss_that_is_no_number() -> None:
    """Hugging Face prints 0 for a NaN loss, so only the gradient norm reveals it."""
    lines = [{"loss": 0.0 if step > 50 else 2.0, "grad_norm": math.nan if step > 50 else 1.0} for step in range(100)]
    assert kinds(map(str, lines)) == ["not finite"]
