"""Tests that all views of a run's event log agree.

The views are the console, `gossip status`, the dashboard ("board"), the run list and a deployment's status.
"""

import json
import time
from pathlib import Path
from typing import Any

import pytest

import gossip
from gossip.apps.board.run_state import OpenRuns
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import from_table
from gossip.deploy.ssh.remote.folders import NodeFolder
from gossip.node import history
from gossip.node.folder import RunFolder
from gossip.node.history import FULL_PARSE_BYTES_MAX, TIMELINE_EVENTS_MAX, Event, NodeHistory, RunHistory, parse_event
from gossip.node.listing import Listing
from gossip.node.status import saved_status_report
from gossip.ui.console import SwarmView

START_TIME = time.time() - 100.0
VIEWS = ("console", "status", "board", "list", "deployment")


def event(t: float, name: str, node: str = "n0", /, **fields: Any) -> Event:
    return {"t": START_TIME + t, "node": node, "event": name, **fields}


def status(t: float, node: str = "n0", **fields: Any) -> Event:
    defaults = {
        "phase": "training", "step": int(10 * t), "samples_per_s": 9.0, "loss": 0.5, "accuracy": 0.7, "progress": 0.5,
        "swarm_samples": 500,
    }  # fmt: skip
    return event(t, "status", node, **{**defaults, **fields})


def write_run(folder: Path, *events: Event) -> RunFolder:
    experiment = from_table({"data": {"recipe": "glyphs"}, "model": {"preset": "mlp"}, "train": {"samples": 1_000}})
    run = create_folder(experiment, folder / "nodes" / "n0" / "run")
    run.events.write_text("".join(json.dumps(entry, separators=(",", ":")) + "\n" for entry in events))
    return run


def values_by_view(folder: Path, metric: str, *events: Event) -> dict[str, Any]:
    """Return the value of `metric` that each view shows for the first node after these events."""
    run = write_run(folder, *events)
    if events[-1]["event"] == "finished":
        run.note(result=events[-1])
    view = SwarmView("")
    for entry in events:
        view.on_event(entry)
    row = view.rows["n0"]
    return {
        "console": row.state if metric == "state" else row.metrics.get(metric),
        "status": saved_status_report(run)["nodes"][0][metric],
        "board": OpenRuns().refresh(run.path)["nodes"][0][metric],
        "list": Listing(run.path.parent).rows()[0].get(metric),
        "deployment": NodeFolder(run.path.parent).status().get(metric),
    }


def same_in_views(value: Any, *views: str) -> dict[str, Any]:
    return dict.fromkeys(views or VIEWS, value)


@pytest.mark.parametrize(
    ("fields", "loss"),
    [
        ({"loss": None}, 0.5),  # no step has ended in this second
        ({"loss": 0.0, "samples_per_s": 0.0}, 0.5),  # how version 0.1.0 reported that no step had ended
        ({"loss": 0.0}, 0.0),  # a true loss of zero
    ],
)
def test_zero_loss_is_distinguished_from_missing_loss(tmp_path: Path, fields: dict[str, Any], loss: float) -> None:
    views = "console", "status", "board", "list"
    values = values_by_view(tmp_path, "loss", status(1), status(2, **fields))
    assert {view: values[view] for view in views} == same_in_views(loss, *views)


@pytest.mark.parametrize(
    ("end", "accuracy"),
    [
        ({"steps": 20, "accuracy": 0.8}, 0.8),
        ({"steps": 20, "accuracy": None}, None),  # a user's loop that logs no accuracy
        ({"steps": 20, "accuracy": -1.0}, None),
        ({"steps": 0, "accuracy": 0.0975}, None),  # an untrained model
    ],
)
def test_views_agree_on_final_accuracy(tmp_path: Path, end: dict[str, Any], accuracy: float | None) -> None:
    values = values_by_view(tmp_path, "accuracy", status(1, accuracy=-1.0), event(2, "finished", **end))
    assert values == same_in_views(accuracy)


def test_loop_without_logged_accuracy_has_no_curve(tmp_path: Path) -> None:
    """An accuracy of -1 means "not measured", and must not be plotted as -100 %."""
    # "looked_at" is the number of evaluated samples.
    evaluation = {"accuracy": -1.0, "looked_at": 0, "swarm_samples": 9, "bytes_sent": 0}
    run = write_run(
        tmp_path,
        event(1, "training"),
        event(2, "evaluated", **evaluation),
        event(3, "finished", outcome="finished", accuracy=None),
    )
    assert gossip.Run(run.path, {}).curves() == gossip.Run(run.path, {}).moments() == []


def test_last_accuracy_is_kept_until_next_evaluation(tmp_path: Path) -> None:
    """A restarted node has no accuracy for its first few seconds."""
    restart_events = event(2, "started", key="aa"), status(3, accuracy=-1.0)
    assert values_by_view(tmp_path, "accuracy", status(1), *restart_events) == same_in_views(0.7)


def test_late_status_does_not_revive_killed_node(tmp_path: Path) -> None:
    """The parent process logs the kill before it has read the node's last output, so events can be out of order."""
    events = status(1), event(3, "killed"), status(2)
    views = "console", "status", "board"
    values = values_by_view(tmp_path, "state", *events)
    assert {view: values[view] for view in views} == same_in_views("killed", *views)


