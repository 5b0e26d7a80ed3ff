"""One of the members that `gossip run --nodes` starts: its process, its share of the machine, and its log."""

import codecs
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from gossip.commands.programs.private_files import PrivateFiles
from gossip.deploy.supervisor import own_gpu
from gossip.node.folder import RunFolder
from gossip.node.history import NodeHistory, RunHistory
from gossip.node.naming import NAME_VARIABLE
from gossip.node.pidfile import running_pid
from gossip.platforms.child_guard import ChildGuard
from gossip.platforms.limits import training_cores
from gossip.platforms.process.processes import env_with_thread_limit, last_lines
from gossip.platforms.processes import ask_to_stop, ending_with_us, process_start_time, spawn, terminate
from gossip.util.terminal_text import as_displayed

LOG_NAME = "output.log"
SIGKILL = 9
ERROR_LINES_MAX, LINES_WITHOUT_TRACEBACK = 20, 3
# JAX and TensorFlow would take most of a GPU's memory at once.
FOR_SHARED_GPU = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", "TF_FORCE_GPU_ALLOW_GROWTH": "true"}


def share_of_machine(number: int, count: int, gpus: Sequence[str]) -> dict[str, str]:
    """Return the environment for one of `count` members, numbered from 1. Limits that the user has set stay."""
    variables = {**env_with_thread_limit(max(1, training_cores() // count)), **os.environ}
    if gpus:
        variables |= dict.fromkeys((own_gpu.VISIBLE_DEVICES, own_gpu.VARIABLE), gpus[(number - 1) % len(gpus)])
    if number > 1:  # torchrun, and a program that calls init_process_group, would all take port 29500
        with socket.create_server(("127.0.0.1", 0)) as probe:
            ports = ["PET_MASTER_PORT", *({"MASTER_PORT"} & variables.keys())]
            variables |= dict.fromkeys(ports, str(probe.getsockname()[1]))
    return (FOR_SHARED_GPU if 0 < len(gpus) < count else {}) | variables


class LocalMember:
    """A program under `gossip run`, in a process group of its own, so that Ctrl-C reaches only the launcher.

    Args:
        name: The member's name.
        command: The program's words.
        variables: Its environment.
        log: The file for its output, which is copied to its run folder once it has one.
        files: Its view of the files, or None for the real ones.
    """

    def __init__(
        self, name: str, command: Sequence[str], variables: Mapping[str, str], log: Path, files: PrivateFiles | None
    ) -> None:
        self.name, self.files, self.log = name, files, log
        self.folder: Path | None = None
        self.history = NodeHistory(name, phase="starting")
        self.status: int | None = None  # the exit status, once all of its output has been read
        self.was_asked_to_stop = False
        self._first_log = log
        self._read_bytes = self._copied_bytes = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._record: RunHistory | None = None
        self._joined_pid, self._has_asked_child = 0, False  # of the process that has joined, once it is to stop
        self._started_at = time.time()
        variables = {**variables, **(files.variables if files else {}), NAME_VARIABLE: name, "PYTHONUNBUFFERED": "1"}
        with log.open("ab") as output:
            self._process = spawn(
                [sys.executable, "-P", "-m", "gossip.commands.programs.starting", *command],
                "group",
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=files.cwd if files else None,
                env=variables,
                **ending_with_us(),
            )

    def update(self) -> str:
        """Read the member's events and its exit status, and return its new output."""
        status = self._process.poll()
        # A shell that is stopped leaves its child behind, which must still save.
        if status is not None and self._joined_pid and process_start_time(self._joined_pid):
            if not self._has_asked_child:
                ask_to_stop(self._joined_pid)
            self._has_asked_child, status = True, None
        self._read_events()
        with self._first_log.open("rb") as file:
            file.seek(self._read_bytes)
            text = self._decoder.decode(file.read())
            self._read_bytes = file.tell()
        self._copy_log()
        if status is not None:
            self.status = status
            if self.was_asked_to_stop or status:
                ChildGuard.kill_leftovers(self._process)
            if not self.history.end:
                self.history.end = "left" if self.was_asked_to_stop else "failed"
        return text

    @property
    def is_ready(self) -> bool:
        """Whether the member has the swarm's model, or will never get it."""
        return self.status is not None or self.history.state not in ("starting", "started", "joining")

    @property
    def has_finished_run(self) -> bool:
        return self.history.result is not None and RunFolder(self.folder or Path()).is_finished

    @property
    def has_failed(self) -> bool:
        """Whether it has ended unasked, with an error or before the run. A shell script may hide its exit status."""
        return self.status is not None and not self.was_asked_to_stop and bool(self.status or not self.has_finished_run)

    def error_lines(self) -> list[str]:
        """Return the end of the output, from the last traceback on, or else the signal that has ended the program."""
        if self.status is not None and self.status < 0:
            hint = ", as happens when memory runs out" if self.status == -SIGKILL else ""
            return [f"ended by signal {-self.status} ({signal.strsignal(-self.status)}){hint}"]
        lines = [text for line in last_lines(self._first_log) if (text := as_displayed(line).rstrip())]
        begin = max((n for n, line in enumerate(lines) if "Traceback (most" in line), default=-LINES_WITHOUT_TRACEBACK)
        return [self.files.real_paths(line) if self.files else line for line in lines[begin:][-ERROR_LINES_MAX:]]

    def ask_to_stop(self) -> None:
        if self.status is None and not self.was_asked_to_stop:
            self.was_asked_to_stop = True
            self._joined_pid = running_pid(self.folder) if self.folder else 0
            terminate(self._process)

    def kill(self) -> None:
        if self.status is None:
            self.was_asked_to_stop = True
            ChildGuard.kill_leftovers(self._process)
            self._process.wait()

    def _read_events(self) -> None:
        if self.folder is None:
            return
        self._record = self._record or RunHistory(RunFolder(self.folder).events, only_present=True)
        with suppress(OSError):  # it has no log yet
            self._record.update()
        self.history = next((n for n in self._record.own_nodes if n.began_at >= self._started_at), self.history)

    def _copy_log(self) -> None:
        if self.folder is None or (self._copied_bytes == self._read_bytes and self.log != self._first_log):
            return
        with suppress(OSError), self._first_log.open("rb") as source:
            self.folder.mkdir(parents=True, exist_ok=True)
            source.seek(self._copied_bytes)
            with (self.folder / LOG_NAME).open("ab") as copy:
                self._copied_bytes += copy.write(source.read(self._read_bytes - self._copied_bytes))
            self.log = self.folder / LOG_NAME
