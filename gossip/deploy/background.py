"""Starts a node in the background, finds it again later, and stops it.

The node is an ordinary `gossip node` process in a new session. Its output goes to a temporary file until the node has
created its run folder RUN, and then to RUN/node.log. The node reports its start-up to the parent process through a
pipe. The report includes a ticket. Later commands find the process through RUN/node.pid (pidfile.py).
"""

import contextlib
import json
import os
import select
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossip.errors import GossipError, SpecError
from gossip.node.folder import RunFolder
from gossip.node.history import Event
from gossip.node.pidfile import running_pid
from gossip.platforms import shell
from gossip.platforms.files import open_descriptor, read_at
from gossip.platforms.pipes import PipeReader, pass_to_child
from gossip.platforms.process.logout import survive_logout_prefix_or_warn
from gossip.platforms.process.processes import end_processes, last_gossip_error, last_lines, start_in_background
from gossip.platforms.processes import terminate
from gossip.platforms.signals import on_signals
from gossip.ui.console import JOIN_LINE, NodeConsole
from gossip.util.strict_json import strict_json

LOG_NAME, OLDER_LOG_NAME = "node.log", "node.1.log"
# The log is rotated at this size. Normal output takes months to reach it, but ten unauthorized connection attempts per
# second fill the log in two hours.
LOG_BYTES_MAX = 8 * 2**20
LOG_LINE_EVERY_S = 60.0  # interval between progress lines in the log
# Any of these events shows that the node has started. "settling" is the model averaging after the last step.
START_EVENTS = ("ready", "training", "paused", "settling", "state_received", "finished")
# How long to wait for a node to start. A joining node may need longer to download the model over a slow connection. It
# then keeps running, and the command that started it returns without knowing the outcome.
START_TIMEOUT_S = 60.0


# -- In the node ----------------------------------------------------------------------------------------


