"""Starts and watches the processes of a live benchmark, on loopback or in network namespaces.

A process is the system tests' `GossipProcess`, which reads a node's events and waits for them.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import os
import re
import signal
import socket
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from homelab import NO_PROXIES, Host
from netlab import Machine
from processes import ENDLESS, GossipProcess, wait_until

from gossip.commands.owner import tell_swarm
from gossip.errors import GossipError, NetworkError
from gossip.observe import Event
from harness import ANALYSIS, CHECKOUT

PATIENCE_S = 600.0  # for anything that should happen: a node may have to compile its kernels first
SYSTEM_TESTS = CHECKOUT / "tests/system"
PACED = (sys.executable, str(SYSTEM_TESTS / "paced.py"))  # before `gossip node`: steps of 10 ms at little work
BUSY = (sys.executable, "-c", "while True: pass")  # takes a core
SHAKESPEARE = Path(os.environ.get("GOSSIP_DATA", "."), "text", "tinyshakespeare.txt").absolute()
DIGITS = {"data.recipe": "mnist", "model.preset": "mlp", "train.samples": ENDLESS, "train.learning_rate": 0.05}
GLYPHS = DIGITS | {"data.recipe": "glyphs", "train.learning_rate": 0.03}
STEADY = GLYPHS | {"train.learning_rate": 0.01, "train.warmup": 0.0}  # models drift apart from the first step


class Loopback(NamedTuple):
    """This machine, in place of a namespace. prefix: words before each command."""

    prefix: tuple[str, ...] = ()
    name: str = "lo"
    ip: str = "127.0.0.1"


HERE = Loopback()
Place = Loopback | Machine | Host


class Lab(contextlib.ExitStack):
    """A folder, temporary unless given, and the processes that run in it. Leaving the `with` block kills them."""

    def __init__(self, folder: Path | None = None) -> None:
        super().__init__()
        self.folder = Path(folder or self.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        self.push(_as_user_error)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, _exit_once)

    def start(self, name: str, *words: Any, host: Place = HERE, via: Sequence[str] = (), **more: Any) -> GossipProcess:
        """`gossip WORDS`, apart from the user's own settings. via: a wrapper. more: `program`, or variables."""
        home = self.folder / f"{name}-home"
        home.mkdir(parents=True, exist_ok=True)
        more |= {f"XDG_{each}": str(home) for each in ("STATE_HOME", "CONFIG_HOME", "RUNTIME_DIR")}
        more |= {f"DBUS_{each}_BUS_ADDRESS": f"unix:path={home}/no-bus" for each in ("SYSTEM", "SESSION")}
        if data := os.environ.get("GOSSIP_DATA"):  # the process has another working directory
            more["GOSSIP_DATA"] = str(Path(data).expanduser().absolute())
        if not isinstance(host, Loopback):  # gloo looks up host names, and a namespace has no name server
            more |= NO_PROXIES | {"GLOO_SOCKET_IFNAME": host.name, "RES_OPTIONS": "timeout:1 attempts:1"}
        process = GossipProcess(*words, cwd=self.folder, name=name, prefix=(*host.prefix, *via), **more)
        self.callback(process.close)
        return process

    def call(self, name: str, function: Callable[..., Any], *arguments: Any, host: Place = HERE) -> GossipProcess:
        """Call a script's function in a new process, whose `result` is its value. All values travel as JSON."""
        return self.start(name, host=host, program=calling(function, *arguments))

    def run(self, *words: Any, **more: Any) -> None:
        """`gossip WORDS`, to its end. more: as for `start`. Raises GossipError if it fails."""
        process = self.start(words[0], *words, **more)
        if process.wait(PATIENCE_S):
            raise GossipError(process.story())

    def spec(self, keys: Mapping[str, Any]) -> Path:
        """Write the experiment with these keys, such as "train.samples"."""
        keys, path = {"name": "live", "seed": 1, "train.batch": 32, **keys}, self.folder / "spec.toml"
        path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()), encoding="utf-8")
        return path

    def node(self, number: int, *words: Any, host: Place = HERE, **more: Any) -> GossipProcess:
        """The node of this shard, in the folder nNUMBER. words: begin with an experiment's file, or with --join."""
        own = ("--run-dir", f"n{number}", "--name", f"n{number}", "--shard", number, "--listen", f"tcp://{host.ip}:0")
        return self.start(f"n{number}", "node", *words, *own, host=host, **more)

    def swarm(
        self, keys: Mapping[str, Any], hosts: Sequence[Place], *words: str, together: bool = False, **more: Any
    ) -> list[GossipProcess]:
        """A node on each host, once all train. together: the swarm is paused until all have joined."""
        if together:
            self.call("pause", _pause_at_once, "n0", host=hosts[0])
        nodes = [self.node(0, self.spec({"data.shards": len(hosts), **keys}), *words, host=hosts[0], **more)]
        nodes[0].wait_for("paused" if together else "training", PATIENCE_S)
        for number, host in enumerate(hosts[1:], 1):
            nodes.append(self.node(number, "--join", nodes[0].ticket(), *words, host=host, **more))
        for node in nodes:
            node.wait_for("paused" if together else "training", PATIENCE_S)
        if together:
            self.start("resume", "resume", "--run", "n0", host=hosts[0])
            wait_until(lambda: any(node.all("resumed") for node in nodes), PATIENCE_S, "the swarm resumes")
        return nodes

    def serve(self, host: Place = HERE) -> str:
        """Serve the folder `public` as a directory. Returns its address."""
        (self.folder / "public").mkdir(parents=True, exist_ok=True)
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        server = self.start("directory", "directory", "public", "--host", host.ip, "--port", port, host=host)
        server.wait_for_text("http://", PATIENCE_S)
        return f"http://{host.ip}:{port}/"

    def publish(self, keys: Mapping[str, Any], host: Place = HERE) -> str:
        """Start a run with one paced node, and publish it. Returns the directory's address."""
        address = self.serve(host)
        self.swarm(keys, [host], via=PACED)
        self.run("publish", "n0", "--title", "Digits", "--into", address, host=host)
        return address

    def meeting_point(self, *words: str, host: Place = HERE) -> tuple[GossipProcess, int]:
        """`gossip meet` and its port, once it listens."""
        point = self.start("meet", "meet", "--port", 0, *words, host=host)
        return point, int(re.findall(r"port (\d+)", point.wait_for_text("", PATIENCE_S))[0])


