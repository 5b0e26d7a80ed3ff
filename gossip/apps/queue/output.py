"""Saves a queued job's output, and writes the metrics that it prints to the run's event log."""

import contextlib
import os
import select
import subprocess
import time
from pathlib import Path
from typing import Any

from gossip.apps.queue.figures import parse_metrics, plottable_metrics
from gossip.apps.queue.printed_losses import PrintedLosses
from gossip.builtin.training.loss_watch import Finding
from gossip.node.observe import EventFile, EventLog, Silent
from gossip.node.run_row import JOB_LOG
from gossip.util.masking import masked_text
from gossip.util.strict_json import strict_json
from gossip.util.terminal_text import without_escapes

OUTPUT_BYTES_MAX = 256 << 20  # further output is discarded
LINE_BYTES_MAX = 64 << 10  # only this much of a line is searched for metrics
# Rate limit for metric events. The burst keeps a short command's curves complete, and the rate keeps a command that
# prints for days from filling the disk.
EVENT_BURST = 1_000
EVENTS_PER_S = 5
TOUCH_EVERY_S = 5.0  # the event log is touched this often, because a run with a stale log counts as stopped


class Output:
    """Writes output.log and events.jsonl for one job."""

    def __init__(self, run: Path, name: str) -> None:
        """Open both files in the run's folder. Raises OSError on failure."""
        self._name = name
        self._log = (run / JOB_LOG).open("ab", buffering=0)
        self._path = run / "events.jsonl"
        self._events = EventFile(self._path)
        self._observe = EventLog(self._events, name, time.time, Silent())
        self._observe("started", {"pid": os.getpid()})
        self._losses = PrintedLosses()
        self._output_bytes = 0
        self._partial_line = b""
        self._metric_lines = 0
        # The last printed step, its epoch, and the last printed epoch. Each is -1 until the command has printed it.
        self._last_step = self._epoch_of_last_step = self._newest_epoch = -1.0
        self._step_offset = 0.0  # total steps of earlier epochs
        self._previous_line = ""
        self._events_written = 0
        self._pending_event: dict[str, Any] = {}  # the latest event, if the rate limit has held it back
        self._started_at = self._touched_at = time.perf_counter()

    @property
    def last_line(self) -> str:
        """The start of the command's last line that is not empty, without secrets."""
        return masked_text(self._previous_line.strip())[:200]

    def close(self) -> None:
        self._flush_pending()
        self._log_findings(self._losses.on_end())
        self._log.close()
        self._events.close()

    def read(self, process: subprocess.Popen[bytes], timeout_s: float) -> bool:
        """Process the available output, waiting up to `timeout_s`. Returns True at the end of the output."""
        assert process.stdout is not None
        fd = process.stdout.fileno()
        if time.perf_counter() > self._touched_at + TOUCH_EVERY_S:
            self._touched_at = time.perf_counter()
            with contextlib.suppress(OSError):
                os.utime(self._path)
        if not select.select([fd], [], [], timeout_s)[0]:
            return False
        data = os.read(fd, 1 << 16)
        self._save_output(data)
        *lines, rest = (self._partial_line + data).replace(b"\r", b"\n").split(b"\n")
        self._partial_line = rest[-LINE_BYTES_MAX:]
        for line in [*lines, *([rest] if not data else [])]:
            self._on_line(without_escapes(line[:LINE_BYTES_MAX].decode(errors="replace")))
        return not data

    def _save_output(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # a full disk must not stop the command
            if self._output_bytes < OUTPUT_BYTES_MAX <= self._output_bytes + len(data):
                data += b"\n[further output was discarded]\n"
            if self._output_bytes < OUTPUT_BYTES_MAX:
                self._log.write(data)
        self._output_bytes += len(data)

    def _on_line(self, line: str) -> None:
        if not line.strip():
            return
        parsed = parse_metrics(line, self._previous_line)
        self._previous_line = line
        metrics = plottable_metrics(parsed)
        self._newest_epoch = parsed.get("epoch", self._newest_epoch)  # the epoch may be printed on a separate line
        if not metrics and "loss" not in parsed:
            return
        if metrics:
            self._metric_lines += 1
        step = self._global_step(parsed)
        if metrics:
            self._log_metrics({**metrics, "step": step})
        self._log_findings(self._losses.on_line(line, parsed, step))

    def _global_step(self, parsed: dict[str, float]) -> float:
        """Return the cumulative step, even if the program restarts its count in each epoch.

        If the program prints no steps, the number of lines with metrics is used.
        """
        if (step := parsed.get("step")) is not None:
            if step < self._last_step and self._newest_epoch > self._epoch_of_last_step:
                self._step_offset += self._last_step
            self._last_step = step
            self._epoch_of_last_step = self._newest_epoch
        return self._step_offset + self._last_step if self._last_step >= 0 else self._metric_lines

    def _log_findings(self, findings: list[Finding]) -> None:
        for finding in findings:
            self._observe("finding", finding.event_fields())

    def _log_metrics(self, metrics: dict[str, float]) -> None:
        self._pending_event = {"t": round(time.time(), 4), "node": self._name, "event": "metrics", **metrics}
        if self._events_written < EVENT_BURST + EVENTS_PER_S * (time.perf_counter() - self._started_at):
            self._events_written += 1
            self._flush_pending()

    def _flush_pending(self) -> None:
        with contextlib.suppress(OSError):  # a full disk
            if self._pending_event:
                self._events.write(strict_json(self._pending_event) + "\n")
        self._pending_event = {}
