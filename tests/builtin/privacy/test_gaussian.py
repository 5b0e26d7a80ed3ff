"""Tests of the Gaussian mechanism's noise and its privacy accounting.

A `Mechanism` adds Gaussian noise to statistics and tracks the privacy budget. Its mu is the parameter of Gaussian
differential privacy: a larger mu means less noise.
"""

import math
import random
from statistics import NormalDist

import numpy as np
import pytest

from gossip.builtin.privacy.gaussian import Budget, Mechanism
from gossip.builtin.privacy.ledger import compose_budgets
from gossip.errors import InvariantError


@pytest.mark.slow
@pytest.mark.parametrize(("epsilon", "delta"), [(0.1, 1e-5), (1, 1e-9), (8, 1e-6), (20, 1e-3)])
def test_composed_epsilon_matches_dp_accounting(epsilon: float, delta: float) -> None:
    accounting = pytest.importorskip("dp_accounting")
    budget = Budget(epsilon, delta)
    accountant = accounting.pld.PLDAccountant(value_discretization_interval=epsilon / 2000)
    for releases in (1, 2):
        for share in (0.2, 0.8):
            accountant.compose(accounting.GaussianDpEvent(Mechanism(budget.mu).deviation(1.0, share)))
        reference_epsilon = accountant.get_epsilon(delta - releases * budget.category_delta)
        assert 0.999 * reference_epsilon <= compose_budgets([budget] * releases)[0] <= 1.01 * reference_epsilon


def test_the_noise_is_normal_with_the_stated_deviation() -> None:
    assert 1 / Budget(8).mu == pytest.approx(0.655257, rel=1e-5)  # reference value from dp-accounting
    values = Mechanism(2.0).noised(np.full(400_000, 7.0), sensitivity=3.0, share=0.25)
    quantiles = [0.001, 0.1, 0.5, 0.9, 0.999]
    assert np.quantile(values, quantiles) == pytest.approx([*map(NormalDist(7, 3).inv_cdf, quantiles)], abs=0.12)


def test_noise_ignores_global_random_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()  # restore the secure noise source, which conftest.py replaces with a seeded generator

    def draw() -> bytes:
        random.seed(0)
        np.random.seed(0)
        return Mechanism(1.0).noised(np.zeros(50)).tobytes()

    assert draw() != draw()


def test_count_of_one_passes_threshold_with_probability_delta() -> None:
    mechanism = Mechanism(0.1)
    assert np.mean(mechanism.noised(np.ones(100_000)) > mechanism.threshold(0.01)) == pytest.approx(0.01, rel=0.1)


def test_mechanism_raises_when_budget_is_overspent() -> None:
    mechanism = Mechanism(1.0)
    assert mechanism.split_off(0.5).mu == pytest.approx(math.sqrt(0.5))
    with pytest.raises(InvariantError):
        mechanism.noised([0], sensitivity=1.0, share=0.51)