def test_restarted_node_is_shown_as_started(tmp_path: Path) -> None:
    """A restarted node may load its data for minutes before it writes its first status."""
    views = "console", "status", "board"
    values = values_by_view(
        tmp_path, "state", status(1), event(2, "finished", outcome="left", steps=9), event(3, "started")
    )
    assert {view: values[view] for view in views} == same_in_views("started", *views)


def test_later_status_revives_simulated_node_without_started_event(tmp_path: Path) -> None:
    history = RunHistory(write_run(tmp_path, status(1), event(2, "killed"), status(3, phase="joining")).events)
    assert history.update() and history.nodes["n0"].state == "joining"


def test_newcomer_does_not_lower_run_progress(tmp_path: Path) -> None:
    """A joining node reports a progress of 0 until it has heard from the other members."""
    newcomer = status(2, "n1", phase="joining", progress=0.0, swarm_samples=0, accuracy=-1.0)
    run = write_run(tmp_path, status(1), newcomer)
    assert saved_status_report(run)["swarm"]["progress"] == 0.5
    assert OpenRuns().refresh(run.path)["figures"]["progress"] == 0.5
    assert Listing(run.path.parent).rows()[0]["progress"] == 0.5


def test_views_read_previous_file_after_log_rotation(tmp_path: Path) -> None:
    """The new file holds only the `started` events at first."""
    run = write_run(tmp_path, event(1, "started"), status(2))
    run.events.rename(run.path / "events.1.jsonl")
    run.events.write_text(json.dumps(event(1, "started")) + "\n")
    row = Listing(run.path.parent).rows()[0]
    assert (row["loss"], row["progress"]) == (0.5, 0.5)
    assert NodeFolder(run.path.parent).status()["step"] == saved_status_report(run)["nodes"][0]["step"] == 20


def test_commands_and_findings_survive_thinning_of_timeline(tmp_path: Path) -> None:
    """A long timeline (`moments`) is downsampled, but must keep the owner's commands and the warnings (findings).

    For example, halving the learning rate after a warning needs the last "set lr" command.
    """
    deaths = [event(number, "member_dead") for number in range(2, 4 * TIMELINE_EVENTS_MAX)]
    run = write_run(tmp_path, event(1, "command", name="set lr", value="0.01"), event(1, "finding"), *deaths)
    assert [entry["event"] for entry in run.history().moments[:2]] == ["command", "finding"]


def test_invalid_utf8_does_not_drop_event(tmp_path: Path) -> None:
    """A full disk can truncate a multi-byte character."""
    run = write_run(tmp_path, status(1))
    run.events.write_bytes(run.events.read_bytes().replace(b"training", b"training\xc3"))
    assert run.history().nodes["n0"].metrics["step"] == 10


@pytest.mark.slow
def test_sampled_long_log_has_last_status_of_every_node(tmp_path: Path) -> None:
    """This includes a node that was killed long before the end of the log."""
    killed_at = 10_000
    events = [status(n, f"n{node}") for n in range(1, 45_000) for node in (0, 1) if node == 0 or n < killed_at]
    run = write_run(tmp_path, *events[: 2 * killed_at], event(killed_at, "killed", "n1"), *events[2 * killed_at :])
    assert run.events.stat().st_size > FULL_PARSE_BYTES_MAX
    nodes = run.history().nodes
    assert (nodes["n0"].metrics["step"], nodes["n1"].metrics["step"]) == (449_990, 99_990)
    assert nodes["n1"].state == "killed" and len(nodes["n0"].statuses) < 4_000


@pytest.mark.slow
def test_reading_current_state_parses_few_lines_of_long_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`gossip status` shows no curves, so it should not spend seconds on parsing every evaluation.

    Three nodes stop reporting a loss early on: one is killed, one leaves and one is paused.
    """
    paused = {"phase": "paused", "loss": None, "samples_per_s": 0.0}
    events = [event(1, "started", f"n{node}") for node in range(4)]
    events += [status(t, f"n{node}") for t in range(2, 1_000) for node in range(4)]
    events += [event(1_000, "killed", "n1"), event(1_000, "finished", "n2", outcome="left", steps=9_995, accuracy=0.8)]
    events += [event(1_000, "paused", "n3")]
    for t in range(1_001, 15_000):
        events += [status(t), event(t, "evaluated", accuracy=0.7), status(t, "n3", step=9_990, **paused)]
    run = write_run(tmp_path, *events)
    parsed: list[str] = []
    monkeypatch.setattr(history, "parse_event", lambda line: parsed.append(line) or parse_event(line))
    brief = run.history(only_present=True)  # reads only what the nodes' current state needs
    brief_line_count = len(parsed)
    full = run.history()
    assert brief_line_count < 3_000 < len(parsed) - brief_line_count
    assert {name: node.state for name, node in brief.nodes.items()} == {
        "n0": "training", "n1": "killed", "n2": "left", "n3": "paused",
    }  # fmt: skip
    for name, node in full.nodes.items():
        assert brief.nodes[name].metrics == node.metrics, name


def test_relayed_peer_is_removed_on_disconnect_or_direct_reconnect() -> None:
    node = NodeHistory("n")
    for peer, route in (("a", "relayed"), ("b", "relayed"), ("c", "relayed"), ("d", "dialed"), ("b", "punched")):
        node.on_event({"t": 1.0, "node": "n", "event": "link_up", "peer": peer, "route": route})
    node.on_event({"t": 2.0, "node": "n", "event": "link_down", "peer": "c"})
    assert (node.links, node.relayed) == ({"a", "b", "d"}, {"a"})
