"""Tests the table and summary lines of `gossip status` on narrow and wide terminals."""

from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from gossip.node.folder import RunFolder
from gossip.node.status import _swarm_summary, saved_status_report
from gossip.swarm.description import RunDescription
from gossip.swarm.protocol.interface.routes import meeting_point_address
from gossip.ui.status_table import StatusTable, headlines


def node(name: str, **changes: Any) -> dict[str, Any]:
    return {
        "key": "ab" * 32, "name": name, "address": "203.0.113.77:40075", "state": "alive", "phase": "training",
        "incarnation": 12, "step": 123_456, "samples": 3_950_592, "samples_per_s": 12_345.6, "loss": 0.12345,
        "accuracy": 0.9712, "links": 8, "bytes_sent": 123_456_789, "bytes_received": 98_765_432, "command": 0,
        "heard_s": 7.5,
    } | changes  # fmt: skip


def live_report(*nodes: dict[str, Any], **changes: Any) -> dict[str, Any]:
    swarm = {
        "experiment": "mnist-mlp",
        "members": len(nodes),
        "training": 1,
        "samples": 123_456_789,
        "samples_total": 10**9,
        "samples_per_s": 98_765.4,
        "run_s": 7_500.0,
        "progress": 0.1234,
        "ends_in_s": 90_061.0,
        "owner_wants": {},
    }
    return {"when": "now", "swarm": swarm | changes, "nodes": list(nodes)}


def render(report: dict[str, Any], width: int, note: str = "") -> list[str]:
    console = Console(width=width, force_terminal=False, highlight=False)
    with console.capture() as capture:
        console.print(StatusTable(report, note), crop=False)
    return [line.rstrip() for line in capture.get().splitlines()]


@pytest.mark.parametrize("width", [80, 120])
def test_status_table_fits_without_truncating_numbers(width: int) -> None:
    """The least important columns are dropped, so that numbers stay complete."""
    lines = render(live_report(node("n0"), node("a-node-of-long-name", phase="paused")), width)
    assert all(len(line) <= width for line in lines)
    text = "\n".join(lines)
    for part in ("123,456", "12,346", "97.1%", "0.123", "123.5", "paused", "12.3% of 1,000,000,000 samples"):
        assert part in text
    assert "…" not in text
    assert ("203.0.113.77:40075" in text) == (width == 120), "loss and traffic outlast the address"


def test_headlines_say_what_limits_the_exchanges() -> None:
    nodes = node("n0", limit="cpu"), node("n1", limit="cap"), node("n2", limit="cpu"), node("n3", limit=None)
    lines = headlines(live_report(*nodes, node("n4", limit="link", state="dead")))
    assert lines[3:] == ["exchanges limited by CPU time: n0, n2", "exchanges limited by the upload cap: n1"]


def test_headlines_summarise_the_swarm() -> None:
    report = live_report(node("n0"), owner_wants={"lr": "0.01", "run": "pause"})
    assert headlines(report) == [
        "mnist-mlp: 1 member, 1 training, running for 2 h 5 min",
        "12.3% of 1,000,000,000 samples, 98,765 samples/s, about 1 d 1 h left",
        "set by the owner: lr 0.01, run pause",
        "links: all direct",
    ]
    assert "left" not in headlines(live_report(node("n0"), ends_in_s=None))[1]


@pytest.mark.parametrize("width", [30, 120])
def test_pytorch_loop_counts_steps(tmp_path: Path, width: int) -> None:
    """gossip does not know the batch size of a user's training loop, so it shows steps instead of samples."""
    loop = RunDescription.of_program("loop", 500, ("weight 4",), "members")
    live = live_report(node("n0"), **_swarm_summary([], loop, {}))
    assert headlines(live)[1] == "0.0% of 500 steps, 0 steps/s"
    past = saved_status_report(RunFolder.create(loop, tmp_path / "run")) | {"run": "runs/loop", "nodes": [node("n0")]}
    for report in (live, past):
        text = "\n".join(render(report, width))
        assert "samples" not in text and ("12,346" in text) == (width == 120)


def test_banned_node_is_marked_despite_its_reported_state() -> None:
    """Members with an older version of gossip do not know about bans, and still report the node as training."""
    banned = node("n1", key="cd" * 32)
    report = live_report(node("n0"), banned, banned=[{"key": banned["key"], "name": "n1"}])
    assert "banned by the owner: n1" in headlines(report)
    (row,) = (line for line in render(report, 120) if line.split()[:1] == ["n1"])
    assert row.split()[1] == "banned"


def test_report_from_run_folder_is_marked_as_past() -> None:
    """The table of an unreachable swarm must not look like that of a live one."""
    swarm = {"experiment": "mnist-mlp", "result": None, "progress": 0.5, "last_event": 1_700_000_000.0}
    past = {"when": "past", "run": "runs/x", "swarm": swarm, "nodes": [node("n0"), node("n1", state="finished")]}
    text = "\n".join(render(past, 80, "no member answers: 127.0.0.1:1: UNREACHABLE"))
    assert "PAST: mnist-mlp does not answer; this is what runs/x says" in text
    finished_report = past | {"nodes": [node("n0", state="killed"), node("n1", state="finished")]}
    assert headlines(finished_report)[0].startswith("PAST: mnist-mlp is over;")
    assert "was training" in text and "finished" in text and "UNREACHABLE" in text


def test_past_report_claims_no_present_speed() -> None:
    """A killed member's last status is that of a running swarm."""
    swarm = live_report(training=2, speed_up=1.9, work_per_s=90_000.0, result=None, last_event=1.0)["swarm"]
    text = "\n".join(headlines({"when": "past", "run": "runs/x", "swarm": swarm, "nodes": [node("n0")]}))
    assert "the swarm was 1.9 times" in text and "now 1.9" not in text and " left" not in text


def test_long_path_is_not_broken() -> None:
    swarm = {"experiment": "mnist-mlp", "result": None, "progress": 0.5, "last_event": 1_700_000_000.0}
    run = "runs/my experiments/" * 6
    assert run in render({"when": "past", "run": run, "swarm": swarm, "nodes": [node("n0")]}, 80)[0]


def test_control_characters_from_peers_are_replaced() -> None:
    text = "\n".join(render(live_report(node("[/x]\x1b[2J", address="\x1b[2J:1")), 120))
    assert "[/x]?[2J" in text and "\x1b" not in text


def test_relayed_links_and_meeting_point_are_shown() -> None:
    relayed_node = node("n1", links=3, relayed_links=2, address=meeting_point_address("meet.example:7701"))
    text = "\n".join(render(live_report(node("n0"), relayed_node), 140))
    # The column header "relayed" is hyphenated over two lines.
    assert "layed" in text and "waits at meet.example:7701" in text and ".invalid" not in text
    assert "links: relayed by a meeting point: 2 of 3 at n1; all others direct" in text
    assert "layed" not in "\n".join(render(live_report(node("n0")), 140))
    assert "direct" not in "\n".join(render(live_report(node("n0", links=1, relayed_links=1)), 140))


@pytest.mark.parametrize(("chosen_name", "is_shown"), [("lab-1", False), ("other", True)])
def test_names_are_not_shown_twice(chosen_name: str, is_shown: bool) -> None:
    lines = render(live_report(node("lab-1", chosen_name=chosen_name)), 160)
    assert any("name" in line.split() for line in lines) == is_shown
