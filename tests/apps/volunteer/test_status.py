"""Tests a volunteer's status line and its JSON output."""

import json

import pytest

from gossip.apps.volunteer.console import StatusConsole
from gossip.apps.volunteer.status import VolunteerStatus, round_to_two_digits

BEARS = VolunteerStatus(
    state="training", title="Bears", members=13, samples=47_960, exchanges=311, bytes_sent=41_200_000
)


def test_status_line_shows_run_contribution_and_traffic() -> None:
    assert BEARS.line() == (
        'training "Bears" with 12 others; added 48,000 samples and 310 exchanges; sent 41.0 MB this month'
    )
    pause = VolunteerStatus(
        state="resting", title="Bears", samples=1, exchanges=1, why="this machine is on battery", until="x"
    )
    assert pause.line() == 'paused until x: this machine is on battery; added 1 sample and 1 exchange to "Bears"'
    assert VolunteerStatus().line() == "searching for a run that this machine can help"


def test_counts_are_rounded_to_two_digits() -> None:
    assert [round_to_two_digits(number) for number in (0, 0.4, 7, 99.6, 101, 149, 47_960, 1_250_000)] == [
        0, 0, 7, 100, 100, 150, 48_000, 1_200_000,
    ]  # fmt: skip


def test_hundreds_of_megabytes_have_no_decimals() -> None:
    assert VolunteerStatus(bytes_sent=1_234_000_000).line().endswith("sent 1.2 GB this month")


def test_log_gets_one_line_per_state_change(capsys: pytest.CaptureFixture[str]) -> None:
    """A changing sample count alone must not add lines."""
    console = StatusConsole(as_json=False)
    for samples in range(0, 100_000, 1_000):
        console.show(VolunteerStatus(state="training", title="Bears\x1b[2J", members=2, samples=samples))
    console.show(VolunteerStatus(state="resting", why="it is late", until="22:00"))
    console.say("a message")
    console.close()
    captured = capsys.readouterr()
    assert (
        captured.out == 'training "Bears?[2J" with 1 other\npaused until 22:00: it is late\n'
        and captured.err == "a message\n"
    )


def test_json_output_has_exact_counts(capsys: pytest.CaptureFixture[str]) -> None:
    console = StatusConsole(as_json=True)
    for _ in range(3):
        console.show(BEARS)
    (line,) = capsys.readouterr().out.splitlines()
    event = json.loads(line)
    assert (event["event"], event["samples"], event["bytes_sent"]) == ("training", 47_960, 41_200_000)
