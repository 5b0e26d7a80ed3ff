"""Tests that analysis/ablation.py matches the current settings, and handles removed names.

That script switches off one heuristic at a time. Names of deleted heuristics stay valid on its command line.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import ablation
import pytest

from gossip.sim.tuning import DEFAULT_TUNING
from gossip.util.overrides import with_overrides


def test_every_heuristic_changes_a_setting_that_exists() -> None:
    """`heuristic.off` holds the overrides that switch the heuristic off."""
    assert all(
        with_overrides(DEFAULT_TUNING, heuristic.off) != DEFAULT_TUNING
        for heuristic in ablation.HEURISTICS.values()
        if heuristic
    )


def test_a_deleted_heuristic_is_accepted(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("sys.argv", ["ablation.py", "--heuristics", "proven-peers"])
    monkeypatch.setattr(ablation, "process_pool", ThreadPoolExecutor)  # the real pool first loads all kernels
    ablation.main()
    assert "no longer exists" in capsys.readouterr().out


def test_a_deleted_setting_is_refused(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("sys.argv", ["ablation.py", "--set", "policy.trust.proven_from=3"])
    with pytest.raises(SystemExit):
        ablation.main()
    assert "policy.trust.proven_from: no such setting" in capsys.readouterr().err
