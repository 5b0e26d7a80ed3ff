"""Tests for the state and metrics that the list of runs shows.

A finding is a health warning in a run's event log. A job is a command run by `gossip queue`.
"""

import json
import os
import time
from pathlib import Path
from typing import Any

import pytest

from gossip.apps.queue.store import INTERRUPTED_REASON
from gossip.node.history import TIMELINE_EVENTS_MAX, RunHistory
from gossip.node.listing import Listing, mark, shown_state

pytestmark = pytest.mark.usefixtures("runs_stay_alive")
# A warning's text has three parts: what was observed ("saw"), its likely cause ("means"), and advice ("try").
FINDING_EVENT_MARKER = {"event": "finding", "kind": "no progress", "saw": "a", "means": "b", "try": "c"}


def write_run(run: Path, *events: dict[str, Any], **metadata: Any) -> Path:
    run.mkdir(parents=True, exist_ok=True)
    append_events(run / "events.jsonl", *events)
    # Write run.json last, because events that are much newer than the result would look like a restart.
    (run / "run.json").write_text(json.dumps(metadata))
    return run


def append_events(log: Path, *events: dict[str, Any]) -> None:
    with log.open("a") as file:
        for event in events:
            file.write(json.dumps({"t": time.time(), "node": "n0", **event}, separators=(",", ":")) + "\n")


def status(**fields: Any) -> dict[str, Any]:
    return {"event": "status", "phase": "training", "step": 9, "samples": 90, "loss": 0.5, "progress": 0.5, **fields}


def finished(**fields: Any) -> dict[str, Any]:
    return {"event": "finished", "outcome": "finished", "accuracy": 0.9, **fields}


def only_row(folder: Path) -> dict[str, Any]:
    (row,) = Listing(folder).rows()
    return row


def test_finished_run_shows_its_last_training_loss(tmp_path: Path) -> None:
    """Version 0.1.0 logged a loss of 0 in every status while a run was paused."""
    idle = [status(phase="paused", loss=0.0, samples_per_s=0.0)] * 600
    run = write_run(
        tmp_path / "a", status(loss=0.7), status(loss=0.25), *idle, finished(), result={"outcome": "finished"}
    )
    row = only_row(tmp_path)
    assert (row["loss"], row["state"]) == (0.25, "finished")
    log = RunHistory(run / "events.jsonl")
    log.update()
    assert log.metrics["loss"] == 0.25
    assert [record["loss"] for record in log.nodes["n0"].statuses if "loss" in record] == [0.7, 0.25]


@pytest.mark.parametrize(
    ("result", "state"),
    [
        ({"outcome": "failed", "why": "cancelled"}, "cancelled"),
        ({"outcome": "failed", "why": INTERRUPTED_REASON}, "interrupted"),
        ({"outcome": "failed", "why": "exit status 1: no such file"}, "failed"),
        ({"outcome": "finished", "why": "", "status": 0}, "finished"),
    ],
)
def test_job_state_is_derived_from_its_result(tmp_path: Path, result: dict[str, Any], state: str) -> None:
    write_run(tmp_path / "a", {"event": "started"}, job={"command": "sleep 5", "began": 5.0}, result=result)
    assert only_row(tmp_path)["state"] == state


@pytest.mark.parametrize(
    ("ends", "has_result", "state"),
    [
        (["finished", "killed"], True, "finished"),
        (["left", "left"], True, "stopped"),  # stopped by Ctrl-C, which still saves a result
        (["failed", "killed"], False, "failed"),
    ],
)
def test_state_of_local_swarm_is_derived_from_how_its_nodes_ended(
    tmp_path: Path, ends: list[str], has_result: bool, state: str
) -> None:
    nodes = [{"end": end} for end in ends]
    write_run(tmp_path / "a", status(), nodes=nodes, **({"result": {"nodes": nodes}} if has_result else {}))
    assert only_row(tmp_path)["state"] == state


@pytest.mark.parametrize(
    ("counted", "samples", "progress"), [(500, 1_003, 1.0), (500, 520, 0.52), (1_000, 1_100, 0.55)]
)
def test_progress_uses_the_final_sample_count(tmp_path: Path, counted: int, samples: int, progress: float) -> None:
    """`counted` is the sample count in the last status event, at 50 % progress, and `samples` is the final count.

    The cases are a run that finished, a run that was stopped early, and a run whose length was doubled.
    """
    spec, result = {"train": {"samples": 1_000}}, {"outcome": "finished", "swarm_samples": samples}
    write_run(tmp_path / "a", status(swarm_samples=counted), finished(), spec=spec, result=result)
    assert only_row(tmp_path)["progress"] == progress


def test_restarted_node_is_shown_as_running(tmp_path: Path) -> None:
    """run.json keeps the previous result until the node ends again."""
    run = write_run(tmp_path / "a", status(), finished(outcome="left"), result={"outcome": "left", "accuracy": 0.4})
    assert only_row(tmp_path)["state"] == "left"
    os.utime(run / "run.json", (time.time() - 60, time.time() - 60))
    append_events(run / "events.jsonl", {"event": "started"}, status(accuracy=0.6))
    row = only_row(tmp_path)
    assert (row["state"], row["accuracy"]) == ("running", 0.6)


