"""Tests `run.py quick`: its choice of tasks, its verdicts, its record and its errors."""

import math
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gossip.errors import DataError, GossipError, SpecError
from gossip.rule import Rule
from harness.quick import command
from harness.quick.comparison import mean_change, verdict
from harness.quick.tasks import TASKS, Task
from harness.tables import rows


def toy_run(seed: int, rule: Rule) -> dict[str, float]:
    return {"accuracy": 80 + seed + 4 * rule.rank, "MB": 1 + rule.outer_momentum, "seconds": 8}


def without_data(seed: int, rule: Rule) -> dict[str, float]:
    raise DataError("no such files; pass --data-dir")


@pytest.fixture
def toy_tasks(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> dict[str, Task]:
    """Replace the tasks by two that take no time, and keep their record in a temporary folder."""
    tasks = {"toy-a": Task(toy_run, (1, 2, 3)), "toy-b": Task(toy_run, (1, 2))}
    monkeypatch.setattr(command, "TASKS", tasks)
    monkeypatch.setattr(command, "process_pool", lambda _: ThreadPoolExecutor(2))
    monkeypatch.setattr(rows, "FOLDER", tmp_path)
    return tasks


def printed_lines(capsys: pytest.CaptureFixture[str], *arguments: str) -> list[str]:
    """Run the command, and return the lines below the table's heading, with single spaces."""
    capsys.readouterr()
    command.main(arguments)
    return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()[2:]]


@pytest.mark.parametrize(
    ("only", "expected"),
    [
        ([], list(TASKS)),
        (["mnist", "gan"], ["gan", "mnist-iid", "mnist-non-iid"]),
        (["task=mnist-iid"], ["mnist-iid"]),
        (["transformer-slow"], ["transformer-slow-link"]),
    ],
)
def test_only_chooses_tasks_by_their_first_words(only: list[str], expected: list[str]) -> None:
    assert command.select_tasks(only) == expected


def test_unknown_task_is_refused_with_the_list_of_tasks() -> None:
    with pytest.raises(SpecError, match="--only mni: expected one of resnet-iid, "):
        command.select_tasks(["gan", "mni"])


@pytest.mark.parametrize(
    ("figure", "now", "expected"),
    [
        ("accuracy", [10, 20, 30], "same"),
        ("accuracy", [11, 21, 31.2], "BETTER"),  # far less than the range over the seeds, but alike for all
        ("accuracy", [11, 21, 35], "unclear"),
        ("accuracy", [30, 20, 10], "unclear"),
        ("accuracy", [5, 14, 25], "WORSE"),
        ("loss", [11, 21, 31], "WORSE"),
        ("MB", [5, 14, 25], "BETTER"),
    ],
)
def test_verdict_pairs_the_runs_by_seed(figure: str, now: list[float], expected: str) -> None:
    assert verdict(figure, now, [10, 20, 30]) == expected


def test_mean_change_has_students_interval() -> None:
    """The changes 1, 2 and 3 have the standard deviation 1."""
    assert mean_change([11, 22, 33], [10, 20, 30]) == pytest.approx((2, 4.303 / math.sqrt(3)), abs=0.01)


def test_diverged_run_is_shown_and_never_recorded(
    toy_tasks: dict[str, Task], capsys: pytest.CaptureFixture[str]
) -> None:
    command.main(["--record"])
    before = rows.read("quick")
    toy_tasks["toy-a"] = Task(lambda seed, rule: {"accuracy": math.nan if seed == 2 else 99}, (1, 2, 3))
    assert printed_lines(capsys)[0] == "toy-a accuracy diverged 94.00 93.00 to 95.00 WORSE"
    with pytest.raises(GossipError, match="toy-a diverged with seed 2"):
        command.main(["--record"])
    assert rows.read("quick") == before


@pytest.mark.usefixtures("toy_tasks")
def test_changed_setting_is_shown_beside_the_record(capsys: pytest.CaptureFixture[str]) -> None:
    assert printed_lines(capsys, "--record")[0] == "toy-a accuracy 94.00 93.00 to 95.00 not recorded"
    assert printed_lines(capsys, "--only", "toy-a", "--set", "rank=0")[:4] == [
        "toy-a accuracy 82.00 81.00 to 83.00 94.00 93.00 to 95.00 -12.00 ± 0.00 WORSE",
        "MB 1.70 1.70 to 1.70 1.70 1.70 to 1.70 same",
        "seconds 8.0 8.0 to 8.0 8.0 8.0 to 8.0 same",
        "",
    ]


def test_recording_one_task_keeps_the_others(toy_tasks: dict[str, Task]) -> None:
    command.main(["--record"])
    toy_tasks["toy-b"] = Task(toy_run, (5, 6))
    command.main(["--record", "--only", "toy-b"])
    recorded_runs = [(row.case["task"], row.seed) for row in rows.read("quick")]
    assert recorded_runs == [("toy-a", 1), ("toy-a", 2), ("toy-a", 3), ("toy-b", 5), ("toy-b", 6)]


def test_task_without_its_data_does_not_stop_the_others(
    toy_tasks: dict[str, Task], capsys: pytest.CaptureFixture[str]
) -> None:
    toy_tasks["toy-a"] = Task(without_data, (1, 2))
    with pytest.raises(SystemExit, match="toy-a did not finish: no such files; set GOSSIP_DATA"):
        command.main([])
    assert "toy-b" in capsys.readouterr().out


@pytest.mark.usefixtures("toy_tasks")
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--set", "outer_momentun=0"], "the most similar one is outer_momentum"),
        (["--set", "rank=-1"], "Rule(rank=-1): expected a number from 0"),
        (["--set", "rank=0", "--record"], "only the defaults are recorded"),
    ],
)
def test_bad_options_are_refused(arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        command.main(arguments)
    assert message in capsys.readouterr().err


def test_every_seed_of_every_task_is_recorded() -> None:
    recorded_runs = sorted((row.case["task"], row.seed) for row in rows.read("quick"))
    assert recorded_runs == sorted((name, seed) for name, task in TASKS.items() for seed in task.seeds)
