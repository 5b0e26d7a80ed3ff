"""Runs test scripts in separate processes, by forking a server that has already imported the large libraries.

Importing PyTorch, transformers and Lightning takes longer than a test's training. The pytest process cannot safely be
forked instead, because it has threads.
"""

import atexit
import contextlib
import gc
import importlib
import itertools
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

CHECKOUT = Path(__file__).parents[2]
ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
PRELOADED = ("gossip.torch.hooks", "torch._dynamo", "transformers.trainer", "peft", "lightning")


class Process:
    """The standard input and output of a running script."""

    def __init__(self, stdin: int, stdout: int) -> None:
        self.stdin = os.fdopen(stdin, "w", buffering=1)
        self.stdout = os.fdopen(stdout)

    def read_json(self) -> Any:
        """Return the next JSON list or string that the script prints, skipping other output."""
        for line in self.stdout:
            if line.startswith(("[", '"')):
                return json.loads(line)
        raise AssertionError("the script has ended; see its standard error")

    def resume(self) -> None:
        """Send a newline to a script that is waiting on its standard input."""
        self.stdin.write("\n")


class ForkServer:
    def __init__(self, folder: Path) -> None:
        """Start the server in an empty folder. The checkout's root, including datasets/, is on the scripts' path."""
        self._processes: list[Process] = []
        self._socket, server_socket = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with server_socket:
            self._server = subprocess.Popen(
                [sys.executable, __file__, str(server_socket.fileno()), str(CHECKOUT), *sys.path],
                cwd=folder,
                env=os.environ | ENVIRONMENT,
                pass_fds=[server_socket.fileno()],
                process_group=0,
            )

    def start(self, script: str, folder: Path, *arguments: str, **environment: str) -> Process:
        """Run a script in `folder`, like `python -c script arguments`."""
        (child_stdin, stdin) = os.pipe()
        (stdout, child_stdout) = os.pipe()
        request = json.dumps([script, str(folder), arguments, os.environ | ENVIRONMENT | environment]).encode()
        socket.send_fds(self._socket, [request], [child_stdin, child_stdout])
        os.close(child_stdin)
        os.close(child_stdout)
        self._processes.append(Process(stdin, stdout))
        return self._processes[-1]

    def close(self) -> None:
        """End the server, and the scripts that a failed test has left running."""
        os.killpg(self._server.pid, signal.SIGKILL)
        self._server.wait()
        self._socket.close()
        for process in self._processes:
            process.stdin.close()
            process.stdout.close()


def _serve(requests: socket.socket) -> str:
    """Fork a child for each request. Returns only in a child, with the source of the script to run."""
    from patience import PATIENT, be_patient
    from pytest import MonkeyPatch

    from gossip.swarm.mixing.warmup import warm_up

    warm_up()
    os.environ["TEST_USES"] = "matplotlib peft scipy transformers"
    runpy.run_path(str(CHECKOUT / "tests/plugins/quick_site/sitecustomize.py"))
    for name in PRELOADED:
        with contextlib.suppress(ModuleNotFoundError):  # the tests that need it are skipped
            importlib.import_module(name)
    # Without this, each child's garbage collector would touch all imported objects, and trigger copy-on-write.
    gc.freeze()
    for seed in itertools.count(1):
        request, pipes, _, _ = socket.recv_fds(requests, 1 << 20, 2)
        if not request:
            break
        is_child = os.fork() == 0
        for descriptor, pipe in enumerate(pipes):  # standard input and output
            if is_child:
                os.dup2(pipe, descriptor)
            os.close(pipe)
        if is_child:
            requests.close()
            script, folder, arguments, environment = json.loads(request)
            sys.stdin, sys.stdout = (os.fdopen(n, mode, buffering=1, closefd=False) for n, mode in enumerate("rw"))
            os.chdir(folder)
            os.environ.update(environment)
            if PATIENT in environment:
                be_patient(MonkeyPatch())
            sys.argv[:] = ["-c", *arguments]
            sys.modules["torch"].manual_seed(seed)  # each script must initialise its model differently
            return str(script)
    sys.exit()


def _exit_at_once() -> None:
    """End without freeing the libraries' objects, which takes a second. No test reads a script's exit status."""
    with contextlib.suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(0)


if __name__ == "__main__":
    atexit.register(_exit_at_once)  # the first handler runs last, after gossip's
    sys.path[:] = sys.argv[2:]
    exec(_serve(socket.socket(fileno=int(sys.argv[1]))), {"__name__": "__main__"})
