"""Tests that loops over arrays hold steps, and measure the signal share of gradients that they never show."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import gossip.arrays
from gossip.arrays.gradients import GradientRecovery, Source
from gossip.arrays.training import Training
from gossip.loop.sync.gradient_pairs import GradientPairs
from gossip.rule.signal import Signal
from tests.arrays.test_arrays import xp  # noqa: F401

SIZE = 4000
Update = Callable[[Any, Any], tuple[Any, Any]]  # gradient, state -> step, state


def sgd(gradient: Any, state: Any) -> tuple[Any, Any]:
    return 0.01 * gradient, state


def momentum(gradient: Any, state: Any, coefficient: float = 0.9) -> tuple[Any, Any]:
    trace = coefficient * state["trace"] + gradient
    return 0.001 * trace, {"trace": trace}


def nesterov(gradient: Any, state: Any) -> tuple[Any, Any]:
    step, state = momentum(gradient, state)
    return 0.9 * step + 0.001 * gradient, state


def adam(gradient: Any, state: Any) -> tuple[Any, Any]:
    mu, nu, count = 0.9 * state["mu"] + 0.1 * gradient, 0.99 * state["nu"] + 0.01 * gradient**2, state["count"] + 1
    return 0.003 * mu / (1 - 0.9**count) / (nu / (1 - 0.99**count)) ** 0.5, {"mu": mu, "nu": nu, "count": count}


def train(
    xp: Any,  # noqa: F811
    update: Update,
    noise: float,
    has_state: bool,
    batches: int = 1,
    is_sparse: bool = False,
) -> tuple[Signal, Signal]:
    """Return the measured signal and the true one. The weights must change in just those updates that are not held."""
    draw, zeros = np.random.default_rng(0), xp.zeros(SIZE, "float32")
    weights, is_adam = xp.asarray(draw.normal(size=SIZE), "float32"), update.__name__.endswith("adam")
    state = {"mu": zeros, "nu": zeros, "count": 0} if is_adam else {"trace": zeros}
    training, measured, true = Training(weights, state if has_state else None), Signal(), Signal()
    pairs, last = GradientPairs(measured), np.zeros(0, np.float32)
    for number in range(1, 160 * batches + 1):
        training.watch_step(pairs)
        step = zeros
        if is_update := number % batches == 0:
            gradient = weights + xp.asarray(draw.normal(0, noise, SIZE), "float32")
            if is_sparse:  # like rare words of an embedding, which only the first batch has
                gradient[: SIZE * 3 // 4] *= number == 1
            step, state = update(gradient, state)
            if pairs.wants_gradient and not pairs.is_held:
                true.on_pair(last, np.asarray(gradient), is_adaptive=is_adam)
            last = np.asarray(gradient)
        training.take(weights - step, state if has_state else None)
        assert np.array_equal(training.leaves.tree(), weights) == (pairs.is_held or not is_update)
        training.report_step(pairs)
        training.leaves.wait()
        pairs.end_step()
        pairs.begin_if_due()
        training.end_step(pairs.factor, number)
        weights = training.leaves.updated_tree()
    return measured, true


@pytest.mark.parametrize("noise", [0.5, 3.0])
@pytest.mark.parametrize(
    ("update", "has_state"),
    [(sgd, False), (momentum, False), (momentum, True), (nesterov, True), (adam, False), (adam, True)],
)
def test_measured_share_is_the_true_one(update: Update, has_state: bool, noise: float) -> None:
    measured, true = train(np, update, noise, has_state)
    assert measured.pairs >= 12 and measured.share == pytest.approx(true.share, abs=0.05)


def test_rounding_errors_of_values_without_a_gradient_are_not_noise() -> None:
    def keras_adam(gradient: Any, state: Any) -> tuple[Any, Any]:
        step, new_state = adam(gradient, state)
        return step, new_state | {"mu": state["mu"] + 0.1 * (gradient - state["mu"])}

    measured, true = train(np, keras_adam, 0.5, has_state=True, is_sparse=True)
    assert measured.pairs >= 12 and measured.share == pytest.approx(true.share, abs=0.002)


def test_unusual_momentum_is_estimated() -> None:
    measured, true = train(np, lambda gradient, state: momentum(gradient, state, 0.5), 3.0, has_state=True)
    assert measured.share == pytest.approx(true.share, abs=0.05)


def test_hidden_nesterov_momentum_errs_on_the_safe_side() -> None:
    measured, true = train(np, nesterov, 3.0, has_state=False)
    assert true.share < measured.share < 1


@pytest.mark.parametrize("has_state", [False, True])
def test_accumulated_batches_are_held_and_measured_as_one_step(xp: Any, has_state: bool) -> None:  # noqa: F811
    measured, true = train(xp, momentum, 3.0, has_state, batches=3)
    assert measured.pairs >= 10 and measured.share == pytest.approx(true.share, abs=0.05)


def test_pair_is_measured_although_the_device_is_many_steps_behind() -> None:
    """The loop must not wait for the device, and a new pair must not displace one whose values are on their way."""
    signal, recovery, now = Signal(), GradientRecovery(Source(True, coefficient=0.0)), [0]
    pairs = GradientPairs(signal)

    def sample(number: int) -> Any:
        return lambda: np.full(4, number, np.float32) if now[0] > number + 10 else None

    for now[0] in range(60):
        if recovery.wants_step(pairs):
            recovery.before_step(sample(now[0]))
        recovery.after_step(pairs, sample(now[0] + 1))
        pairs.end_step()
        pairs.begin_if_due()
    assert signal.pairs >= 2


@pytest.mark.soak
@pytest.mark.parametrize("streams", [False, True])
def test_simulated_members_compare_gradients_at_the_same_weights(streams: bool, monkeypatch: Any) -> None:
    monkeypatch.setattr("gossip.arrays.model.is_streamed", lambda size, rule: streams)
    repeats, pairs = [], []
    monkeypatch.setattr(Signal, "on_pair", lambda self, *pair, is_adaptive: pairs.append(np.corrcoef(pair)[0, 1]))

    def make_member(number: int) -> Any:
        draw, last = np.random.default_rng(number), [np.zeros(0)]

        def step(weights: Any, progress: float) -> Any:
            repeats.append(np.array_equal(weights, last[0]))
            last[0] = weights.copy()
            return weights - np.float32(1e-4) * (weights + draw.normal(size=SIZE).astype(np.float32))

        return np.random.default_rng(9).normal(size=SIZE).astype(np.float32), step, lambda weights: 0.0

    gossip.arrays.simulate(make_member, members=2, steps=300, step_s=0.05, scaling="members")
    assert sum(repeats) >= len(pairs) > 20 and np.mean(pairs) == pytest.approx(0.5, abs=0.05)
