"""Tests that the console, the dashboard and `gossip status` warn when an accuracy could mislead.

There are three cases. The accuracy may be local ("own_copies"): each node tested its own model on its own samples. Some
classes may be untested. Or the node may have been cut off from the other nodes (the swarm).
"""

import io
import json
from pathlib import Path

import pytest
from rich.console import Console

from gossip.apps.board.run_state import OpenRuns
from gossip.node.history import LOCAL_MODELS_NOTE, Event
from gossip.node.run_row import read_row
from gossip.ui.console import NodeConsole
from gossip.ui.status_table import headlines

STATUS = {"t": 1.0, "node": "n", "event": "status", "phase": "training", "accuracy": 0.989, "accuracy_of": "own_copies"}
STATUS |= {"progress": 0.5, "run_s": 5.0}
# "looked_at" counts the evaluated samples. The node that held out the foxes has left, and no node held out any owls.
# "right" counts correct predictions, and "last_right" is that count in the departed node's last report. "in_part" says
# whether some of the class's samples were tested after all.
RESULT = {
    "t": 2.0, "node": "n", "event": "finished", "outcome": "finished", "steps": 9, "accuracy": 1.0, "looked_at": 30,
    "accuracy_of": "common_model", "by_class": {"cat": {"right": 30, "samples": 30}},
    "untested": {
        "fox": {"samples": 30, "last_right": 29, "in_part": False},
        "owl": {"samples": 0, "last_right": 0, "in_part": False},
    },
}  # fmt: skip


def console_output(*events: Event, is_terminal: bool = False) -> str:
    out = io.StringIO()
    with NodeConsole(
        Console(file=out, width=120, force_terminal=is_terminal, force_interactive=is_terminal)
    ) as console:
        for event in events:
            console.on_event(event)
    return out.getvalue()


def test_console_labels_local_accuracy() -> None:
    assert "local accuracy 98.9% (own copies, own samples)" in console_output(STATUS)
    assert LOCAL_MODELS_NOTE in console_output(STATUS, is_terminal=True)
    assert "  accuracy 98.9%  " in console_output({key: STATUS[key] for key in STATUS if key != "accuracy_of"})


def test_console_result_names_untested_classes() -> None:
    result_line, lost_line, unreported_line = console_output(RESULT).splitlines()
    assert result_line.endswith("of the members that stayed: cat 100%; not tested: fox, owl")
    assert (
        lost_line.endswith("did not answer: fox (30)")
        and "no member reported held-out samples of owl" in unreported_line
    )


@pytest.mark.parametrize(
    ("events", "note"), [([STATUS], LOCAL_MODELS_NOTE), ([STATUS, RESULT], "not tested: fox, owl")]
)
def test_dashboard_shows_the_accuracy_note(tmp_path: Path, events: list[Event], note: str) -> None:
    (tmp_path / "events.jsonl").write_text("".join(json.dumps(event, separators=(",", ":")) + "\n" for event in events))
    state = OpenRuns().refresh(tmp_path)
    assert state["accuracy_note"] == read_row(tmp_path, "run")["accuracy_note"] == note
    assert not (state["forecast"] or {}).get("accuracy")


def test_status_shows_the_accuracy_note() -> None:
    swarm = {"experiment": "animals", "result": RESULT, "progress": 1.0, "last_event": None}
    assert "accuracy: not tested: fox, owl" in headlines({"when": "past", "run": "run", "swarm": swarm, "nodes": []})


def test_every_view_says_that_a_node_was_cut_off(tmp_path: Path) -> None:
    """The field "cut_off_from" holds the number of members that the node cannot reach."""
    status = {"t": 1.0, "node": "n", "event": "status", "phase": "training", "members": 1, "cut_off_from": 6}
    result = {"t": 2.0, "node": "n", "event": "finished", "outcome": "finished", "steps": 9, "accuracy": 0.29}
    result |= {"cut_off_from": 6}
    events = [{"t": 0.5, "node": "n", "event": "cut_off", "members": 6}, status, result]
    note = "ended cut off from 6 members, so this is not the swarm's result"
    warning, progress, final_line = console_output(*events).splitlines()
    assert warning.startswith("no link to any other member") and "  cut off from 6 members  " in progress
    assert final_line.endswith(note) and "cut off" not in console_output(result | {"cut_off_from": 0})
    (tmp_path / "events.jsonl").write_text("".join(json.dumps(event, separators=(",", ":")) + "\n" for event in events))
    state = OpenRuns().refresh(tmp_path)
    assert state["accuracy_note"] == read_row(tmp_path, "run")["accuracy_note"] == note
    assert state["nodes"][0]["cut_off_from"] == 6 and state["moments"][0]["event"] == "cut_off"
    swarm = {"experiment": "animals", "result": result, "progress": 1.0, "last_event": None}
    nodes = [{"state": "finished", "cut_off_from": 6}]
    title, _, accuracy = headlines({"when": "past", "run": "run", "swarm": swarm, "nodes": nodes})
    assert "cut off from the swarm" in title and accuracy == f"accuracy: {note}"
