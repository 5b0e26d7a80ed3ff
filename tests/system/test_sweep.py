"""Tests `gossip sweep` with real processes: finished trials survive any interruption, and no worker is left."""

import contextlib
import json
import signal
from pathlib import Path
from typing import Any

import psutil
import pytest
from held_worker import holding
from node_inputs import SMALL_MODEL, Start, spec_text

from gossip.builtin.spec import load
from harness.live.processes import GossipProcess, is_running, wait_until

RATES = "train.learning_rate=0.01,0.03,0.1,0.2,0.3,0.4"
SAMPLES = ("--samples", "12000")


def sweep(
    start: Start, tmp_path: Path, *args: str, name: str = "sweep", held_rates: str = "", **changes: Any
) -> GossipProcess:
    """Start a sweep. Trials with one of the `held_rates` wait after a third of their samples until they are stopped."""
    (tmp_path / "small.toml").write_text(spec_text(**changes or SMALL_MODEL))
    env = holding(held_rates) if held_rates else {}
    return start("sweep", "small.toml", "--folder", "trials", "--json", *args, name=name, **env)


def wait_for_report(process: GossipProcess, status: int = 0) -> dict[str, Any]:
    """Wait for a sweep to exit with this status, and return its JSON report."""
    assert process.wait(90) == status, process.diagnostics()
    lines = [line for line in process.out.read_text().splitlines() if line.startswith('{"folder"')]
    return json.loads(lines[-1])


def records(tmp_path: Path) -> list[dict[str, Any]]:
    path = tmp_path / "trials" / "trials.jsonl"
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def worker_pids(process: GossipProcess) -> list[int]:
    """Return the other processes in the sweep's folder. Its workers are forks, and so not its children."""
    pids = []
    for other in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):  # it has ended
            if other.pid != process.process.pid and process.cwd.samefile(other.cwd()):
                pids.append(other.pid)
    return pids


@pytest.mark.slow
def test_sweep_finds_the_best_rate_and_lists_a_diverged_trial(start: Start, tmp_path: Path) -> None:
    """The best trial is then promoted to an experiment file."""
    args = (
        "--grid",
        "train.learning_rate=0.0001,0.05,100",
        "--grid",
        "train.warmup=0",
        "--samples",
        "30000",
        "--sample",
        "20%",
    )
    report = wait_for_report(sweep(start, tmp_path, *args, model_preset="lenet"))
    assert [row["state"] for row in report["rows"]] == ["finished", "finished", "diverged"]
    # "best" is a trial number, and "is_whole" means that every trial has a saved result.
    assert report["best"] == 2 and report["is_whole"] and report["rows"][0]["accuracy"] > 0.9
    assert "not finite after" in report["rows"][2]["why"]
    assert report["training_samples"] == 2160 and report["validation_samples"] == 1200
    promoted = start("sweep", "promote", "trials", "best.toml", name="promote")
    assert promoted.wait(30) == 0, promoted.diagnostics()
    best = load(tmp_path / "best.toml")
    assert best.train.learning_rate == 0.05 and best.data.sample == "" and best.train.scaling == "recipe"
    second_promotion = start("sweep", "promote", "trials", "best.toml", name="twice")
    assert second_promotion.wait(30) == 1 and "exists already" in second_promotion.err.read_text()


