"""Tests the control buttons of the web dashboard, `gossip board`, on a running node."""

from pathlib import Path

import pytest
from node_inputs import Start, WriteSpec

from gossip.apps.board.buttons import has_owner_key, send_command
from gossip.apps.board.run_state import OpenRuns
from gossip.apps.board.watch import Watch
from gossip.errors import SpecError
from gossip.node.find_swarm import swarm_of_run
from gossip.node.folder import RunFolder
from gossip.node.listing import mark
from harness.live.processes import wait_until


@pytest.mark.slow
def test_board_buttons_control_a_running_swarm(start_node: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """Covers pause, resume, setting the learning rate, halving it for an unhealthy run, and stop."""
    run = tmp_path / "runs/a"
    runs = OpenRuns()
    node = start_node(write_spec(), "--run-dir", run)
    node.ticket()
    wait_until(lambda: swarm_of_run(RunFolder(run)).endpoints, 60.0, "the run folder has the node's address")
    assert has_owner_key(run)
    # The result counts the members, and those of them that did not confirm the command ("missing").
    assert send_command(run, "pause") == {"members": 1, "missing": 0}
    assert send_command(run, "resume") == {"members": 1, "missing": 0}
    assert send_command(run, "set lr", "0.01") == {"members": 1, "missing": 0}
    with pytest.raises(SpecError, match="expected one of pause, resume"):
        send_command(run, "explode")
    mark(run, if_sick="halve")  # tell the dashboard to halve the learning rate if a health check finds a problem
    messages: list[str] = []
    watch = Watch(tmp_path / "runs", lambda title, text: messages.append(text))
    # A "finding" is a health check's report: the symptom ("saw"), its likely cause ("means") and a remedy ("try").
    uncertain_finding = {
        "event": "finding",
        "node": "node",
        "saw": "a high loss",
        "means": "a high rate",
        "try": "less",
    }
    for finding in (
        uncertain_finding,
        uncertain_finding | {"is_certain": True},
        uncertain_finding | {"is_certain": True},
    ):
        watch._on_event("a", finding)
    rates = [text.partition("learning rate is ")[2] for text in messages]
    assert rates == ["", "0.005 now.", "0.0025 now."], "only certain findings halve the current rate"
    assert send_command(run, "stop")["missing"] == 0  # "members" is not checked: the node may have exited
    assert node.wait(60) == 0
    # "moments" holds the events that the dashboard shows on a run's timeline.
    commands = [event.get("name") for event in runs.refresh(run)["moments"] if event["event"] == "command"]
    assert commands == ["pause", "resume", "set lr", "set lr", "set lr", "stop"]
