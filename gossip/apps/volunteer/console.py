"""Shows what a guest does: on a terminal in one line that changes, elsewhere in a line for each change of its work."""

from __future__ import annotations

import shutil
import sys
import time
from pathlib import Path

from gossip.apps.volunteer.notice import write_notice
from gossip.apps.volunteer.status import Doing
from gossip.observe import strict_json
from gossip.ui.streams import printable

CLEAR = "\r\x1b[K"


class GuestConsole:
    """as_json: print an object for each change instead, for programs. folder: where the board finds the line."""

    def __init__(self, *, as_json: bool, folder: Path | None = None) -> None:
        self._folder, self._noted = folder, ""
        self._as_json, self._is_live = as_json, sys.stdout.isatty() and not as_json
        self._shown = ""  # the last line
        self._work: tuple[str, ...] = ()  # what it was about

    def show(self, doing: Doing) -> None:
        """Print it, where that says anything new."""
        line, work = printable(doing.line()), (doing.state, doing.title, doing.why)
        if self._folder is not None and line != self._noted:
            self._noted = line
            write_notice(self._folder, line)
        if line == self._shown or not (self._is_live or self._as_json or work != self._work):
            return
        self._shown, self._work = line, work
        if self._as_json:
            print(strict_json({"t": round(time.time(), 3), **doing.event()}), flush=True)
        elif self._is_live:
            print(CLEAR + line[: shutil.get_terminal_size().columns - 1], end="", flush=True)
        else:
            print(line, flush=True)

    def say(self, line: str) -> None:
        """A message that stays, above the line."""
        print(f"{CLEAR if self._is_live else ''}{printable(line)}", file=sys.stderr, flush=True)
        if self._is_live:
            print(self._shown[: shutil.get_terminal_size().columns - 1], end="", flush=True)

    def close(self) -> None:
        if self._is_live:
            print()
