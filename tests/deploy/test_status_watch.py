"""Tests when `gossip deploy status --watch` ends."""

import io
from types import SimpleNamespace

import pytest
from rich.console import Console

from gossip.deploy.ssh import status_table
from gossip.deploy.ssh.calls import Outcome


def outcome_of(states: str) -> Outcome:
    """Return the answers of hosts with one node each. A host that is `silent` or `gone` fails."""
    outcome = Outcome()
    for number, state in enumerate(states.split()):
        if state in ("silent", "gone"):
            outcome.failures[state] = OSError(state)
        else:
            outcome.answers[f"host{number}"] = {"nodes": [{"state": state, "pid": int(state == "training")}]}
    return outcome


@pytest.mark.parametrize("is_terminal", [False, True])
@pytest.mark.parametrize(
    "polls",
    [
        ["queued queued", "training queued", "finished training", "finished finished"],
        ["training training", "silent silent", "died silent", "died training", "died finished"],
        ["training silent", "finished silent"],
        ["training gone", "failed gone"],
        ["finished finished"],
        ["silent silent"],
    ],
    ids=["queue", "link lost", "host lost", "machine deleted", "over already", "nobody answers"],
)
def test_watch_ends_at_the_last_of_these_polls(polls: list[str], is_terminal: bool, monkeypatch) -> None:
    monkeypatch.setattr(status_table, "WATCH_EVERY_S", 0.0)
    monkeypatch.setattr(status_table, "status_table", lambda *_: "a table")
    outcomes = [outcome_of(states) for states in polls]
    console = Console(file=io.StringIO(), force_terminal=is_terminal, force_interactive=is_terminal)
    operations = SimpleNamespace(console=console, absent={"gone": None}, status=iter(outcomes).__next__)

    assert status_table.watch_status(operations) is outcomes[-1]
    if not is_terminal:  # a log gets one table a minute
        assert console.file.getvalue() == ("a table\n" if len(polls) > 1 else "")
