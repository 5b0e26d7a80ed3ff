"""Tests the reports of `gossip status`, for live swarms and for runs that have ended.

In a report, "heard_s" is the age of a member's status in seconds, and "cut_off_from" is the number of members that it
has lost contact with.
"""

import io
import json
import re
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import Experiment, load
from gossip.errors import GossipError
from gossip.node.status import (
    _absent_classes,
    _node_report,
    _swarm_summary,
    _version_and_name_fields,
    current_report,
    live_status_report,
    read_node_names,
    saved_status_report,
)
from gossip.swarm.net.client import MemberRecord
from gossip.swarm.net.member_names import Claim, MemberNames
from gossip.swarm.protocol.interface.messages import Phase, State, Status, Update
from gossip.ui.status_table import StatusTable, headlines

A = b"a" * 32
B = b"b" * 32
START_TIME = 1_700_000_000.0  # unix seconds


@pytest.fixture
def experiment(tmp_path: Path) -> Experiment:
    path = tmp_path / "small.toml"
    path.write_text('[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n[train]\nsamples = 1000\ntime = "100 s"\n')
    return load(path)


def member_record(key: bytes = A, reported_by: bytes = A, **status: object) -> MemberRecord:
    state = status.pop("state", State.ALIVE)
    member_status = Status(1, **status)  # type: ignore[arg-type]
    return MemberRecord(Update(key, "a.example:1", 3, state, member_status), reported_by, time.perf_counter())  # type: ignore[arg-type]


def test_swarm_samples_is_median_of_members(experiment: Experiment) -> None:
    """A member that lies, or has just joined, does not shift the count."""
    members = [
        member_record(swarm_samples=count, samples_per_s=10.0, run_s=20.0, phase=Phase.TRAINING)
        for count in (500, 510, 990)
    ]
    report = _swarm_summary(members, experiment.description, {})
    assert report["samples"] == 510 and report["progress"] == 0.51 and report["training"] == 3
    assert report["ends_in_s"] == round((1000 - 510) / 30, 1)


def test_remaining_time_uses_earlier_of_sample_and_time_limit(experiment: Experiment) -> None:
    slow = [member_record(swarm_samples=100, samples_per_s=1.0, run_s=60.0, phase=Phase.TRAINING)]
    assert (
        _swarm_summary(slow, experiment.description, {})["progress"],
        _swarm_summary(slow, experiment.description, {})["ends_in_s"],
    ) == (
        0.6,
        40.0,
    )
    assert _swarm_summary(slow, experiment.description, {"samples": "110"})["ends_in_s"] == 10.0, (
        "the owner made it shorter"
    )
    paused = [member_record(swarm_samples=100, run_s=60.0, phase=Phase.PAUSED)]
    assert _swarm_summary(paused, experiment.description, {})["ends_in_s"] is None


def test_remaining_time_and_speed_up_follow_the_work(experiment: Experiment) -> None:
    members = [
        member_record(swarm_samples=500, samples_per_s=per_s, worth=0.5, phase=Phase.TRAINING) for per_s in (20, 30, 50)
    ]
    report = _swarm_summary(members, experiment.description, {})
    assert (report["ends_in_s"], report["speed_up"]) == (10.0, 1.0)
    line = "now 1.0 times as fast as the fastest member alone: a step counts as 50% of one machine's"
    assert line in headlines({"when": "now", "swarm": report, "nodes": []})


def test_members_without_a_model_have_no_progress(experiment: Experiment) -> None:
    """Their own counts may be those of a model that is lost."""
    assert (
        _swarm_summary([member_record(samples=30), member_record(B, samples=40)], experiment.description, {})["samples"]
        == 0
    )
    assert _swarm_summary([], experiment.description, {})["members"] == 0


def test_second_hand_status_age_uses_run_time() -> None:
    """A status that another member forwarded may be old. Its age is how far its `run_s` lags behind the latest."""
    assert _node_report(member_record(A, reported_by=B, run_s=50.0), {}, latest_s=57.0)["heard_s"] == pytest.approx(
        7.0, abs=0.2
    )
    assert _node_report(member_record(A, reported_by=A, run_s=50.0), {}, latest_s=57.0)["heard_s"] == pytest.approx(
        0.0, abs=0.2
    )
    assert _node_report(member_record(A), {A.hex()[:8]: "n0"}, 0.0)["name"] == "n0"


