"""Tests the summary that is printed after a run."""

import io
from typing import Any

import pytest
from rich.console import Console

from gossip.node.history import NodeHistory
from gossip.ui import summary
from gossip.ui.console import SwarmConsole


def test_curve_has_bytes_sent_at_each_evaluation() -> None:
    node = NodeHistory("n0", 0, began_at=100.0)
    late_node = NodeHistory("n1", 0, began_at=100.0)
    node.points = [
        {"swarm_samples": 300, "accuracy": 0.5, "bytes_sent": 2},
        {"swarm_samples": 500, "accuracy": 0.9, "bytes_sent": 7},
    ]
    late_node.is_late = True
    assert summary._curve(node).points == [(300, 2, 0.5), (500, 7, 0.9)]
    assert not summary._curve(node).joined
    assert summary._curve(late_node).joined


ROW = {
    "id": "n12",
    "end": "finished",
    "why": "",
    "joined_at": 1234.5,
    "steps": 1_234_567,
    "accuracy": 1.0,
    "bytes_sent": 12_345_678_900,
    "bytes_received": 12_345_678_900,
    "exchanges": 123_456,
    "exchanges_failed": 1_234,
    "longest_gap_s": 12.345,
}


def render_summary(width: int = 80, **changes: Any) -> str:
    out = io.StringIO()
    result = {
        "name": "test",
        "nodes": [ROW, ROW | {"accuracy": None, "joined_at": None}],
        "accuracy_alone_max": 1.0,
        "alone_steps": 1000,
        "accuracy_min": 1.0,
        "accuracy_mean": 1.0,
        "accuracy_of_mean_model": 1.0,
        "seconds": 12_345.6,
        "picture": "p",
        "bytes_by_kind": {
            kind: {"sent": 1_234_567} for kind in ("exchange", "handshake", "heartbeat", "membership", "state")
        },
    }
    summary.print_summary(result | changes, SwarmConsole("test", Console(file=out, width=width)))
    return out.getvalue()


def test_summary_fits_eighty_columns() -> None:
    text = render_summary()
    assert "…" not in text
    assert [line for line in text.splitlines() if len(line) > 80] == []
    assert "never" in text
    assert "2 of 2 nodes finished\n" in text


@pytest.mark.parametrize("width", [79, 60, 40])
def test_narrow_summary_drops_columns_instead_of_digits(width: int) -> None:
    text = render_summary(width)
    assert "…" not in text
    assert max(len(line) for line in text.splitlines() if line.startswith("n12")) <= width
    assert "100.0%" in text


def test_summary_lists_failed_nodes_with_reasons() -> None:
    rows = [ROW, ROW | {"id": "n1", "end": "failed", "why": "no room [/x]"}, ROW | {"id": "n2", "end": "killed"}]
    text = render_summary(nodes=rows)
    assert "1 of 3 nodes finished, 1 failed, 1 killed" in text
    assert "n1 failed: no room [/x]" in text


def test_summary_notes_when_mean_model_was_not_saved() -> None:
    """Otherwise the printed accuracy of the mean model would be mistaken for the saved model's accuracy."""
    assert "n1's is saved, not the mean" in render_summary(saved_instead={"node": "n1", "accuracy": 0.9})
    assert "saved" not in render_summary()


def test_summary_reports_traffic_by_kind() -> None:
    """A single node sends nothing, and a killed node's traffic cannot be split by kind."""
    assert "s of training, nothing sent\n" in render_summary(bytes_by_kind={})
    text = render_summary(
        bytes_by_kind={"exchange": {"sent": 1_000_000}, "state": {"sent": 0}, "unsorted": {"sent": 3_210_000}}
    )
    assert "4.2 MB sent in all:\n  exchange 1.0 MB, of nodes killed or failed 3.2 MB\n" in text
