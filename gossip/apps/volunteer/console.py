"""Prints the status of `gossip volunteer`.

On a terminal, a single line is updated in place. Otherwise a new line is printed whenever the state changes.
"""

import shutil
import sys
import time
from pathlib import Path

from gossip.apps.volunteer.notice import write_status_line
from gossip.apps.volunteer.status import VolunteerStatus
from gossip.ui.streams import printable
from gossip.util.strict_json import strict_json

CLEAR_LINE = "\r\x1b[K"


class StatusConsole:
    """Prints a volunteer's status.

    Args:
        as_json: Print a JSON object for each change instead of text.
        folder: Where to save the status line for the web dashboard.
    """

    def __init__(self, *, as_json: bool, folder: Path | None = None) -> None:
        self._folder = folder
        self._saved_line = ""
        self._as_json = as_json
        self._updates_in_place = sys.stdout.isatty() and not as_json
        self._printed_line = ""
        self._printed_key: tuple[str, ...] = ()  # the state, title and reason of the last printed status

    def show(self, status: VolunteerStatus) -> None:
        """Print the status if it has changed."""
        line = printable(status.line())
        key = (status.state, status.title, status.why)
        if self._folder is not None and line != self._saved_line:
            self._saved_line = line
            write_status_line(self._folder, line)
        if line == self._printed_line or not (self._updates_in_place or self._as_json or key != self._printed_key):
            return
        self._printed_line = line
        self._printed_key = key
        if self._as_json:
            print(strict_json({"t": round(time.time(), 3), **status.event()}), flush=True)
        elif self._updates_in_place:
            print(CLEAR_LINE + line[: shutil.get_terminal_size().columns - 1], end="", flush=True)
        else:
            print(line, flush=True)

    def say(self, line: str) -> None:
        """Print a message above the status line."""
        print(f"{CLEAR_LINE if self._updates_in_place else ''}{printable(line)}", file=sys.stderr, flush=True)
        if self._updates_in_place:
            print(self._printed_line[: shutil.get_terminal_size().columns - 1], end="", flush=True)

    def close(self) -> None:
        if self._updates_in_place:
            print()
