"""Leaves what the board needs of a program that has joined: a copy of its output, and word to its queue job.

The standard streams stay the same objects, on the same descriptors, so the program keeps its terminal. Only their
`write` is wrapped. The copy therefore lacks what native code and child processes print.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from gossip.node.run_row import JOB_RUNS_VARIABLE, PROGRAM_LOG
from gossip.platforms.files import open_descriptor, read_at
from gossip.util.git_ignore import keep_out_of_git
from gossip.util.masking import secret_variables

COPY_BYTES_MAX = 4 << 20  # a copy of this size is cut to its end
KEPT_BYTES = 256 << 10  # the size of that end; more than the board shows


class OutputCopy:
    """Appends text to a private file of bounded size. Errors are ignored, so that a full disk stops no program."""

    def __init__(self) -> None:
        self._fd: int | None = None
        self._is_wrapped = False
        self._placeholders: dict[str, str] = {}

    def keep_in(self, folder: Path) -> None:
        """Copy this process's output to a run folder from now on, without the secrets of its environment.

        The board masks others, such as a printed ticket, which gives no more than the folder's keys do.
        """
        self._placeholders = secret_variables(os.environ)
        keep_out_of_git(folder, PROGRAM_LOG)
        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND
        with suppress(OSError):
            earlier, self._fd = self._fd, open_descriptor(folder / PROGRAM_LOG, flags, 0o600)
            if earlier is not None:
                os.close(earlier)
        if not self._is_wrapped:
            self._is_wrapped = True
            for stream in filter(None, (sys.__stdout__, sys.__stderr__)):
                self._wrap(stream)

    def _wrap(self, stream: Any) -> None:
        original = stream.write

        def write(text: str) -> Any:
            written = original(text)
            self._append(text)
            return written

        stream.write = write

    def _append(self, text: str) -> None:
        """Takes no lock, since a signal handler may print too."""
        if (fd := self._fd) is None or not text:
            return
        for secret, placeholder in self._placeholders.items():
            text = text.replace(secret, placeholder)
        with suppress(OSError):
            os.write(fd, text.encode(errors="replace"))
            if (size := os.lseek(fd, 0, os.SEEK_END)) > COPY_BYTES_MAX:
                end = read_at(fd, KEPT_BYTES, size - KEPT_BYTES)
                os.ftruncate(fd, 0)
                os.write(fd, end)


_copy = OutputCopy()


def show_on_board(folder: Path, *, copies_output: bool) -> None:
    """Tell the queue job of this process about its run folder. Without a job, which has the output, maybe copy that."""
    if job_runs := os.environ.get(JOB_RUNS_VARIABLE):
        with suppress(OSError), Path(job_runs).open("ab") as file:
            file.write(os.fsencode(folder.absolute()) + b"\n")
    elif copies_output:
        _copy.keep_in(folder)
