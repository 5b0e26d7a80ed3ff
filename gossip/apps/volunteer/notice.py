"""Saves the status line of `gossip volunteer` in a file, so that the web dashboard can show it."""

import contextlib
from pathlib import Path

from gossip.node.pidfile import running_pid
from gossip.platforms.files import replace_file

STATUS_FILE = "status.txt"


def write_status_line(folder: Path, line: str) -> None:
    """Save the status line. Skips fsync, which could delay pausing the training when the user returns."""
    temporary = folder / f".{STATUS_FILE}"
    with contextlib.suppress(OSError):  # a full disk must not stop the training
        temporary.write_text(line, encoding="utf-8")
        replace_file(temporary, folder / STATUS_FILE)


def read_status_line(folder: Path) -> str:
    """Return the status line of the `gossip volunteer` process that uses this folder, or "" if none is running."""
    try:
        return (folder / STATUS_FILE).read_text(encoding="utf-8", errors="replace") if running_pid(folder) else ""
    except OSError:
        return ""
