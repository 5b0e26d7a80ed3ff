"""Runs a member's program once: starts it, copies its output, lets it save when asked to stop, and ends its processes.

platforms/child_guard.py does not fit here. It kills one process group at once, but a program needs time to save, and
torchrun starts each rank in a group of its own.
"""

import os
import select
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

import psutil

from gossip.deploy.ssh.remote.folders import NodeFolder
from gossip.deploy.supervisor.command import Member, command_line, environment
from gossip.deploy.supervisor.log import ProgramLog
from gossip.loop.launch.failures import Failure, Reason, read_failure
from gossip.node.pidfile import running_pid
from gossip.platforms.process.processes import end_processes
from gossip.platforms.processes import ask_to_stop, ending_with_us

READY_WITHOUT_STEPS_S = 30.0  # a member that has joined may wait for the others before its first step
SAVE_TIMEOUT_S, EXIT_TIMEOUT_S = 45.0, 10.0  # together below the time that `down` allows
POLL_EVERY_S = 0.25
MARKER = "GOSSIP_MEMBER_FOLDER"  # a variable by which all of the program's processes are found, even orphaned ones


class Runner:
    """Runs one member's program, as often as `run` is called.

    Attributes:
        is_stopping: Set it, for example in a signal handler, to make the program save and end.
        failure: What the program has reported in the last attempt.
        trained_s: For how long it has trained in the last attempt.
        lines_before_stop: Its last output, if it was stopped because it trained without joining.
    """

    def __init__(self, member: Member, node: NodeFolder, variables: Mapping[str, str], log: ProgramLog) -> None:
        self.is_stopping = False
        self.failure: Failure | None = None
        self.trained_s = 0.0
        self.lines_before_stop: list[str] = []
        self._member = member
        self._node = node
        self._variables = variables
        self._log = log
        self._reason_file = node.path / "reason.json"

    @property
    def reason(self) -> Reason | None:
        return self.failure.reason if self.failure else None

    def run(self, ticket: str, on_ready: Callable[[], None]) -> int:
        """Run the program once, and return its exit status. `on_ready` is called once others can join it."""
        self._end_processes()
        self._reason_file.unlink(missing_ok=True)
        self.failure = None
        self._log.last_lines.clear()
        saving_pid = 0
        started_at, joined_at, ready_at, stop_at = time.time(), 0.0, 0.0, 0.0
        with self._start(ticket) as process:
            while process.poll() is None and self.reason != Reason.NOT_JOINED:
                self.failure = read_failure(self._reason_file)
                self._copy_output(process, POLL_EVERY_S)
                now = time.time()
                if not ready_at and (status := self._node.status_since(started_at)):
                    joined_at = joined_at or now
                    if status.get("samples_per_s") or now > joined_at + READY_WITHOUT_STEPS_S:
                        ready_at = now
                        on_ready()
                if self.is_stopping and not stop_at:
                    stop_at = now + SAVE_TIMEOUT_S
                    # After the run, the program instead gets the time to write its own files.
                    if saving_pid := 0 if self._node.is_run_over() else running_pid(self._node.run):
                        ask_to_stop(saving_pid)
                is_saving = saving_pid and psutil.pid_exists(saving_pid)
                if stop_at and (now > stop_at or not (is_saving or self._node.is_run_over())):
                    break
            self.failure = read_failure(self._reason_file)
            if self.reason == Reason.NOT_JOINED:  # before a launcher such as torchrun reports that it was stopped
                self.lines_before_stop = list(self._log.last_lines)
            self._end_processes()
            while self._copy_output(process, 0.0):
                pass
            self._log.feed(b"")
        self.trained_s = ready_at and time.time() - ready_at
        return process.returncode

    def _start(self, ticket: str) -> subprocess.Popen[bytes]:
        variables = environment(self._member, self._node, self._variables)
        process = subprocess.Popen(
            command_line(self._member, self._node, bool(ticket)),
            cwd=self._node.work,
            env=variables | {MARKER: str(self._node.path), "GOSSIP_REASON_FILE": str(self._reason_file)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            **ending_with_us(),
        )
        assert process.stdin is not None
        with suppress(OSError), process.stdin:
            process.stdin.write(ticket.encode())
        return process

    def _copy_output(self, process: subprocess.Popen[bytes], for_s: float) -> bool:
        """Copy output for this long, or with 0 what has arrived. Return whether there was any."""
        assert process.stdout is not None
        deadline, data = time.perf_counter() + for_s, b""
        while select.select([process.stdout], [], [], max(0.0, deadline - time.perf_counter()))[0]:
            if data := os.read(process.stdout.fileno(), 1 << 16):
                self._log.feed(data)
            else:
                time.sleep(max(0.0, deadline - time.perf_counter()))
            if time.perf_counter() >= deadline:
                break
        return bool(data)

    def _end_processes(self) -> None:
        """End all processes of the program, which may hold its port or its GPU."""
        processes = psutil.process_iter(["environ"])
        pids = [
            process.pid for process in processes if (process.info["environ"] or {}).get(MARKER) == str(self._node.path)
        ]
        end_processes(pids, EXIT_TIMEOUT_S)