def test_findings_are_counted_across_log_rotation(tmp_path: Path) -> None:
    """Each finding counts once, however the log grows."""
    run = write_run(tmp_path / "a", FINDING_EVENT_MARKER, *[status()] * 1_000)
    listing = Listing(tmp_path)
    assert listing.rows()[0]["findings"] == 1
    append_events(run / "events.jsonl", *[status()] * 5, FINDING_EVENT_MARKER)
    assert listing.rows()[0]["findings"] == 2
    (run / "events.jsonl").replace(run / "events.1.jsonl")
    append_events(run / "events.jsonl", status(), FINDING_EVENT_MARKER)
    assert listing.rows()[0]["findings"] == 3 == Listing(tmp_path).rows()[0]["findings"]


def test_long_history_keeps_its_findings(tmp_path: Path) -> None:
    """`RunHistory.moments` is a bounded list of notable events. Trimming it must drop other events before findings."""
    others = [{"event": "member_dead", "peer": "ab"}] * 10
    run = write_run(
        tmp_path / "a", *[event for _ in range(TIMELINE_EVENTS_MAX // 4) for event in (FINDING_EVENT_MARKER, *others)]
    )
    log = RunHistory(run / "events.jsonl")
    log.update()
    assert sum(event["event"] == "finding" for event in log.moments) == TIMELINE_EVENTS_MAX // 4
    assert len(log.moments) < 2 * TIMELINE_EVENTS_MAX


@pytest.mark.posix("gossip queue")
def test_queue_job_is_merged_with_its_run(tmp_path: Path) -> None:
    """A job has its own folder for its output, next to the run's folder. The two must appear as one row."""
    runs = tmp_path / "runs"
    metadata = {"command": "gossip train x.toml", "folder": str(tmp_path), "began": 5.0}
    job = write_run(runs / "gossip", {"event": "started"}, job=metadata)
    listing = Listing(runs)
    assert [row["id"] for row in listing.rows()] == ["gossip"], "the job is listed alone until its run exists"
    mark(job, tags=["best"])
    (job / "output.log").write_text("# Made for x\nrun folder runs/x\n  0%\n")
    write_run(runs / "x", status())
    (row,) = listing.rows()
    assert (row["id"], row["command"], row["state"], row["tags"]) == ("x", metadata["command"], "running", ["best"])
    assert (listing.listed_id("gossip"), listing.row("x")["job"], listing.row("x")["state"]) == (
        "x",
        "gossip",
        "running",
    )
    write_run(job, job=metadata, result={"outcome": "failed", "why": "cancelled"})
    assert listing.rows()[0]["state"] == "cancelled", "the run itself wrote no result"
    write_run(runs / "x", nodes=[{"end": "failed"}])
    assert listing.rows()[0]["state"] == "cancelled", "the nodes failed only because the job was cancelled"
    write_run(runs / "x", result={"outcome": "finished"})
    assert listing.rows()[0]["state"] == "finished", "the run finished before the job was cancelled"


def test_job_with_several_runs_is_listed_separately(tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    job = write_run(runs / "all", {"event": "started"}, job={"command": "sh all.sh", "folder": str(tmp_path)})
    (job / "output.log").write_text("run folder runs/x\nrun folder runs/y\n")
    write_run(runs / "x", status())
    write_run(runs / "y", status())
    assert {row["id"] for row in Listing(runs).rows()} == {"all", "x", "y"}


def test_unmeasured_metrics_are_omitted(tmp_path: Path) -> None:
    """A custom loop that reports no accuracy has -1 in its result. Its loss may really be negative."""
    result = {"outcome": "finished", "accuracy": -1.0}
    run = write_run(tmp_path / "a", status(loss=-3.5, accuracy=-1.0), finished(accuracy=-1.0), result=result)
    row = only_row(tmp_path)
    assert (row["accuracy"], row["loss"]) == (None, -3.5)
    # "looked_at" is the number of held-out samples that were evaluated.
    append_events(run / "events.jsonl", {"event": "evaluated", "accuracy": 0.5, "held_out_loss": 3.0, "looked_at": 0})
    log = RunHistory(run / "events.jsonl")
    log.update()
    assert "held_out_loss" not in log.metrics, "with no held-out samples evaluated, the value is a training loss"


def test_accuracy_ignores_killed_nodes(tmp_path: Path) -> None:
    run = write_run(tmp_path / "a", status(accuracy=0.1), {"event": "killed"}, status(node="n1", accuracy=0.9))
    log = RunHistory(run / "events.jsonl")
    log.update()
    assert log.metrics["accuracy"] == 0.9


def test_run_without_events_is_preparing_until_the_timeout(tmp_path: Path) -> None:
    run = write_run(tmp_path / "a")
    (run / "events.jsonl").unlink()
    assert only_row(tmp_path)["state"] == "preparing"
    os.utime(run / "run.json", (5, 5))
    assert only_row(tmp_path)["state"] == "stopped"


def test_paused_run_is_shown_as_paused(tmp_path: Path) -> None:
    """Nodes also report "paused" while they wait for each other before the first step. That is shown as running."""
    run = write_run(tmp_path / "a", status(phase="paused", samples=0))
    assert shown_state(only_row(tmp_path)) == "running"
    append_events(run / "events.jsonl", status(phase="paused"))
    assert shown_state(only_row(tmp_path)) == "paused"
    assert only_row(tmp_path)["state"] == "running", "monitoring treats any other state as ended"