def calling(function: Callable[..., Any], *arguments: Any) -> tuple[str, ...]:
    """The command that calls a script's function, and prints its value as JSON."""
    file = Path(inspect.getfile(function)).resolve()
    if function.__module__.startswith("harness."):
        folder, module = ANALYSIS, function.__module__
    else:  # a script, whose `__module__` may not be an importable name
        folder, module = file.parent, file.stem
    imports = f"import json, sys; sys.path[0] = {str(folder)!r}; import {module}"
    call = f"print(json.dumps({module}.{function.__name__}(*json.loads(sys.argv.pop(1)))))"
    return sys.executable, "-c", f"{imports}; {call}", json.dumps(arguments)


def printed(process: GossipProcess) -> list[Event]:
    """The JSON objects that it has printed so far, one on each line."""
    return [json.loads(line) for line in process.out.read_text("utf-8").split("\n")[:-1] if line.startswith("{")]


def since(node: GossipProcess, name: str, unix_s: float) -> list[Event]:
    """The node's events of this name from that time on."""
    return [event for event in node.all(name) if event["t"] >= unix_s]


def growth(statuses: Sequence[Event], counter: str) -> float:
    """Of a counter per second, from the first status to the last."""
    return (statuses[-1][counter] - statuses[0][counter]) / (statuses[-1]["t"] - statuses[0]["t"])


def thread_cpu_s(pid: int) -> dict[int, float]:
    """The CPU time so far of each thread of a process, by its id. Needs Linux."""
    files = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return {int(file.parent.name): int(file.read_text().split()[0]) / 1e9 for file in files}


def _pause_at_once(run: str) -> None:
    """`gossip pause`, started before the node, which therefore trains ahead for only about 0.01 s."""
    wait_until(Path(run, "swarm.json").exists, PATIENCE_S, "the first node")
    while True:
        with contextlib.suppress(NetworkError):  # it does not answer yet
            return tell_swarm("pause", "", run, None)


def _as_user_error(kind: object, error: BaseException | None, trace: object) -> None:
    """`GossipProcess` asserts that a process does not fail. Its output says more than our traceback would."""
    if isinstance(error, AssertionError) and error.args:
        raise SystemExit(str(error))


def _exit_once(number: int, frame: object) -> None:
    """Further signals are ignored, so that they cannot cut the clean-up short."""
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, signal.SIG_IGN)
    raise SystemExit(128 + number)