@pytest.mark.slow
def test_interrupted_sweep_keeps_finished_trials_and_resumes(start: Start, tmp_path: Path) -> None:
    first = sweep(start, tmp_path, "--grid", RATES, "--jobs", "2", *SAMPLES, held_rates="0.1,0.2")
    first.wait_for_text("2 of 6", 60)
    workers = worker_pids(first)
    assert len(workers) == 2
    first.process.send_signal(signal.SIGINT)
    report = wait_for_report(first, 128 + signal.SIGINT)
    saved_trials = records(tmp_path)
    assert len(saved_trials) == 2 and not report["is_whole"]
    assert sorted(row["state"] for row in report["rows"]) == ["finished"] * 2 + ["waiting"] * 4
    assert "run the same command again" in first.err.read_text()
    assert not [pid for pid in workers if is_running(pid)]
    report = wait_for_report(sweep(start, tmp_path, "--grid", RATES, "--jobs", "2", *SAMPLES, name="again"))
    assert report["is_whole"] and len(report["rows"]) == 6
    assert records(tmp_path)[:2] == saved_trials and len(records(tmp_path)) == 6
    assert "2 of 6 trials are done already" in (tmp_path / "again.out").read_text()
    third = wait_for_report(sweep(start, tmp_path, "--grid", RATES, *SAMPLES, name="third"))
    assert third["rows"] == report["rows"] and len(records(tmp_path)) == 6


@pytest.mark.slow
def test_crashed_worker_prints_its_error_last(start: Start) -> None:
    """The error must come last, because the sweep's table shows only a failed worker's last line of output."""
    worker = start("sweep", "worker")
    assert worker.process.stdin is not None
    worker.process.stdin.write(b"{}\n")
    worker.process.stdin.flush()
    assert worker.wait(30) == 1
    assert worker.err.read_text().splitlines()[-1] == "KeyError: 'base'"


@pytest.mark.slow
def test_killed_sweep_leaves_no_worker(start: Start, tmp_path: Path) -> None:
    """The workers notice by themselves that their parent has died."""
    process = sweep(start, tmp_path, "--grid", RATES, "--jobs", "2", "--samples", str(10**12))

    def two_workers() -> list[int] | None:
        pids = worker_pids(process)
        return pids if len(pids) == 2 else None

    workers = wait_until(two_workers, 60, "two workers")
    process.process.kill()
    process.process.wait()
    wait_until(lambda: not any(map(is_running, workers)), 20, "the workers end")


@pytest.mark.slow
def test_killed_worker_fails_only_its_own_trial(start: Start, tmp_path: Path) -> None:
    """This imitates an out-of-memory kill. The trial is not recorded, so the same command would retry it."""
    grid = ("--grid", "train.samples=6000,10000000000000")
    process = sweep(start, tmp_path, *grid, "--jobs", "2")
    process.wait_for_text("1 of 2", 60)
    for pid in worker_pids(process):
        psutil.Process(pid).kill()
    report = wait_for_report(process, 1)
    assert [(row["number"], row["state"]) for row in report["rows"]] == [(1, "finished"), (2, "failed")]
    assert "status -9" in report["rows"][1]["why"]
    assert [record["trial"] for record in records(tmp_path)] == [1]
    assert "1 trial failed" in process.err.read_text()


@pytest.mark.slow
def test_stop_early_ends_poor_trials_and_reports_why(start: Start, tmp_path: Path) -> None:
    rates = "train.learning_rate=0.02,0.03,0.04,0.05,0.06,0.00001"
    args = ("--grid", rates, "--jobs", "1", "--stop-early", *SAMPLES)
    report = wait_for_report(sweep(start, tmp_path, *args, held_rates="0.00001"))
    rows = {row["number"]: row for row in report["rows"]}
    assert rows[6]["state"] == "stopped" and "where the median of 5 was" in rows[6]["why"]
    assert rows[6]["samples"] < 6_000 and report["rows"][0]["state"] == "finished"
    assert "trial 6 stopped: " in (tmp_path / "sweep.out").read_text()


@pytest.mark.slow
def test_sweep_combines_seeds_into_one_row(start: Start, tmp_path: Path) -> None:
    report = wait_for_report(
        sweep(
            start,
            tmp_path,
            "--grid",
            "train.learning_rate=0.05,0.1",
            "--seeds",
            "2",
            "--jobs",
            "1",
            "--samples",
            "6000",
        )
    )
    assert [row["seeds"] for row in report["rows"]] == [2, 2] and report["rows"][0]["spread"] > 0
    assert len(records(tmp_path)) == 4
