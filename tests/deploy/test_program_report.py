"""Tests what `gossip plan -- COMMAND` concludes from a given look, and the prices of a hostfile."""

import os
from pathlib import Path
from typing import Any

import fake_cloud
import pytest

from gossip.deploy.planning.prices import Prices, read_prices
from gossip.deploy.planning.program_report import TYPICAL_LINKS, plan_program, program_lines
from gossip.loop.look import Look, Point


def make_look(steps: int = 100, step_s: float = 0.5, cosine: float | None = 0.3, **fields: Any) -> Look:
    points = [Point(step, (step - 1) * step_s, 1e-3, 0.01) for step in range(1, steps + 1)]
    cosines = [] if cosine is None else [(step, cosine) for step in range(3, steps + 1, 8)]
    return Look(points=points, cosines=cosines, **{"total_steps": 5000, "values": 10**6, "is_adam": True} | fields)


def speed_ups(look: Look) -> list[float]:
    return [row["speed_up"] for row in plan_program(look, TYPICAL_LINKS[:1])["links"][0]["by_members"]]


def test_noisy_gradients_gain_more_from_more_machines() -> None:
    noisy, exact = speed_ups(make_look(cosine=0.02)), speed_ups(make_look(cosine=0.95))
    assert 1.8 < noisy[0] <= 2 and noisy == sorted(noisy)
    assert noisy[-1] > 2 * exact[-1]


def test_large_model_gains_nothing_at_home_and_stays_within_its_link() -> None:
    plan = plan_program(make_look(values=300_000_000, is_streamed=True))
    room, _, homes = plan["links"]
    assert room["by_members"][0]["speed_up"] > 1.3 and room["members_that_pay"] > 1
    assert homes["by_members"][0]["speed_up"] < 1 and homes["members_that_pay"] == 1
    for link in plan["links"]:
        assert all(row["bytes_sent"] <= 1.001 * row["seconds"] * link["bytes_per_s"] for row in link["by_members"])


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"total_steps": 120}, "120 steps is not shortened"),
        ({"cosine": None, "steps": 400}, "cannot measure this loop's gradients"),
        ({"can_skip_steps": False}, "makes all of its steps on every machine"),
    ],
)
def test_program_that_cannot_gain_is_told_why(fields: dict[str, Any], reason: str) -> None:
    assert max(speed_ups(look := make_look(**fields))) <= 1
    assert reason in plan_program(look, TYPICAL_LINKS[:1])["caveat"]


def test_look_that_ends_before_the_first_pair_assumes_a_typical_program() -> None:
    look = make_look(11, cosine=None)
    assert speed_ups(look)[0] > 1.5 and "too short" in plan_program(look, TYPICAL_LINKS[:1])["caveat"]


def test_shorter_look_has_a_wider_range() -> None:
    ratios = []
    for steps in 11, 400:
        row = plan_program(make_look(steps), TYPICAL_LINKS[:1])["links"][0]["by_members"][2]
        low_s, high_s = row["seconds_range"]
        assert low_s < row["seconds"] < high_s
        ratios.append(high_s / low_s)
    assert ratios[0] > 1.2 * ratios[1]


def test_compilation_is_not_timed_and_resumed_steps_are_not_counted() -> None:
    look = make_look(progress=0.4)
    look.points[1:] = [Point(point.steps, point.seconds + 60, point.rate, point.movement) for point in look.points[1:]]
    assert plan_program(look, TYPICAL_LINKS[:1])["alone"]["seconds"] == pytest.approx(0.6 * 5000 * 0.5)


@pytest.mark.parametrize("steps", [2, 3, 100])
def test_text_fits_a_terminal(steps: int) -> None:
    look = make_look(steps, step_s=4.0, total_steps=40_000, values=7 * 10**9, is_streamed=True, gpu_bytes=7 * 10**10)
    lines = program_lines(plan_program(look, prices=Prices(4, 32.0, ("lab1",))))
    assert max(map(len, lines)) <= 80
    assert "alone    1 d 20 h, for 1,422.22" in lines[1] and "The price of lab1 is not known" in " ".join(lines)


@pytest.mark.posix("the clouds' stand-ins")
def test_prices_come_from_the_hostfile_or_the_cloud(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    (hosts := tmp_path / "hosts").write_text(
        "aws:eu-central-1 count=2 type=c7a.xlarge hours=1 slots=2\n"
        "gcp:europe-west4-a type=c3-standard-4 hours=1\n"
        "slurm:login.example count=4 price=0.1\n"
    )
    with fake_cloud.clouds(tmp_path / "bin") as clouds:
        clouds.state["prices"] = {"c7a.xlarge": 0.6}
        assert read_prices(hosts) == Prices(9, pytest.approx((2 * 0.6 + 4 * 0.1) / 8), ("c3-standard-4",))
        assert len(clouds.state["commands"]) == 1
