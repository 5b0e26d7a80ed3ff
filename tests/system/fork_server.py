"""Starts `gossip` commands as forks of a process that has imported the package and loaded the kernels.

A new interpreter needs more than a CPU second for this start-up, which is more than most nodes use in the rest of a
test. A fork behaves like any other process: it has its own id, process group, working directory, environment and
streams, receives signals, and exits normally. There are two differences: values computed at import time come from the
server, and /proc shows this file as the command. The nodes of `gossip train` and the workers of `gossip sweep` are
forks of the server too. Other subprocesses of a command are new interpreters.
"""

import contextlib
import functools
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from pytest import MonkeyPatch

REQUEST_BYTES_MAX = 1 << 20
NETNS_EXEC_PREFIX = ["ip", "netns", "exec"]
CHILD_PREFIX = "TEST_CHILD_PREFIX"  # an environment variable: the command prefix of a fork's nodes or workers, as JSON


class Fork:
    """A process that the server has started, with the part of `subprocess.Popen` that tests use."""

    def __init__(self, stdin: IO[bytes], report: IO[bytes]) -> None:
        """Wrap a fork.

        The unbuffered stream `report` gives two lines: first the fork's process id, and later its exit status.
        """
        self.stdin = stdin
        self.stdout: IO[bytes] | None = None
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

    def __init__(
        self, env: Mapping[str, str], constants: Mapping[str, float] = {}, modules: Sequence[str] = ()
    ) -> None:
        """Start the server.

        `constants` replace values of the package in all forks, by their dotted names. `modules` are imported too.
        """
        self._socket, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with server_end:
            ends = [server_end.fileno(), self._socket.fileno()]
            command = [sys.executable, __file__, json.dumps([constants, modules]), *map(str, ends)]
            self._server = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=ends, env=env, process_group=0)
        assert self._socket.recv(16) == b"ready", "the fork server has failed to start"

    def can_start(self, command: list[str], env: Mapping[str, str]) -> bool:
        """Return whether a fork can run the command: it must use our Python, with no PYTHON* variable in `env`."""
        program = command[4] if command[:3] == NETNS_EXEC_PREFIX else command[0]
        return program == sys.executable and not any(name.startswith("PYTHON") for name in env)

    def start(self, command: list[str], cwd: Path, out: IO[bytes], err: IO[bytes], env: Mapping[str, str]) -> Fork:
        """Fork a process, with piped standard input, for [ip netns exec NAME] PYTHON (-m MODULE | SCRIPT) ARGS."""
        return _request_fork(self._socket, command, cwd, out, err, env)

    def close(self) -> None:
        self._socket.close()
        self._server.communicate()


def run_python(command: Sequence[str]) -> None:
    """Run PYTHON (-m MODULE | SCRIPT) ARGS in this process."""
    if command[1] == "-m":
        sys.argv = list(command[2:])
        runpy.run_module(command[2], run_name="__main__", alter_sys=True)
    else:
        sys.argv = list(command[1:])
        runpy.run_path(command[1], run_name="__main__")


def _request_fork(
    server: socket.socket, command: Sequence[str], cwd: Path, out: IO[bytes], err: IO[bytes], env: Mapping[str, str]
) -> Fork:
    child_stdin, stdin = os.pipe()
    report, child_report = os.pipe()
    request = json.dumps({"command": command, "cwd": str(cwd), "env": dict(env)}).encode()
    socket.send_fds(server, [request], [child_stdin, out.fileno(), err.fileno(), child_report])
    os.close(child_stdin)
    os.close(child_report)
    return Fork(os.fdopen(stdin, "wb"), os.fdopen(report, "rb", buffering=0))


def _spawn_attached(
    server: socket.socket,
    command: Sequence[str],
    isolation: str,
    *,
    stderr: IO[bytes],
    env: Mapping[str, str],
    **_: Any,
) -> Fork:
    """Stand in for `spawn` in `AttachedProcesses`, which pipes its children's standard input and output."""
    command = [*json.loads(env.get(CHILD_PREFIX, "[]")), *command]
    stdout, child_stdout = os.pipe()
    with os.fdopen(child_stdout, "wb") as out:
        fork = _request_fork(server, command, Path.cwd(), out, stderr, env)
    fork.stdout = os.fdopen(stdout, "rb")
    return fork


def _preload(constants: Mapping[str, float], modules: Sequence[str]) -> None:
    from patience import be_patient

    import gossip.builtin.live.node
    import gossip.commands.cli
    import gossip.deploy.local
    import gossip.platforms.dbus
    import gossip.ui.console
    import gossip.ui.summary  # noqa: F401
    from gossip.builtin.training.warmup import warm_up

    warm_up()
    for module in modules:
        importlib.import_module(module)
    for name, value in constants.items():
        MonkeyPatch().setattr(name, value)
    with MonkeyPatch.context() as patch:
        be_patient(patch)  # for its imports
    assert threading.active_count() == 1, "a fork would lose the other threads"
    gc.freeze()  # otherwise garbage collection in each fork would touch, and so copy, all memory pages


def _serve(requests: socket.socket) -> dict[str, Any]:
    """Fork for each request, and return the request in the child. The server exits when its input closes."""
    requests.send(b"ready")
    while True:
        has_input_closed = sys.stdin in select.select([requests, sys.stdin], [], [])[0]
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        if has_input_closed:
            os._exit(0)
        request, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 4)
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
        os.setns(file, os.CLONE_NEWNET)


def _run(server: socket.socket, command: list[str], cwd: str, env: dict[str, str]) -> None:
    from patience import PATIENT, be_patient

    patch = MonkeyPatch()
    if command[:3] == NETNS_EXEC_PREFIX:
        _enter_network_namespace(command[3])
        command = command[4:]
    else:
        patch.setattr("gossip.platforms.process.attached.spawn", functools.partial(_spawn_attached, server))
    if PATIENT in env:
        be_patient(patch)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    run_python(command)


if __name__ == "__main__":
    _preload(*json.loads(sys.argv[1]))
    server_end, client_end = (socket.socket(fileno=int(number)) for number in sys.argv[2:])
    _run(client_end, **_serve(server_end))
