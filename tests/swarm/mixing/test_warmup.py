"""Tests that a user's loop learns when its start waits for the compiler."""

import numba
import pytest

from gossip.swarm.mixing import warmup


def test_compiling_is_reported_once_and_loading_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    reports = []
    warmup.warm_up()
    warmup.warm_up(lambda: reports.append("loaded"))
    monkeypatch.setattr(warmup.low_rank, "warm_up", lambda: [numba.njit(lambda: 0)() for _ in range(2)])
    warmup.warm_up(lambda: reports.append("compiled"))
    assert reports == ["compiled"]
