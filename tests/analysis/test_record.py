"""Tests analysis/record.py, which turns a run's events into a self-contained animated SVG."""

import json
import re
from pathlib import Path
from xml.etree import ElementTree

import pytest
import record
from click.testing import CliRunner

STATUS = {
    "phase": "training",
    "step": 100,
    "samples": 3200,
    "samples_per_s": 5000.0,
    "loss": 0.5,
    "accuracy": 0.7,
    "links": 1,
    "exchanges": 7,
    "exchanges_failed": 0,
    "bytes_sent": 10_000,
    "bytes_received": 20_000,
}


def event(t: float, node: str, name: str, **fields: object) -> dict[str, object]:
    return {"t": 1000.0 + t, "node": node, "event": name, **fields}


EVENTS = [
    event(0, "n0", "started"),
    event(0, "n1", "started"),
    event(1, "n0", "training", progress=0.0),
    event(1, "n1", "training", progress=0.0),
    event(3, "n0", "status", **STATUS, progress=0.4),
    event(3, "n1", "status", **STATUS, progress=0.4),
    event(4, "n2", "started"),
    event(4.1, "n<3>", "started"),
    event(5, "n2", "training", progress=0.5),
    event(6, "n0", "killed"),
    event(6, "n1", "leaving", why="stopped by SIGTERM"),
    event(8, "n2", "status", **STATUS, progress=1.0),
    event(9, "n2", "leaving", why="the run is over"),
]
RESULT = {
    "name": "tale",
    "accuracy_alone_max": 0.3,
    "alone_steps": 500,
    "accuracy_min": 0.991,
    "accuracy_mean": 0.992,
    "accuracy_of_mean_model": 0.993,
    "seconds": 9.0,
    "nodes": [],
    "picture": "-",
    "accuracy_alone": {},
    "bytes_by_kind": {"exchange": {"sent": 2_000_000, "received": 2_000_000}},
}


@pytest.fixture
def run(tmp_path: Path) -> Path:
    (tmp_path / "events.jsonl").write_text("".join(json.dumps(line) + "\n" for line in EVENTS), encoding="utf-8")
    (tmp_path / "run.json").write_text(json.dumps({"result": RESULT}), encoding="utf-8")
    return tmp_path


def test_notes_report_joins_kills_and_departures() -> None:
    """Nodes that start with the run, or leave at its end, get no note."""
    last = record.make_frames(EVENTS, 10)[-1]
    assert last.notes == [
        "n2 joins: it holds a ticket, nothing else",
        "n<3> joins: it holds a ticket, nothing else",
        "n0, the very first node, is killed (SIGKILL)",
        "n1 says goodbye",
    ]


def test_frames_span_from_training_start_to_run_end() -> None:
    """The time in which processes start is left out."""
    first, *_, last = record.make_frames(EVENTS, 10)
    assert (first.progress, last.progress) == (0.0, 1.0)
    assert (first.seconds, last.seconds) == (0, 8)
    assert [state for _, state, _ in last.rows] == ["killed", "training", "training", "started"]


def test_killed_node_shows_no_rates() -> None:
    """The killed first node keeps its last step and accuracy, but shows no speed."""
    (*_, metrics_text), *_ = record.make_frames(EVENTS, 10)[-1].rows
    assert metrics_text.split() == ["100", "0.500", "70.0%", "7"]


def test_svg_is_animated_and_self_contained(run: Path) -> None:
    """Browsers block scripts and external resources in an embedded SVG. Node names must be escaped."""
    out = run / "docs" / "film.svg"
    result = CliRunner().invoke(record.main, [str(run), str(out), "--frames", "12"])
    assert result.exit_code == 0, result.output
    text = out.read_text(encoding="utf-8")
    ElementTree.fromstring(text)
    assert out.stat().st_size < 400_000
    assert not re.search(r"<script|<image|href|@import|url\(", text)
    assert text.count('<g transform="translate(0 ') == 13  # 12 frames and the summary
    assert "n&lt;3&gt;" in text and "n<3>" not in text
    assert "animation:film 20s step-end infinite" in text and "prefers-reduced-motion" in text


def test_summary_lines_give_accuracies_and_costs(run: Path) -> None:
    """The lines are taken verbatim from the run's console summary."""
    alone, together, cost = record.summary_lines(RESULT)
    assert alone.startswith("alone    a node reaches at most 30.0%")
    assert together.startswith("together every survivor reaches at least 99.1%")
    assert cost == "9.0 s of training, 2.0 MB sent in all"


def test_run_without_events_gives_a_readable_error(tmp_path: Path) -> None:
    (tmp_path / "events.jsonl").touch()
    result = CliRunner().invoke(record.main, [str(tmp_path), str(tmp_path / "out.svg")])
    assert result.exit_code == 1 and "no events in this run" in result.output
