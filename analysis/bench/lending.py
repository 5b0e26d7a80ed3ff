"""What the measurements of volunteers share: people with machines of their own, and a published run."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

GOSSIP = (sys.executable, "-m", "gossip")
PACED = (sys.executable, str(Path(__file__).parents[2] / "tests/system/paced.py"))  # steps of 10 ms at little work
BUSY = (sys.executable, "-c", "while True: pass")  # takes a core
SPEC = """name = "digits"
seed = {seed}
[data]
recipe = "mnist"
partition = "iid"
shards = {shards}
[model]
preset = "mlp"
[train]
samples = {samples}
batch = 32
learning_rate = 0.05
"""


class Person:
    """Runs commands in a home of their own. Those that still run are killed when `stack` closes."""

    def __init__(self, stack: contextlib.ExitStack, home: Path, prefix: Sequence[str] = (), **variables: str) -> None:
        home.mkdir(parents=True)
        self.home, self._stack, self._prefix = home, stack, prefix
        folders = {f"XDG_{name}": str(home) for name in ("STATE_HOME", "CONFIG_HOME", "RUNTIME_DIR")}
        buses = {f"DBUS_{name}_BUS_ADDRESS": f"unix:path={home}/no-bus" for name in ("SYSTEM", "SESSION")}
        self._variables = os.environ | folders | buses | variables

    def start(self, name: str, *words: str) -> subprocess.Popen[bytes]:
        """name: of the file for its output."""
        with (self.home / f"{name}.out").open("wb") as out:
            command = [*self._prefix, *words]
            process = subprocess.Popen(command, cwd=self.home, env=self._variables, stdout=out, stderr=out)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def _start_until(self, text: str, name: str, *words: str) -> None:
        """Return once it has written `text`. If it ends instead, so do we, with its output."""
        process = self.start(name, *words)
        wait_until(lambda: text in self.output(name) or process.poll() is not None, f"the {name}")
        if process.poll() is not None:
            raise SystemExit(self.output(name))

    def gossip(self, *words: str) -> None:
        if self.start(words[0], *GOSSIP, *words).wait():
            raise SystemExit(self.output(words[0]))

    def output(self, name: str) -> str:
        return (self.home / f"{name}.out").read_text(encoding="utf-8")

    def reports(self) -> list[dict[str, Any]]:
        """The reports that their volunteer has printed with --json."""
        return [json.loads(line) for line in self.output("volunteer").split("\n")[:-1] if line.startswith("{")]

    def serve(self, host: str) -> str:
        """Serve their folder `public` as a directory. Returns its address."""
        (self.home / "public").mkdir(exist_ok=True)
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        self._start_until("http://", "directory", *GOSSIP, "directory", "public", "--host", host, "--port", str(port))
        return f"http://{host}:{port}/"

    def publish(self, spec: str, host: str) -> str:
        """Start a run in their folder `run`, and publish it. Returns the directory's address."""
        (self.home / "spec.toml").write_text(spec, encoding="utf-8")
        address = self.serve(host)
        words = ("node", "spec.toml", "--run-dir", "run", "--listen", f"tcp://{host}:0")
        self._start_until("--join", "node", *PACED, *GOSSIP, *words)
        self.gossip("publish", "run", "--title", "Digits", "--into", address)
        return address


def wait_until(is_true: Callable[[], object], what: str, within_s: float = 300.0) -> None:
    deadline = time.monotonic() + within_s
    while not is_true():
        if time.monotonic() > deadline:
            raise SystemExit(f"waited {within_s:g} s in vain for {what}")
        time.sleep(0.2)
