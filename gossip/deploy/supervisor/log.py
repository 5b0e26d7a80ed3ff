"""Copies a program's output to its log, without secrets, and without most redrawn progress bars."""

import re
import time
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import IO

from gossip.deploy.ssh.remote.files import hide_secrets

BAR_EVERY_S = 5.0
LINE_BYTES_MAX = 1 << 20
LINES_KEPT = 12
LINE = re.compile(rb"([^\r\n]*)(\r*\n|\r+(?=[^\r\n]))")


class ProgramLog:
    """Writes lines to `log`, and remembers the last ones. A full disk loses lines, but does not stop the program."""

    def __init__(self, log: IO[bytes], secrets: Iterable[str]) -> None:
        self.last_lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._log = log
        self._secrets = list(secrets)
        self._next_bar_at = 0.0
        self._rest = b""

    def feed(self, data: bytes) -> None:
        """Take the next output, or b"" at its end."""
        self._rest += data if data and len(self._rest) < LINE_BYTES_MAX else data + b"\n"
        lines, position = [], 0
        while match := LINE.match(self._rest, position):
            position = match.end()
            is_bar = not match[2].endswith(b"\n")
            if match[1].strip() and not (is_bar and time.perf_counter() < self._next_bar_at):
                self._next_bar_at = time.perf_counter() + BAR_EVERY_S if is_bar else self._next_bar_at
                lines.append(hide_secrets(match[1].decode(errors="replace"), self._secrets))
        self._rest = self._rest[position:]
        self.last_lines += lines
        self.write(*lines)

    def write(self, *lines: str) -> None:
        with suppress(OSError):
            self._log.write("".join(f"{line}\n" for line in lines).encode())
            self._log.flush()
