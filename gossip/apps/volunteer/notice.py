"""Keeps a volunteer's status line in a file, from which the board shows it."""

from __future__ import annotations

import contextlib
from pathlib import Path

from gossip.platforms.files import replace_file
from gossip.runs.pidfile import running_pid

NAME = "status.txt"


def write_notice(folder: Path, line: str) -> None:
    """Save the status line. Skips fsync, which could delay the supervisor's reaction to user input."""
    temporary = folder / f".{NAME}"
    with contextlib.suppress(OSError):  # a full disk does not stop a volunteer
        temporary.write_text(line, encoding="utf-8")
        replace_file(temporary, folder / NAME)


def read_notice(folder: Path) -> str:
    """Return the status line of the supervisor that runs in this folder, or "" if there is none."""
    try:
        return (folder / NAME).read_text(encoding="utf-8", errors="replace") if running_pid(folder) else ""
    except OSError:
        return ""
