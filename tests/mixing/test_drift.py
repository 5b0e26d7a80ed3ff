"""Drift correction in the built-in trainer: where gradients are computed, and when."""

from __future__ import annotations

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import DriftConfig, PolicyConfig, TrustConfig
from gossip.mixing.drift import MixingPeriod
from gossip.sim.quadratic import Quadratic, quadratic_data
from gossip.spec.sections import TrainSpec
from gossip.training.trainer import Trainer

DATA = quadratic_data(2)


def pair(every: int, is_iid: bool = False, **drift: float) -> list[Trainer]:
    """Two nodes after 96 steps, with an exchange every so many. Each has one class, unless is_iid."""
    spec = TrainSpec(batch=8, learning_rate=0.01, warmup=0.0, momentum=0.0)
    policy = PolicyConfig(drift=DriftConfig(**drift), trust=TrustConfig(enabled=False))
    shards = [np.flatnonzero((DATA.train_labels == label) | is_iid) for label in range(2)]
    model = Quadratic(4 * BLOCK, 2)
    nodes = [Trainer(spec, 1, model, DATA, shard, order_seed=n, policy=policy) for n, shard in enumerate(shards)]
    for step in range(96):
        if step % every == 0:
            exchange(*nodes, step)
        for node in nodes:
            node.step()
    return nodes


def exchange(ours: Trainer, theirs: Trainer, number: int) -> None:
    answer, _ = theirs.replica.respond(ours.replica.offer(number, 1.0, skip_in_flight=True))
    ours.replica.apply(number, answer)


def test_x_makes_the_whole_step_and_the_point_of_the_gradient_half_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    node, points = pair(every=2)[0], []
    compute = Quadratic.loss_and_grad
    monkeypatch.setattr(
        Quadratic, "loss_and_grad", lambda own, x, *rest: points.append(x.copy()) or compute(own, x, *rest)
    )
    before = node.x.copy()
    node.step()
    step = node.x - before
    assert step == pytest.approx(-0.01 * node.gradient, abs=1e-6) and np.abs(step).max() > 1e-4
    node.step()
    assert points[1] - points[0] == pytest.approx(step / 2, abs=1e-6)


def test_an_exchange_releases_half_of_what_is_held() -> None:
    ours, theirs = pair(every=2)
    held = ours.policy.drift.held.copy()
    exchange(ours, theirs, 100)
    assert held.any() and ours.policy.drift.held == pytest.approx(held / 2)


@pytest.mark.parametrize(
    ("every", "is_iid", "is_on"), [(2, False, True), (6, False, True), (16, False, False), (2, True, False)]
)
def test_it_takes_non_iid_data_and_frequent_exchanges(every: int, is_iid: bool, is_on: bool) -> None:
    node = pair(every, is_iid)[0]
    assert (node.policy.drift is not None) == is_on
    assert node.pause().is_non_iid != is_iid


@pytest.mark.parametrize(
    ("is_adam", "every", "held", "rate"),
    [(False, 1, 0.5, 1.0), (False, 6, 0.25, 1.0), (True, 1, 0.6, 2.0), (True, 4, 0.6, 1.41), (True, 20, 0.15, 1.0)],
)
def test_the_rarer_exchanges_are_the_less_is_held_and_the_lower_adams_rate(
    is_adam: bool, every: int, held: float, rate: float
) -> None:
    period = MixingPeriod(10 * every, is_adam, DriftConfig())
    for _ in range(400):
        period.on_steps(1)
        period.on_mixed(10)
    assert period.steps == pytest.approx(every)
    assert period.shares == pytest.approx((held, rate), abs=0.01)


def test_it_ends_when_exchanges_do() -> None:
    node = pair(every=2)[0]
    for _ in range(100):
        node.step()
    assert node.policy.drift is None


def test_ranges_shrink_slowly_until_the_last_step() -> None:
    ours, theirs = pair(every=2)
    ranges = ours.replica.mixer.ranges
    ranges[:] = theirs.replica.mixer.ranges[:] = 1.0
    exchange(ours, theirs, 100)
    assert ranges == pytest.approx(0.97)
    ours.pause()
    exchange(ours, theirs, 101)
    assert (ranges < 0.9).all()
