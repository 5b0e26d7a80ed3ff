"""Tests the reports of `gossip status`, for live swarms and for runs that have ended."""

from __future__ import annotations

import io
import json
import re
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from gossip.errors import GossipError
from gossip.live.status import _absent, _claimed, _node, _swarm, current_report, names_in, report_now, report_past
from gossip.net.client import Seen
from gossip.net.member_names import Claim, MemberNames
from gossip.protocol.interface.messages import Phase, State, Status, Update
from gossip.runs import RunFolder
from gossip.spec import Experiment, load
from gossip.ui.status_table import StatusTable, headlines

A, B = b"a" * 32, b"b" * 32
T = 1_700_000_000.0  # unix seconds


@pytest.fixture
def experiment(tmp_path: Path) -> Experiment:
    path = tmp_path / "small.toml"
    path.write_text('[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n[train]\nsamples = 1000\ntime = "100 s"\n')
    return load(path)


def seen(key: bytes = A, told_by: bytes = A, **status: object) -> Seen:
    state = status.pop("state", State.ALIVE)
    said = Status(1, **status)  # type: ignore[arg-type]
    return Seen(Update(key, "a.example:1", 3, state, said), told_by, time.perf_counter())  # type: ignore[arg-type]


def test_the_swarms_clock_is_what_most_say(experiment: Experiment) -> None:
    """A member that lies, or has just joined, does not shift the count."""
    said = [
        seen(swarm_samples=count, samples_per_s=10.0, run_s=20.0, phase=Phase.TRAINING) for count in (500, 510, 990)
    ]
    report = _swarm(said, experiment, {})
    assert report["samples"] == 510 and report["progress"] == 0.51 and report["training"] == 3
    assert report["ends_in_s"] == round((1000 - 510) / 30, 1)


def test_the_end_is_by_samples_or_by_time_whichever_is_first(experiment: Experiment) -> None:
    slow = [seen(swarm_samples=100, samples_per_s=1.0, run_s=60.0)]
    assert (_swarm(slow, experiment, {})["progress"], _swarm(slow, experiment, {})["ends_in_s"]) == (0.6, 40.0)
    assert _swarm(slow, experiment, {"samples": "110"})["ends_in_s"] == 10.0, "the owner made it shorter"
    paused = [seen(swarm_samples=100, run_s=60.0, phase=Phase.PAUSED)]
    assert _swarm(paused, experiment, {})["ends_in_s"] is None


def test_before_anybody_says_the_clock_it_is_the_sum(experiment: Experiment) -> None:
    assert _swarm([seen(samples=30), seen(B, samples=40)], experiment, {})["samples"] == 70
    assert _swarm([], experiment, {})["members"] == 0


def test_a_member_is_as_old_as_its_own_clock_says() -> None:
    """A forwarded status can be seconds old. The run time in it shows how old."""
    assert _node(seen(A, told_by=B, run_s=50.0), {}, latest_s=57.0)["heard_s"] == pytest.approx(7.0, abs=0.2)
    assert _node(seen(A, told_by=A, run_s=50.0), {}, latest_s=57.0)["heard_s"] == pytest.approx(0.0, abs=0.2)
    assert _node(seen(A), {A.hex()[:8]: "n0"}, 0.0)["name"] == "n0"


def test_classes_are_absent_only_where_all_members_have_told_all_of_theirs(experiment: Experiment) -> None:
    told = seen(accuracy=0.9, scores=tuple((label, 1, 1) for label in range(1, 10)))
    assert _absent([told], experiment) == [experiment.recipe.classes[0]]
    assert _absent([told, seen(B)], experiment) == [], "a member without scores may have that class"


