"""Tests the search for the shortest run that reaches a loss, and the rivals' accounts of time and bytes."""

import pytest

pytest.importorskip("torch")

from harness.tasks.recipes import rivals
from harness.tasks.recipes.runner import NANOGPT, RECIPES, Run
from harness.tasks.recipes.time_to_loss import shortest_run

pytestmark = pytest.mark.slow


def falling(length: float) -> dict[str, float]:
    return {"loss": 3 - length, "time": 2 * length}


@pytest.mark.parametrize("first", [0.1, 0.7, 2.0])
def test_search_finds_the_length_from_either_side(first: float) -> None:
    assert shortest_run(falling, 2.3, first) == pytest.approx({"loss": 2.3, "time": 1.4, "length": 0.7, "miss": 0})


def test_search_keeps_to_its_limits() -> None:
    assert shortest_run(falling, 2.3, 1.0, shortest=1.0) == {"loss": 2, "time": 2, "length": 1, "miss": 0}
    missed = shortest_run(falling, 2.3, 0.1, longest=0.5)
    assert missed == pytest.approx({"loss": 2.5, "time": 1, "length": 0.5, "miss": 0.2})


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    """Return a run of 60 steps of 0.1 s, on Python's own source."""
    monkeypatch.setitem(RECIPES, "brief", RECIPES["small-gpt"]._replace(steps=60, batch=2))
    return Run("brief", "", members=2, other_data=True)


@pytest.mark.soak_except("False-local")
@pytest.mark.parametrize("method", ["local", "sparse"])
@pytest.mark.parametrize("overlaps", [False, True])
def test_rival_sends_no_more_than_its_link_carries(run: Run, method: str, overlaps: bool) -> None:
    bytes_per_s = 60_000
    settings = rivals.Rounds(overlaps, wait=0.5, period=8)
    figures = rivals.train_in_rounds(run._replace(method=method), 1.0, settings, bytes_per_s)
    assert figures["time"] == pytest.approx(1.0, abs=0.02) and figures["loss"] < 4
    busy = 1e6 * figures["MB"] / bytes_per_s / (figures["time"] * run.steps * NANOGPT.step_s)
    assert 0.8 < busy <= 1 if overlaps else busy == pytest.approx(1 / 3, abs=0.05)


def test_adascale_counts_a_step_as_more_than_one_and_less_than_the_members(run: Run) -> None:
    assert 0.5 < rivals.train_ddp(run._replace(method="adascale"), 1.0)["time"] < 0.95