def test_absent_classes_need_scores_from_all_members(experiment: Experiment) -> None:
    # Each score is (class label, correct predictions, test samples). Class 0 is missing.
    scored_member = member_record(accuracy=0.9, scores=tuple((label, 1, 1) for label in range(1, 10)))
    assert _absent_classes([scored_member], experiment.recipe.classes) == [experiment.recipe.classes[0]]
    assert _absent_classes([scored_member, member_record(B)], experiment.recipe.classes) == [], (
        "a member without scores may have that class"
    )


def test_past_report_is_built_from_event_log(experiment: Experiment, tmp_path: Path) -> None:
    """The report has each node's last status and its outcome."""
    run = create_folder(experiment, tmp_path / "run")
    events = [
        {"t": START_TIME + 1, "node": "n0", "event": "started", "key": "aaaaaaaa", "address": "a.example:1"},
        {"t": START_TIME + 1, "node": "n1", "event": "started", "key": "bbbbbbbb", "address": "b.example:1"},
        {
            "t": START_TIME + 2,
            "node": "n0",
            "event": "status",
            "phase": "training",
            "step": 8,
            "accuracy": -1.0,
            "progress": 0.25,
        },
        {
            "t": START_TIME + 3,
            "node": "n1",
            "event": "status",
            "phase": "paused",
            "step": 9,
            "accuracy": 0.5,
            "progress": 0.5,
        },
        {
            "t": START_TIME + 4,
            "node": "n0",
            "event": "finished",
            "outcome": "left",
            "steps": 16,
            "accuracy": 0.75,
            "samples": 512,
        },
    ]
    run.events.write_text("".join(json.dumps(event) + "\n" for event in events) + '{"t": 5.0, "no')
    report = current_report(None, run, {})
    n0, n1 = report["nodes"]
    assert (n0["state"], n0["step"], n0["accuracy"], n0["samples"]) == ("left", 16, 0.75, 512)
    assert (n1["state"], n1["step"], n1["accuracy"], n1["address"]) == ("paused", 9, 0.5, "b.example:1")
    assert (
        report["when"] == "past"
        and report["swarm"]["progress"] == 0.5
        and report["swarm"]["last_event"] == START_TIME + 4
    )
    assert read_node_names(run) == {"aaaaaaaa": "n0", "bbbbbbbb": "n1"}


