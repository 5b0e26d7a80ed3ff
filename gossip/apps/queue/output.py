"""Saves a command's output, and logs the metrics in it as events of a run."""

from __future__ import annotations

import contextlib
import os
import select
import subprocess
import time
from pathlib import Path
from typing import Any

from gossip.apps.queue.figures import all_figures, finite
from gossip.apps.queue.printed_losses import PrintedLosses
from gossip.observe import EventFile, EventLog, Silent, strict_json
from gossip.training.loss_watch import Finding

OUTPUT_BYTES_MAX = 256 << 20  # further output is discarded
LINE_BYTES_MAX = 64 << 10  # only this much of a line is searched for metrics
# Rate limit for metric events. The burst keeps a short command's curves complete, and the rate keeps a command that
# prints for days from filling the disk.
AT_ONCE, PER_S = 1_000, 5
TOUCH_EVERY_S = 5.0  # the event log is touched this often, because a run with a stale log counts as stopped


class Output:
    """Writes output.log and events.jsonl for one job."""

    def __init__(self, run: Path, name: str) -> None:
        """Open both files in the run's folder. Raises OSError on failure."""
        self.last = ""  # the last line that is not empty
        self._name = name
        self._log = (run / "output.log").open("ab", buffering=0)
        self._path = run / "events.jsonl"
        self._events = EventFile(self._path)
        self._observe = EventLog(self._events, name, time.time, Silent())
        self._observe("started", {"pid": os.getpid()})
        self._losses = PrintedLosses()
        self._kept, self._rest = 0, b""
        self._lines = 0
        self._step = self._epoch = self._newest_epoch = -1.0  # the last step, its epoch, and the last epoch named
        self._before = 0.0  # total steps of earlier epochs
        self._heading = ""
        self._told = 0
        self._held: dict[str, Any] = {}  # the latest event, if the rate limit has held it back
        self._began = self._touched = time.perf_counter()

    def close(self) -> None:
        self._write_held()
        self._tell_of(self._losses.on_end())
        self._log.close()
        self._events.close()

    def read(self, process: subprocess.Popen[bytes], patience_s: float) -> bool:
        """Process the available output, waiting up to `timeout_s`. Returns True once the command has closed it."""
        assert process.stdout is not None
        fd = process.stdout.fileno()
        if time.perf_counter() > self._touched + TOUCH_EVERY_S:
            self._touched = time.perf_counter()
            with contextlib.suppress(OSError):
                os.utime(self._path)
        if not select.select([fd], [], [], patience_s)[0]:
            return False
        data = os.read(fd, 1 << 16)
        self._keep(data)
        *lines, rest = (self._rest + data).replace(b"\r", b"\n").split(b"\n")
        self._rest = rest[-LINE_BYTES_MAX:]
        for line in [*lines, *([rest] if not data else [])]:
            self._take(line[:LINE_BYTES_MAX].decode(errors="replace"))
        return not data

    def _keep(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # a full disk must not stop the command
            if self._kept < OUTPUT_BYTES_MAX <= self._kept + len(data):
                data += b"\n[the rest was not kept]\n"
            if self._kept < OUTPUT_BYTES_MAX:
                self._log.write(data)
        self._kept += len(data)

    def _take(self, line: str) -> None:
        if not line.strip():
            return
        self.last = line.strip()[:200]
        read = all_figures(line, self._heading)
        self._heading = line
        figures = finite(read)
        self._newest_epoch = read.get("epoch", self._newest_epoch)  # the epoch may be printed on a separate line
        if not figures and "loss" not in read:
            return
        if figures:
            self._lines += 1
        step = self._place(read)
        if figures:
            self._tell({**figures, "step": step})
        self._tell_of(self._losses.on_line(line, read, step))

    def _place(self, read: dict[str, float]) -> float:
        """Return the cumulative step, even if the program restarts its count in each epoch.

        If the program prints no steps, the number of lines with metrics is used.
        """
        if (step := read.get("step")) is not None:
            if step < self._step and self._newest_epoch > self._epoch:
                self._before += self._step
            self._step, self._epoch = step, self._newest_epoch
        return self._before + self._step if self._step >= 0 else self._lines

    def _tell_of(self, findings: list[Finding]) -> None:
        for finding in findings:
            self._observe("finding", finding.told())

    def _tell(self, figures: dict[str, float]) -> None:
        self._held = {"t": round(time.time(), 4), "node": self._name, "event": "metrics", **figures}
        if self._told < AT_ONCE + PER_S * (time.perf_counter() - self._began):
            self._told += 1
            self._write_held()

    def _write_held(self) -> None:
        with contextlib.suppress(OSError):  # a full disk
            if self._held:
                self._events.write(strict_json(self._held) + "\n")
        self._held = {}
