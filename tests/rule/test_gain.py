"""Tests a member's gain and worth, and the measurement of the signal share that they rest on."""

import itertools
import math

import numpy as np
import pytest

from gossip.rule.gain import Gain, Situation, decide
from gossip.rule.signal import Signal, pair_interval, sample_stride

NOISY = Situation(members=4, period=1.0, signal_share=0.0)
AHEAD = {"looks_ahead": True}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, Gain(4, 4, "members")),
        ({"signal_share": 1.0}, Gain(1, 1, "signal")),
        ({"signal_share": 1 / 3, "members": 7}, Gain(49 / 9, (7 / 3) ** 1.5, "signal")),
        ({"members": 2, "signal_share": 0.5}, Gain(16 / 9, 1.35, "signal")),
        ({"period": math.inf}, Gain(1, 1, "exchanges")),
        ({"period": 200.0}, Gain(1, math.sqrt(2), "exchanges")),
        ({"movement": 0.025}, Gain(2, 2, "movement")),
        ({"members": 12, "rise": 1.0}, Gain(1, math.cbrt(3), "rise")),
        ({"members": 12, "rise": 3.0}, Gain(3, 3, "rise")),
        ({"members": 12, "rise": 1.0, "signal_share": 0.8}, Gain(1, 1, "rise")),
        ({"members": 12, "rise": 2.5, "heterogeneity": 1.0}, Gain(2.5, 1.25, "rise")),
        ({"rise": 1.5}, Gain(1.5, 1.5, "rise")),
        ({"heterogeneity": 1.0}, Gain(4, 2, "members")),
        ({"top_weight": 2.0}, Gain(4, 2, "members", reserved=2)),
        ({"top_weight": 2.0, "signal_share": 1.0}, Gain(2, 1, "signal", reserved=2)),
        ({"recipe_steps": 192}, Gain(4, 2.25, "members")),
        ({"is_adam": True}, Gain(8, 4, "members")),
        ({"is_adam": True, "progress": 1.0}, Gain(4, 4, "members")),
        ({"is_adam": True, "progress": 1.0, "outer_momentum": 0.75, **AHEAD}, Gain(4, 4, "members")),
        ({"is_adam": True, "period": 160.0, "outer_momentum": 0.75, **AHEAD}, Gain(2, 5**0.25, "exchanges")),
        ({"is_adam": True, "outer_momentum": 0.75, **AHEAD, "movement": 0.025}, Gain(2, 2, "movement")),
        ({"period": 160.0, "outer_momentum": 0.75, **AHEAD}, Gain(1, 5**0.25, "exchanges")),
        ({"period": 9.0, "movement": 0.025, **AHEAD}, Gain(2, 2, "movement")),
        ({"is_adam": True, "period": 9.0, "movement": 0.025}, Gain(2, 2, "movement")),
        ({"is_adam": True, "members": 2, "period": 25.0, "progress": 1.0, **AHEAD}, Gain(2, 1 + 4**-0.4, "members")),
        ({"is_adam": True, "period": 9.0, "movement": 0.025, **AHEAD}, Gain(2 * 2**0.6, 2 * 2**0.6, "movement")),
        ({"is_adam": True, "heterogeneity": 1.0}, Gain(16, 2, "members")),
        ({"is_adam": True, "heterogeneity": 1.0, "movement": 0.005}, Gain(10, 2, "movement")),
        ({"is_adam": True, "heterogeneity": 1.0, "members": 1}, Gain(1, 1, "members")),
    ],
)
def test_each_bound_decides_where_it_is_the_tightest(changes: dict[str, float], expected: Gain) -> None:
    assert decide(NOISY._replace(**changes)) == pytest.approx(expected)


def test_further_members_are_never_worth_less_nor_more_than_their_number() -> None:
    cases = itertools.product((1.0, 30.0, 500.0), (0.0, 0.05, 0.3, 1.0), (False, True), (0.0, 0.02))
    for period, share, is_adam, movement in cases:
        worths = [decide(Situation(k, period, share, 0.5, is_adam, movement)).worth for k in range(1, 65)]
        assert worths[0] == 1 and all(a <= b + 1e-9 for a, b in itertools.pairwise(worths))
        assert all(worth <= members for members, worth in enumerate(worths, 1))


def test_member_that_does_all_the_work_makes_up_for_its_idle_peer() -> None:
    """Averaging with that peer halves each of its steps, whatever the signal share."""
    assert decide(Situation(2, 1.0, signal_share=0.9, speed=2.0, movement=1.0))[:2] == (2, 2)


def measured(share: float, sizes: np.ndarray | float = 1.0, is_adaptive: bool = False) -> Signal:
    rng, signal = np.random.default_rng(0), Signal()
    for _ in range(60):
        common, *noises = rng.standard_normal((3, 4096))
        pair = (np.float32(sizes * (share**0.5 * common + (1 - share) ** 0.5 * noise)) for noise in noises)
        signal.on_pair(*pair, is_adaptive=is_adaptive)
    return signal


@pytest.mark.parametrize("share", [0.0, 0.2, 0.9])
@pytest.mark.parametrize("is_adaptive", [False, True])
def test_signal_share_is_measured(share: float, is_adaptive: bool) -> None:
    sizes = np.logspace(-12, 6, 4096) if is_adaptive else 1.0  # the largest few would decide a plain cosine
    assert measured(share, sizes, is_adaptive).share == pytest.approx(share, abs=0.025)


@pytest.mark.parametrize("value", [0.0, math.inf, math.nan])
def test_empty_or_overflowed_gradients_are_ignored(value: float) -> None:
    signal = measured(0.2, is_adaptive=True)
    before = signal.share
    signal.on_pair(np.full(4096, value, np.float32), np.ones(4096, np.float32), is_adaptive=True)
    assert (signal.share, signal.pairs) == (before, 60)


def test_long_run_has_a_pair_in_under_two_percent_of_its_steps_and_samples_no_fixed_column() -> None:
    assert 1 / pair_interval(2000) < 0.02 and sample_stride(768 * 8192) == 769 and sample_stride(10) == 1
