"""Tests when a member is told that its link is too slow for the run."""

from __future__ import annotations

import math

import pytest

from gossip.protocol.exchanging.slow_link import SlowLinkWatch

RUN_S = 100


@pytest.mark.parametrize(
    ("joins_at_s", "slow_from_s", "expected"), [(0, 0, [5]), (0, 70, []), (70, 70, [75]), (0, math.inf, [])]
)
def test_warning_comes_early_in_the_run_or_soon_after_joining(
    joins_at_s: int, slow_from_s: float, expected: list[int]
) -> None:
    watch = SlowLinkWatch(parameters=1_000_000)
    seconds = range(joins_at_s, RUN_S)
    assert [t for t in seconds if watch.check(1e3 if t >= slow_from_s else 1e6, RUN_S, t / RUN_S, t)] == expected