class DetachedConsole(NodeConsole):
    """The console of a background node: prints to RUN/node.log, and reports the start through a pipe."""

    line_every_s = LOG_LINE_EVERY_S

    def __init__(self, report_fd: int) -> None:
        """Report the start to the pipe `report_fd` (-1 for none).

        Standard output must be a regular file, because `redirect_to_run_log` reads the early output back from it.
        """
        super().__init__()
        self._report_fd = report_fd
        self._log: Path | None = None
        self._notices: list[str] = []

    def redirect_to_run_log(self, run: Path) -> None:
        """Redirect standard output and error to node.log in the run folder.

        What was printed before is copied into it.
        """
        self._log = run / LOG_NAME
        early_output = read_at(1, 1 << 20, 0)
        log_offset = self._open_log()
        with contextlib.suppress(OSError):
            os.write(1, early_output)
        self._report(run=str(run), log_bytes=log_offset)

    def say(self, line: str) -> None:
        self._write(time.strftime("%Y-%m-%d %H:%M:%S ") + line)

    def on_ticket(self, ticket: str) -> None:
        self._write(f"{JOIN_LINE}{ticket}")
        self._report(ticket=ticket)

    def on_notice(self, line: str) -> None:
        """Forward a logged notice to the process that started this node."""
        if self._report_fd >= 0:
            self._notices.append(line)
            self._report(notices=self._notices)

    def _write(self, line: str) -> None:
        super().say(line)
        if self._log is not None and os.fstat(1).st_size > LOG_BYTES_MAX:
            with contextlib.suppress(OSError):
                self._log.replace(self._log.with_name(OLDER_LOG_NAME))
                self._open_log()

    def on_event(self, event: Event) -> None:
        super().on_event(event)
        if event["event"] in START_EVENTS:
            self._report(began=event["event"])
            self._stop_reporting()

    def _open_log(self) -> int:
        """Redirect standard output and error to node.log, and return the file's current size.

        The file is readable only by its owner, because it contains secret tickets.
        """
        assert self._log is not None
        fd = open_descriptor(self._log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        for standard_fd in (1, 2):
            os.dup2(fd, standard_fd)
        os.close(fd)
        return os.fstat(1).st_size

    def _report(self, **reports: Any) -> None:
        if self._report_fd >= 0:
            try:
                os.write(self._report_fd, strict_json(reports).encode() + b"\n")
            except OSError:
                self._stop_reporting()  # the parent process has closed the pipe

    def _stop_reporting(self) -> None:
        if self._report_fd >= 0:
            os.close(self._report_fd)
            self._report_fd = -1


# -- Starting a node ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DetachedNode:
    """A node that runs in the background."""

    run: Path
    pid: int
    ticket: str
    began: str  # the node's first event from `START_EVENTS`, or "" if the node is still starting
    notices: tuple[str, ...] = ()  # the node's messages about how peers can reach it


def start_detached(args: Sequence[str], ticket: str = "") -> DetachedNode:
    """Run `gossip node` in the background, and wait at most `START_TIMEOUT_S` until it has started or failed.

    Args:
        args: The arguments after `gossip node`.
        ticket: A ticket to join with. It is passed through standard input, so that no process listing shows it.

    Returns:
        The node's run folder, process id and ticket.

    Raises:
        GossipError: If the node fails to start, with the node's own message.
    """
    reader, writer = os.pipe()
    child_fd, popen_options = pass_to_child(writer)
    command = [
        *survive_logout_prefix_or_warn("this node"),
        sys.executable,
        "-m",
        "gossip",
        "node",
        *args,
        "--detached",
        str(child_fd),
    ]
    if ticket:
        command += ["--join", "-"]
    with tempfile.TemporaryFile() as log, contextlib.closing(PipeReader(reader)) as pipe:
        process = start_in_background(command, stdin_data=ticket.encode(), output=log, **popen_options)
        os.close(writer)
        try:
            with on_signals(signal.default_int_handler, signal.SIGINT):  # raises KeyboardInterrupt
                reports, has_exited = _read_reports(pipe)
        except KeyboardInterrupt:
            terminate(process)
            raise SystemExit(130) from None
        finally:
            os.close(reader)
        if has_exited:
            process.wait()
            raise GossipError(_exit_message(read_at(log.fileno(), 1 << 20, 0), reports, process.returncode))
        if "run" not in reports:
            terminate(process)
            raise GossipError(f"the node had not opened its run folder after {START_TIMEOUT_S:g} s, and was stopped")
    process.returncode = 0  # keeps Popen from warning that the process still runs
    notices = tuple(reports.get("notices", ()))
    return DetachedNode(Path(reports["run"]), process.pid, reports.get("ticket", ""), reports.get("began", ""), notices)


def _read_reports(pipe: PipeReader) -> tuple[dict[str, Any], bool]:
    """Return the node's merged start-up reports, and whether the node exited during start-up.

    The keys are "run", "ticket", "notices", "began" (the first of `START_EVENTS`), and "log_bytes" (the offset in
    node.log at which this process's output begins).
    """
    reports: dict[str, Any] = {}
    unread = b""
    deadline = time.perf_counter() + START_TIMEOUT_S
    while "began" not in reports and (remaining_s := deadline - time.perf_counter()) > 0:
        # Wait in short intervals, because Ctrl-C does not interrupt select() on Windows.
        if not select.select([pipe], [], [], min(remaining_s, 0.25))[0]:
            continue
        data = pipe.read()
        if not data:
            return reports, True
        *lines, unread = (unread + data).split(b"\n")
        for line in lines:
            reports |= json.loads(line)
    return reports, False


def _exit_message(output: bytes, reports: dict[str, Any], status: int) -> str:
    """Return the one-line error of a node that ended, or else the last line of its log."""
    lines = output.decode(errors="replace").strip().splitlines()
    if "run" in reports:
        lines = last_lines(Path(reports["run"], LOG_NAME), reports["log_bytes"]) or lines
    return last_gossip_error(lines) or (lines or [f"the node ended with exit status {status}"])[-1]


# -- Stopping a node ------------------------------------------------------------------------------------


def find_running_node(name: str, under: Path = Path("runs")) -> RunFolder:
    """Return the run folder of a node that runs on this machine.

    Args:
        name: The folder, or its name under runs/. If empty, `under` is searched for the only running node.
        under: The folder that holds the runs.

    Raises:
        SpecError: If no node runs there, or several do.
    """
    if name:
        run = RunFolder.open(name)
        if not running_pid(run.path):
            has_running_nodes = any(map(running_pid, run.path.glob("nodes/*")))
            hint = f"; gossip stop --run {shell.quote(name)} ends a run on all its nodes" if has_running_nodes else ""
            raise SpecError(f"{run.path}: no node runs directly in this folder{hint}")
        return run
    running = [path.parent for path in sorted(under.glob("*/node.pid")) if running_pid(path.parent)]
    if len(running) == 1:
        return RunFolder(running[0])
    if running:
        raise SpecError(f"{under}/: {len(running)} nodes run there; name one of them: {', '.join(map(str, running))}")
    raise SpecError(f"no node runs under {under}/; expected a run's folder")


def stop_node(run: RunFolder, timeout_s: float, kill: bool, on_signal: Callable[[int], None]) -> dict[str, Any]:
    """Send SIGTERM to a run's node and wait for it to exit.

    Args:
        run: The node's run folder.
        timeout_s: How long to wait.
        kill: Send SIGKILL after the timeout, instead of raising an error.
        on_signal: Called with the process id once SIGTERM has been sent.

    Returns:
        A dict with "run", "pid", "killed" and "result". The result is None if the node wrote no new one.

    Raises:
        GossipError: If the node still runs after the timeout, or belongs to another user.
    """
    pid = running_pid(run.path)
    run_file = run.path / "run.json"
    # Detect a new result by the file's modification time. Comparing contents would not work, because a node that never
    # trained writes the same result every time.
    previous_mtime = run_file.stat().st_mtime_ns
    try:
        surviving_pids = end_processes([pid], timeout_s, kills=kill, on_signal=lambda: on_signal(pid))
    except PermissionError as error:
        raise GossipError(f"{run.path}: process {pid} belongs to another user, who has to stop it") from error
    if surviving_pids and not kill:
        raise GossipError(
            f"{run.path}: process {pid} still runs after {timeout_s:g} s; keep waiting, or: gossip "
            f"stop {shell.quote(run.path)} --kill"
        )
    return {
        "run": str(run.path),
        "pid": pid,
        "killed": bool(surviving_pids),
        "result": run.notes().get("result") if run_file.stat().st_mtime_ns != previous_mtime else None,
    }
