"""Starts `gossip` commands as forks of a process that has imported the package and loaded the kernels.

A new interpreter needs more than a CPU second for this start-up, which is more than most nodes use in the rest of a
test. A fork behaves like any other process: it has its own id, process group, working directory, environment and
streams, receives signals, and exits normally. There are two differences: values computed at import time come from the
server, and /proc shows this file as the command. Subprocesses of a command are new interpreters.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any

REQUEST_BYTES_MAX = 1 << 20
NETNS_EXEC_PREFIX = ["ip", "netns", "exec"]


class Fork:
    """A process that the server has started, with the part of `subprocess.Popen` that tests use."""

    def __init__(self, stdin: IO[bytes], report: IO[bytes]) -> None:
        """Wrap a fork.

        The unbuffered stream `report` gives two lines: first the fork's process id, and later its exit status.
        """
        self.stdin = stdin
        self._report = report
        self.pid = int(report.readline())
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._report], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
            with self._report:
                self.returncode = int(self._report.readline())
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """The client of the fork server. It is ready when the constructor returns, and has compiled the kernels by then."""

    def __init__(self, env: Mapping[str, str]) -> None:
        self._socket, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with server_end:
            command = [sys.executable, __file__, str(server_end.fileno())]
            self._server = subprocess.Popen(
                command, stdin=subprocess.PIPE, pass_fds=[server_end.fileno()], env=env, process_group=0
            )
        assert self._socket.recv(16) == b"ready", "the fork server has failed to start"

    def can_start(self, command: list[str], env: Mapping[str, str]) -> bool:
        """Return whether a fork can run the command: it must use our Python, with no PYTHON* variable in `env`."""
        program = command[4] if command[:3] == NETNS_EXEC_PREFIX else command[0]
        return program == sys.executable and not any(name.startswith("PYTHON") for name in env)

    def start(self, command: list[str], cwd: Path, out: IO[bytes], err: IO[bytes], env: Mapping[str, str]) -> Fork:
        """Fork a process, with piped standard input, for [ip netns exec NAME] PYTHON (-m MODULE | SCRIPT) ARGS."""
        child_stdin, stdin = os.pipe()
        report, child_report = os.pipe()
        request = json.dumps({"command": command, "cwd": str(cwd), "env": dict(env)}).encode()
        socket.send_fds(self._socket, [request], [child_stdin, out.fileno(), err.fileno(), child_report])
        os.close(child_stdin)
        os.close(child_report)
        return Fork(os.fdopen(stdin, "wb"), os.fdopen(report, "rb", buffering=0))

    def close(self) -> None:
        self._socket.close()
        self._server.communicate()


def _preload() -> None:
    import gossip.cli
    import gossip.live.node  # noqa: F401
    from gossip.training.warmup import warm_up

    warm_up()
    assert threading.active_count() == 1, "a fork would lose the other threads"
    gc.freeze()  # otherwise garbage collection in each fork would touch, and so copy, all memory pages


def _serve(requests: socket.socket) -> dict[str, Any]:
    """Fork for each request, and return the request in the child. The server exits when the socket closes."""
    requests.send(b"ready")
    while True:
        request, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 4)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        if not request:
            os._exit(0)
        if os.fork() == 0:
            requests.close()
            _fork_and_report(*descriptors)
            return json.loads(request)
        for descriptor in descriptors:
            os.close(descriptor)


def _fork_and_report(stdin: int, out: int, err: int, report: int) -> None:
    """Fork again and return in the child. The parent stays to report the child's process id and exit status."""
    if pid := os.fork():
        with contextlib.suppress(BrokenPipeError):
            os.write(report, b"%d\n" % pid)
            os.write(report, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    os.setpgid(0, 0)
    os.close(report)
    for number, descriptor in enumerate((stdin, out, err)):
        os.dup2(descriptor, number)
        os.close(descriptor)


def _enter_network_namespace(namespace: str) -> None:
    with Path("/run/netns", namespace).open() as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace}")


def _run(command: list[str], cwd: str, env: dict[str, str]) -> None:
    if command[:3] == NETNS_EXEC_PREFIX:
        _enter_network_namespace(command[3])
        command = command[4:]
    args = command[1:]
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    if args[0] == "-m":
        sys.argv = args[1:]
        runpy.run_module(args[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = args
        runpy.run_path(args[0], run_name="__main__")


if __name__ == "__main__":
    _preload()
    _run(**_serve(socket.socket(fileno=int(sys.argv[1]))))
