"""Tests that the ablation of the defence, which switches off one heuristic at a time, matches the current settings."""

import ablation
import pytest

from gossip.sim.tuning import DEFAULT_TUNING
from gossip.util.overrides import with_overrides
from harness.tasks.defence_ablation import HEURISTICS


def test_every_heuristic_changes_a_setting_that_exists() -> None:
    """`heuristic.off` holds the overrides that switch the heuristic off."""
    assert all(with_overrides(DEFAULT_TUNING, heuristic.off) != DEFAULT_TUNING for heuristic in HEURISTICS.values())


def test_an_unknown_setting_is_refused(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("sys.argv", ["ablation.py", "--set", "policy.trust.proven_from=3"])
    with pytest.raises(SystemExit):
        ablation.main()
    assert "policy.trust.proven_from: no such setting" in capsys.readouterr().err