def test_a_folder_remembers(experiment: Experiment, tmp_path: Path) -> None:
    """The report has each node's last status and its outcome."""
    run = RunFolder.create(experiment, tmp_path / "run")
    events = [
        {"t": T + 1, "node": "n0", "event": "started", "key": "aaaaaaaa", "address": "a.example:1"},
        {"t": T + 1, "node": "n1", "event": "started", "key": "bbbbbbbb", "address": "b.example:1"},
        {
            "t": T + 2,
            "node": "n0",
            "event": "status",
            "phase": "training",
            "step": 8,
            "accuracy": -1.0,
            "progress": 0.25,
        },
        {"t": T + 3, "node": "n1", "event": "status", "phase": "paused", "step": 9, "accuracy": 0.5, "progress": 0.5},
        {
            "t": T + 4,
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
    assert report["when"] == "past" and report["swarm"]["progress"] == 0.5 and report["swarm"]["last_event"] == T + 4
    assert names_in(run) == {"aaaaaaaa": "n0", "bbbbbbbb": "n1"}


def test_a_run_that_its_owner_ended_early_is_not_done(experiment: Experiment, tmp_path: Path) -> None:
    """The outcome "finished" must not imply 100 % progress."""
    run = RunFolder.create(experiment, tmp_path / "run")
    half = {"swarm_samples": experiment.train.samples // 2, "accuracy": 0.5}
    run.events.write_text(json.dumps({"t": T, "node": "n0", "event": "finished", "outcome": "finished", **half}) + "\n")
    assert report_past(run)["swarm"]["progress"] == 0.5


def test_the_owners_command_on_the_length_of_the_run_counts_afterwards_too(
    experiment: Experiment, tmp_path: Path
) -> None:
    run = RunFolder.create(experiment, tmp_path / "run")
    events = [
        {"t": T, "node": "n0", "event": "started"},
        {"t": T + 1, "node": "n0", "event": "command", "name": "set samples", "value": "50000"},
        {"t": T + 2, "node": "n0", "event": "status", "swarm_samples": 1000, "progress": 0.02},
    ]
    run.events.write_text("".join(json.dumps(event) + "\n" for event in events))
    assert report_past(run)["swarm"]["progress"] == 0.02, "the command overrides the experiment's 1,000 samples"


def test_a_result_is_that_of_the_last_start(experiment: Experiment, tmp_path: Path) -> None:
    """A node that resumed and was then killed must not show the outcome and accuracy of its previous start."""
    run = RunFolder.create(experiment, tmp_path / "run")
    first = {"outcome": "left", "why": "stopped by SIGTERM", "steps": 16, "accuracy": 0.75}
    run.note(result=first)
    started, again = ({"t": T + at, "node": "n0", "event": "started"} for at in (1, 3))
    finished = {"t": T + 2, "node": "n0", "event": "finished", **first}
    failed = finished | {"t": T + 4, "outcome": "failed", "why": "the disk is full"}
    for events, expected in (
        ([started, finished], first),
        ([started, finished, again], None),
        ([started, finished, again, failed], first | {"outcome": "failed", "why": "the disk is full"}),
    ):
        run.events.write_text("".join(json.dumps(event) + "\n" for event in events))
        assert report_past(run)["swarm"]["result"] == expected


def test_what_was_simulated_happened_when_it_was_written(experiment: Experiment, tmp_path: Path) -> None:
    """Virtual time starts at 0, which must not be read as the year 1970."""
    run = RunFolder.create(experiment, tmp_path / "run")
    events = [
        {"t": t, "node": name, "event": "status", "phase": "training"} for t, name in ((10.0, "n0"), (40.0, "n1"))
    ]
    run.events.write_text("".join(json.dumps(event) + "\n" for event in events))
    report = current_report(None, run, {})
    n0, n1 = report["nodes"]
    assert report["swarm"]["last_event"] == pytest.approx(time.time(), abs=30)
    assert n0["heard_s"] == pytest.approx(n1["heard_s"] + 30, abs=1) and n1["heard_s"] < 30


def test_a_run_that_never_began_has_a_report_too(experiment: Experiment, tmp_path: Path) -> None:
    assert report_past(RunFolder.create(experiment, tmp_path / "run"))["nodes"] == []
    with pytest.raises(GossipError, match="no run folder that tells how it ended"):
        current_report(None, None, {})


def test_the_table_shows_versions_and_names_as_plain_text(experiment: Experiment) -> None:
    """The table fits 80 columns, and has a footnote for each kind of unknown version."""
    claims = {A: Claim("0.4.0", "[red]Anna :cat:"), B: Claim("", ""), b"c" * 32: None}
    nodes = [_node(seen(key), {}, 0.0) | _claimed(claim) for key, claim in claims.items()]
    assert [(node["version"], node["chosen_name"]) for node in nodes[1:]] == [("<0.4.0", None), (None, None)]
    console = Console(width=80, file=io.StringIO(), record=True)
    console.print(StatusTable({"when": "now", "swarm": _swarm([seen()], experiment, {}), "nodes": nodes}))
    text = console.export_text()
    for row in (r"61616161 \[red\]Anna :cat: .* 0\.4\.0", r"62626262 - .* <0\.4\.0", r"63636363 \? .* \?"):
        assert re.search(row, text), text
    assert "<0.4.0: these members do not tell their version" in text and "?: no member" in text


def test_members_that_a_cut_off_node_remembers_are_not_counted(experiment: Experiment) -> None:
    alone = seen(phase=Phase.TRAINING, cut_off_from=1, samples_per_s=10.0)
    members = {A: alone, B: seen(B, phase=Phase.TRAINING, samples_per_s=10.0, links=2, relayed_links=1)}
    known = {"members": members, "living": members.values, "experiment": experiment, "names": MemberNames()}
    client: Any = SimpleNamespace(banned=[], registers={}, **known)
    report = report_now(client, {})
    assert (report["swarm"]["members"], report["swarm"]["samples_per_s"]) == (1, 10.0)
    told = [(node["state"], node["cut_off_from"], node["relayed_links"]) for node in report["nodes"]]
    assert told == [("alive", 1, 0), ("unheard", 0, 1)]
    assert "61616161 is cut off from 1 member: its model is not the swarm's" in headlines(report)
    members[B] = seen(B, told_by=B, phase=Phase.TRAINING)
    assert report_now(client, {})["swarm"]["members"] == 2, "a first-hand status counts"


def test_status_says_who_ignores_whom(experiment: Experiment) -> None:
    members = {A: seen(phase=Phase.TRAINING, ignores=B[:4]), B: seen(B, phase=Phase.TRAINING, is_ignored=True)}
    known = {"members": members, "living": members.values, "experiment": experiment, "names": MemberNames()}
    client: Any = SimpleNamespace(banned=[], registers={}, **known)
    report = report_now(client, {})
    assert [(node["ignores"], node["is_ignored"]) for node in report["nodes"]] == [(["62626262"], False), ([], True)]
    assert "62626262 is ignored by 61616161: its model is far from theirs" in headlines(report)
