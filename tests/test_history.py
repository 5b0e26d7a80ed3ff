"""Tests that all views of a run agree: the console, `gossip status`, the board, the run list and deployments."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest

import gossip
from gossip import history
from gossip.apps.board.run_state import OpenRuns
from gossip.deploy.ssh.remote.folders import NodeFolder
from gossip.history import MOMENTS_MAX, WHOLE_BYTES, NodeHistory, RunHistory, parse_event
from gossip.live.status import report_past
from gossip.observe import Event
from gossip.runs import RunFolder
from gossip.runs.listing import Listing
from gossip.spec import from_table
from gossip.ui.console import SwarmView

T = time.time() - 100.0
VIEWS = ("console", "status", "board", "list", "deployment")


def event(t: float, name: str, node: str = "n0", /, **fields: Any) -> Event:
    return {"t": T + t, "node": node, "event": name, **fields}


def status(t: float, node: str = "n0", **fields: Any) -> Event:
    usual = {
        "phase": "training", "step": int(10 * t), "samples_per_s": 9.0, "loss": 0.5, "accuracy": 0.7, "progress": 0.5,
        "swarm_samples": 500,
    }  # fmt: skip
    return event(t, "status", node, **{**usual, **fields})


def write(folder: Path, *events: Event) -> RunFolder:
    experiment = from_table({"data": {"recipe": "glyphs"}, "model": {"preset": "mlp"}, "train": {"samples": 1_000}})
    run = RunFolder.create(experiment, folder / "nodes" / "n0" / "run")
    run.events.write_text("".join(json.dumps(each, separators=(",", ":")) + "\n" for each in events))
    return run


def seen(folder: Path, figure: str, *events: Event) -> dict[str, Any]:
    """Return the value of `figure` that each view shows for the first node after these events."""
    run = write(folder, *events)
    if events[-1]["event"] == "finished":
        run.note(result=events[-1])
    view = SwarmView("")
    for each in events:
        view.on_event(each)
    row = view.rows["n0"]
    return {
        "console": row.state if figure == "state" else row.figures.get(figure),
        "status": report_past(run)["nodes"][0][figure],
        "board": OpenRuns().refresh(run.path)["nodes"][0][figure],
        "list": Listing(run.path.parent).rows()[0].get(figure),
        "deployment": NodeFolder(run.path.parent).status().get(figure),
    }


def all_say(answer: Any, *views: str) -> dict[str, Any]:
    return dict.fromkeys(views or VIEWS, answer)


@pytest.mark.parametrize(
    ("fields", "loss"),
    [
        ({"loss": None}, 0.5),  # no step has ended in this second
        ({"loss": 0.0, "samples_per_s": 0.0}, 0.5),  # how version 0.1.0 reported that no step had ended
        ({"loss": 0.0}, 0.0),  # a true loss of zero
    ],
)
def test_a_loss_of_zero_is_a_loss_and_none_is_none(tmp_path: Path, told: dict[str, Any], loss: float) -> None:
    views = "console", "status", "board", "list"
    found = seen(tmp_path, "loss", status(1), status(2, **told))
    assert {view: found[view] for view in views} == all_say(loss, *views)


@pytest.mark.parametrize(
    ("end", "accuracy"),
    [
        ({"steps": 20, "accuracy": 0.8}, 0.8),
        ({"steps": 20, "accuracy": None}, None),  # a user's loop that logs no accuracy
        ({"steps": 20, "accuracy": -1.0}, None),
        ({"steps": 0, "accuracy": 0.0975}, None),  # an untrained model
    ],
)
def test_the_accuracy_of_a_node_that_has_ended(tmp_path: Path, end: dict[str, Any], accuracy: float | None) -> None:
    assert seen(tmp_path, "accuracy", status(1, accuracy=-1.0), event(2, "finished", **end)) == all_say(accuracy)


def test_a_loop_whose_user_tells_no_accuracy_has_no_curve_of_it(tmp_path: Path) -> None:
    """The placeholder -1 must not be plotted as -100 %."""
    evaluation = {"accuracy": -1.0, "looked_at": 0, "swarm_samples": 9, "bytes_sent": 0}
    run = write(
        tmp_path,
        event(1, "training"),
        event(2, "evaluated", **evaluation),
        event(3, "finished", outcome="finished", accuracy=None),
    )
    assert gossip.Run(run.path, {}).curves() == gossip.Run(run.path, {}).moments() == []


def test_an_accuracy_is_known_until_the_next_one(tmp_path: Path) -> None:
    """A restarted node has no accuracy for its first few seconds."""
    again = event(2, "started", key="aa"), status(3, accuracy=-1.0)
    assert seen(tmp_path, "accuracy", status(1), *again) == all_say(0.7)


def test_what_is_heard_late_of_a_killed_node_does_not_revive_it(tmp_path: Path) -> None:
    """The launcher logs the kill before it has read the node's last output."""
    late = status(1), event(3, "killed"), status(2)
    views = "console", "status", "board"
    found = seen(tmp_path, "state", *late)
    assert {view: found[view] for view in views} == all_say("killed", *views)


