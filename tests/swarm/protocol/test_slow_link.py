"""Tests when a member is told that its link is too slow for the run."""

import math

import pytest

from gossip.swarm.protocol.exchanging.slow_link import SlowLinkWatch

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


@pytest.mark.parametrize(("bytes_per_s", "expected"), [(1e3, "the whole run"), (12.5e3, "80% of the run")])
def test_warning_says_how_long_a_newcomer_may_download(bytes_per_s: float, expected: str) -> None:
    watch = SlowLinkWatch(parameters=1_000_000)
    (finding,) = (effect for t in range(10) for effect in watch.check(bytes_per_s, RUN_S, t / RUN_S, t))
    assert f"one newcomer may take {expected}" in str(finding)
