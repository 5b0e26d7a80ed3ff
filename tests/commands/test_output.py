"""Tests the helpers with which commands print lines and progress."""

import pytest

from gossip.commands import output

HIDE_CURSOR = "\x1b[?25l"
SHOW_CURSOR = "\x1b[?25h"


def test_say_replaces_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    output.say("cat\x1b[2J.jpg", "", "dog.jpg")
    assert capsys.readouterr().out == "cat?[2J.jpg\ndog.jpg\n"


def test_progress_prints_lines_without_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(output, "LINE_EVERY_S", 0.0)
    with output.progress("steps") as report:
        report(1, 2000)
        report(2, 2000, "loss 0.5")
    assert capsys.readouterr() == ("", "steps: 1 of 2,000\nsteps: 2 of 2,000  loss 0.5\n")


@pytest.mark.posix("escape sequences for the cursor")
def test_bar_leaves_the_cursor_visible(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """Ctrl-C ends the process immediately, so a hidden cursor would never be restored."""
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with output.progress("steps") as report:
        report(1, 2, "loss 0.5")
        stderr = capsys.readouterr().err
    assert "loss 0.5" in stderr and stderr.rfind(SHOW_CURSOR) > stderr.rfind(HIDE_CURSOR)