def test_a_node_that_goes_on_is_not_over(tmp_path: Path) -> None:
    """It may load its data for minutes before it writes its first status."""
    views = "console", "status", "board"
    found = seen(tmp_path, "state", status(1), event(2, "finished", outcome="left", steps=9), event(3, "started"))
    assert {view: found[view] for view in views} == all_say("started", *views)


def test_a_simulated_node_that_comes_back_says_no_more_than_its_status(tmp_path: Path) -> None:
    history = RunHistory(write(tmp_path, status(1), event(2, "killed"), status(3, phase="joining")).events)
    assert history.update() and history.nodes["n0"].state == "joining"


def test_a_newcomer_does_not_set_a_run_back(tmp_path: Path) -> None:
    """It has not heard yet how far the others are."""
    newcomer = status(2, "n1", phase="joining", progress=0.0, swarm_samples=0, accuracy=-1.0)
    run = write(tmp_path, status(1), newcomer)
    assert report_past(run)["swarm"]["progress"] == 0.5
    assert OpenRuns().refresh(run.path)["figures"]["progress"] == 0.5
    assert Listing(run.path.parent).rows()[0]["progress"] == 0.5


def test_a_full_log_that_was_just_replaced_hides_nothing(tmp_path: Path) -> None:
    """The new file holds only the `started` events at first."""
    run = write(tmp_path, event(1, "started"), status(2))
    run.events.rename(run.path / "events.1.jsonl")
    run.events.write_text(json.dumps(event(1, "started")) + "\n")
    row = Listing(run.path.parent).rows()[0]
    assert (row["loss"], row["progress"]) == (0.5, 0.5)
    assert NodeFolder(run.path.parent).status()["step"] == report_past(run)["nodes"][0]["step"] == 20


def test_the_owners_command_outlasts_a_long_log(tmp_path: Path) -> None:
    """To halve the learning rate after a finding, the owner's last rate is looked up in the timeline."""
    deaths = [event(number, "member_dead") for number in range(2, 4 * MOMENTS_MAX)]
    run = write(tmp_path, event(1, "command", name="set lr", value="0.01"), event(1, "finding"), *deaths)
    assert [each["event"] for each in run.history().moments[:2]] == ["command", "finding"]


def test_a_name_that_is_no_text_hides_no_event(tmp_path: Path) -> None:
    """A full disk can truncate a multi-byte character."""
    run = write(tmp_path, status(1))
    run.events.write_bytes(run.events.read_bytes().replace(b"training", b"training\xc3"))
    assert run.history().nodes["n0"].figures["step"] == 10


@pytest.mark.slow
def test_a_long_log_tells_the_present_exactly(tmp_path: Path) -> None:
    """This includes a node that was killed long before the end of the log."""
    killed_at = 10_000
    told = [status(n, f"n{node}") for n in range(1, 45_000) for node in (0, 1) if node == 0 or n < killed_at]
    run = write(tmp_path, *told[: 2 * killed_at], event(killed_at, "killed", "n1"), *told[2 * killed_at :])
    assert run.events.stat().st_size > WHOLE_BYTES
    nodes = run.history().nodes
    assert (nodes["n0"].figures["step"], nodes["n1"].figures["step"]) == (449_990, 99_990)
    assert nodes["n1"].state == "killed" and len(nodes["n0"].statuses) < 4_000


@pytest.mark.slow
def test_the_present_of_a_long_log_is_told_by_few_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`gossip status` shows no curves, so it should not spend seconds on parsing every evaluation.

    Three nodes stop reporting a loss early on: one is killed, one leaves and one is paused.
    """
    paused = {"phase": "paused", "loss": None, "samples_per_s": 0.0}
    told = [event(1, "started", f"n{node}") for node in range(4)]
    told += [status(t, f"n{node}") for t in range(2, 1_000) for node in range(4)]
    told += [event(1_000, "killed", "n1"), event(1_000, "finished", "n2", outcome="left", steps=9_995, accuracy=0.8)]
    told += [event(1_000, "paused", "n3")]
    for t in range(1_001, 15_000):
        told += [status(t), event(t, "evaluated", accuracy=0.7), status(t, "n3", step=9_990, **paused)]
    run = write(tmp_path, *told)
    parsed: list[str] = []
    monkeypatch.setattr(history, "parse_event", lambda line: parsed.append(line) or parse_event(line))
    brief, whole = run.history(only_present=True), len(parsed)
    full = run.history()
    assert whole < 3_000 < len(parsed) - whole
    assert {name: node.state for name, node in brief.nodes.items()} == {
        "n0": "training", "n1": "killed", "n2": "left", "n3": "paused",
    }  # fmt: skip
    for name, node in full.nodes.items():
        assert brief.nodes[name].figures == node.figures, name


def test_a_link_is_relayed_until_it_ends_or_comes_back_direct() -> None:
    node = NodeHistory("n")
    for peer, route in (("a", "relayed"), ("b", "relayed"), ("c", "relayed"), ("d", "dialed"), ("b", "punched")):
        node.on_event({"t": 1.0, "node": "n", "event": "link_up", "peer": peer, "route": route})
    node.on_event({"t": 2.0, "node": "n", "event": "link_down", "peer": "c"})
    assert (node.links, node.relayed) == ({"a", "b", "d"}, {"a"})