def test_run_stopped_early_reports_partial_progress(experiment: Experiment, tmp_path: Path) -> None:
    """The outcome "finished" must not imply 100 % progress."""
    run = create_folder(experiment, tmp_path / "run")
    halfway_fields = {"swarm_samples": experiment.train.samples // 2, "accuracy": 0.5}
    run.events.write_text(
        json.dumps({"t": START_TIME, "node": "n0", "event": "finished", "outcome": "finished", **halfway_fields}) + "\n"
    )
    assert saved_status_report(run)["swarm"]["progress"] == 0.5


def test_past_progress_respects_set_samples_command(experiment: Experiment, tmp_path: Path) -> None:
    run = create_folder(experiment, tmp_path / "run")
    events = [
        {"t": START_TIME, "node": "n0", "event": "started"},
        {"t": START_TIME + 1, "node": "n0", "event": "command", "name": "set samples", "value": "50000"},
        {"t": START_TIME + 2, "node": "n0", "event": "status", "swarm_samples": 1000, "progress": 0.02},
    ]
    run.events.write_text("".join(json.dumps(event) + "\n" for event in events))
    assert saved_status_report(run)["swarm"]["progress"] == 0.02, "the command overrides the experiment's 1,000 samples"


def test_result_comes_from_latest_start(experiment: Experiment, tmp_path: Path) -> None:
    """A node that resumed and was then killed must not show the outcome and accuracy of its previous start."""
    run = create_folder(experiment, tmp_path / "run")
    first = {"outcome": "left", "why": "stopped by SIGTERM", "steps": 16, "accuracy": 0.75}
    run.note(result=first)
    started, restarted = ({"t": START_TIME + offset_s, "node": "n0", "event": "started"} for offset_s in (1, 3))
    finished = {"t": START_TIME + 2, "node": "n0", "event": "finished", **first}
    failed = finished | {"t": START_TIME + 4, "outcome": "failed", "why": "the disk is full"}
    for events, expected in (
        ([started, finished], first),
        ([started, finished, restarted], None),
        ([started, finished, restarted, failed], first | {"outcome": "failed", "why": "the disk is full"}),
    ):
        run.events.write_text("".join(json.dumps(event) + "\n" for event in events))
        assert saved_status_report(run)["swarm"]["result"] == expected


def test_simulated_run_uses_file_time(experiment: Experiment, tmp_path: Path) -> None:
    """Virtual time starts at 0, which must not be read as the year 1970."""
    run = create_folder(experiment, tmp_path / "run")
    events = [
        {"t": t, "node": name, "event": "status", "phase": "training"} for t, name in ((10.0, "n0"), (40.0, "n1"))
    ]
    run.events.write_text("".join(json.dumps(event) + "\n" for event in events))
    report = current_report(None, run, {})
    n0, n1 = report["nodes"]
    assert report["swarm"]["last_event"] == pytest.approx(time.time(), abs=30)
    assert n0["heard_s"] == pytest.approx(n1["heard_s"] + 30, abs=1) and n1["heard_s"] < 30


def test_run_without_events_has_empty_report(experiment: Experiment, tmp_path: Path) -> None:
    assert saved_status_report(create_folder(experiment, tmp_path / "run"))["nodes"] == []
    with pytest.raises(GossipError, match="no run folder that tells how it ended"):
        current_report(None, None, {})


def test_table_shows_versions_and_names_as_plain_text(experiment: Experiment) -> None:
    """The table fits 80 columns, and has a footnote for unknown versions."""
    claims = {A: Claim("0.4.0", "[red]Anna :cat:"), B: Claim("0.7.0", ""), b"c" * 32: None}
    nodes = [
        _node_report(member_record(key), {}, 0.0) | _version_and_name_fields(claim) for key, claim in claims.items()
    ]
    assert [(node["version"], node["chosen_name"]) for node in nodes[1:]] == [("0.7.0", None), (None, None)]
    console = Console(width=80, file=io.StringIO(), record=True)
    console.print(
        StatusTable(
            {"when": "now", "swarm": _swarm_summary([member_record()], experiment.description, {}), "nodes": nodes}
        )
    )
    text = console.export_text()
    for row in (r"61616161 \[red\]Anna :cat: .* 0\.4\.0", r"62626262 - .* 0\.7\.0", r"63636363 \? .* \?"):
        assert re.search(row, text), text
    assert "?: no member" in text


def test_members_reported_only_by_partitioned_node_are_not_counted(experiment: Experiment) -> None:
    partitioned_member = member_record(phase=Phase.TRAINING, cut_off_from=1, samples_per_s=10.0)
    members = {
        A: partitioned_member,
        B: member_record(B, phase=Phase.TRAINING, samples_per_s=10.0, links=2, relayed_links=1),
    }
    attributes = {
        "members": members,
        "alive_members": members.values,
        "description": experiment.description,
        "names": MemberNames(),
    }
    client: Any = SimpleNamespace(banned=[], registers={}, **attributes)
    report = live_status_report(client, {})
    assert (report["swarm"]["members"], report["swarm"]["samples_per_s"]) == (1, 10.0)
    rows = [(node["state"], node["cut_off_from"], node["relayed_links"]) for node in report["nodes"]]
    assert rows == [("alive", 1, 0), ("unheard", 0, 1)]
    assert "61616161 is cut off from 1 member: its model is not the swarm's" in headlines(report)
    members[B] = member_record(B, reported_by=B, phase=Phase.TRAINING)
    assert live_status_report(client, {})["swarm"]["members"] == 2, "a first-hand status counts"


def test_report_lists_ignored_members(experiment: Experiment) -> None:
    members = {
        A: member_record(phase=Phase.TRAINING, ignores=B[:4]),
        B: member_record(B, phase=Phase.TRAINING, is_ignored=True),
    }
    attributes = {
        "members": members,
        "alive_members": members.values,
        "description": experiment.description,
        "names": MemberNames(),
    }
    client: Any = SimpleNamespace(banned=[], registers={}, **attributes)
    report = live_status_report(client, {})
    assert [(node["ignores"], node["is_ignored"]) for node in report["nodes"]] == [(["62626262"], False), ([], True)]
    assert "62626262 is ignored by 61616161: its model is far from their models" in headlines(report)


def test_report_says_that_two_members_are_far_apart(experiment: Experiment) -> None:
    members = {A: member_record(phase=Phase.TRAINING, disputes=B[:4]), B: member_record(B, phase=Phase.TRAINING)}
    attributes = {
        "members": members,
        "alive_members": members.values,
        "description": experiment.description,
        "names": MemberNames(),
    }
    client: Any = SimpleNamespace(banned=[], registers={}, **attributes)
    report = live_status_report(client, {})
    assert any(line.startswith("the models of 61616161 and 62626262 are far apart") for line in headlines(report))
