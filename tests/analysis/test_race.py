"""Tests the race, a benchmark that measures how long each training method takes to reach a target accuracy.

The tests cover how the hosts' models are scored, and run one short race with a crash and a newcomer.
"""

import math
from pathlib import Path

import numpy as np
import pytest

from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.errors import DataError
from harness.live.netlab import NoMachinesError
from harness.race.host import STEP_S, Settings
from harness.tables.documents import format_median


def test_slow_host_makes_fewer_steps_between_averages() -> None:
    common = {"method": "flower", "number": 3, "ip": "", "first_ip": "", "seed": 1, "rate": 0.1, "period": 128}
    assert [Settings(step_s=slowdown * STEP_S, **common).local_steps for slowdown in (1, 4, 1000)] == [128, 32, 1]


def test_table_says_when_a_race_did_not_reach_the_target() -> None:
    assert format_median([10.0, math.inf, 12.0]) == "12.0 (10.0 to not reached)"
    assert format_median([math.inf] * 3) == "not reached"


@pytest.mark.slow
def test_target_check_agrees_with_a_full_evaluation() -> None:
    torch = pytest.importorskip("torch")
    from harness.race.scoring import TargetCheck

    torch.manual_seed(1)
    images = torch.randn(2000, 8)
    true_weights = torch.randn(3, 8)
    labels = (images @ true_weights.T).argmax(1)
    candidates = [true_weights + noise * torch.randn(3, 8) for noise in np.linspace(0.3, 0.01, 60)]
    expected = [int(((images @ weights.T).argmax(1) != labels).sum()) <= 60 for weights in candidates]
    reaches_target = TargetCheck(torch.nn.Linear(8, 3, bias=False), images, labels, target=0.97)
    assert [reaches_target(weights.flatten()) for weights in candidates] == expected
    assert set(expected) == {False, True}


@pytest.mark.slow
def test_host_reaches_the_target_at_its_first_passing_snapshot(tmp_path: Path) -> None:
    scoring = pytest.importorskip("harness.race.scoring")
    # A snapshot is a saved model, named HOST-TIME. Here a model is one value, and reaches the target if that is 1.
    for name, value in {"0-11.0": 0, "0-12.0": 1, "0-13.0": 1, "1-11.5": 0}.items():
        np.float32([value]).tofile(tmp_path / f"{name}.snapshot")
    reached_at = {}
    scoring.score_snapshots(tmp_path, bool, reached_at)
    assert reached_at == {0: 12.0}
    assert not list(tmp_path.glob("*.snapshot"))


@pytest.mark.slow
@pytest.mark.parametrize(("step_times", "stall_s"), [([1, 2, 7, 9, 30], 5), ([1, 2], 8), ([6, 9], 6), ([], 10)])
def test_longest_stall_includes_both_ends_of_the_race(step_times: list[float], stall_s: float) -> None:
    scoring = pytest.importorskip("harness.race.scoring")
    assert scoring.longest_stall_s(step_times, started_at=0, ended_at=10) == stall_s


@pytest.mark.soak
@pytest.mark.root
def test_race_with_churn_ends_only_after_the_newcomer_has_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    runner = pytest.importorskip("harness.race.runner")
    monkeypatch.setattr("signal.signal", lambda *_: None)  # a benchmark would replace pytest's handler of Ctrl-C
    try:
        load_dataset(find_recipe("mnist"))
        result = runner.figures(1, "built-in", "churn", target=0.5, limit_s=240, rate=0.05)
    except (DataError, NoMachinesError) as error:
        pytest.skip(str(error))
    assert result["reached"]
    assert result["seconds"] > runner.SCENARIOS["churn"].join_at_s
    assert 4e6 * result["MB"] > 200_000  # the newcomer's download alone takes about a byte for each parameter
