"""Starts and watches the processes of a live benchmark, on loopback or in network namespaces.

Each process is wrapped in a `GossipProcess`, which reads a node's events and waits for them.
"""

import contextlib
import inspect
import json
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from gossip.commands.owner import send_owner_command
from gossip.errors import GossipError, NetworkError
from gossip.node.history import Event
from harness import ANALYSIS
from harness.live.homelab import NO_PROXIES, Host
from harness.live.netlab import Machine
from harness.live.processes import ENDLESS, GossipProcess, wait_until

TIMEOUT_S = 600.0  # generous, because a node may have to compile its kernels first
LIVE_FOLDER = Path(__file__).resolve().parent
# A command prefix that adds a 10 ms sleep to each training step, so that many nodes fit on few cores.
PACED = (sys.executable, str(LIVE_FOLDER / "paced.py"))
MNIST_SPEC = {"data.recipe": "mnist", "model.preset": "mlp", "train.samples": ENDLESS, "train.learning_rate": 0.05}
# "glyphs" is a data set of synthetic digits, which needs no download.
GLYPHS_SPEC = MNIST_SPEC | {"data.recipe": "glyphs", "train.learning_rate": 0.03}


class Loopback(NamedTuple):
    """The local machine, as an alternative to a network namespace. `prefix` is prepended to each command."""

    prefix: tuple[str, ...] = ()
    name: str = "lo"
    ip: str = "127.0.0.1"


LOCALHOST = Loopback()
AnyHost = Loopback | Machine | Host


class Lab(contextlib.ExitStack):
    """Runs processes in a shared folder, temporary by default, and kills them at the end of the `with` block."""

    def __init__(self, folder: Path | None = None) -> None:
        super().__init__()
        self.folder = Path(folder or self.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        self.push(_as_user_error)
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signal_number, _exit_once)

    def start(
        self, name: str, *args: Any, host: AnyHost = LOCALHOST, via: Sequence[str] = (), **kwargs: Any
    ) -> GossipProcess:
        """Start a `gossip` command that is isolated from the user's configuration, and return its process.

        Args:
            name: The name of the process and of its output files.
            *args: The command-line arguments.
            host: The machine or network namespace to run on.
            via: A wrapper command to prepend, such as `nice`.
            **kwargs: Environment variables, or `program` to run something other than `gossip`.
        """
        home = self.folder / f"{name}-home"
        home.mkdir(parents=True, exist_ok=True)
        kwargs |= {f"XDG_{kind}": str(home) for kind in ("STATE_HOME", "CONFIG_HOME", "RUNTIME_DIR")}
        kwargs |= {f"DBUS_{kind}_BUS_ADDRESS": f"unix:path={home}/no-bus" for kind in ("SYSTEM", "SESSION")}
        if data := os.environ.get("GOSSIP_DATA"):  # the process has another working directory
            kwargs["GOSSIP_DATA"] = str(Path(data).expanduser().absolute())
        if not isinstance(host, Loopback):  # gloo looks up host names, and a namespace has no name server
            kwargs |= NO_PROXIES | {"GLOO_SOCKET_IFNAME": host.name, "RES_OPTIONS": "timeout:1 attempts:1"}
        process = GossipProcess(*args, cwd=self.folder, name=name, prefix=(*host.prefix, *via), **kwargs)
        self.callback(process.close)
        return process

    def call(
        self, name: str, function: Callable[..., Any], *arguments: Any, host: AnyHost = LOCALHOST
    ) -> GossipProcess:
        """Call a module-level function in a new process. Arguments and the process's `result` are passed as JSON."""
        return self.start(name, host=host, program=function_command(function, *arguments))

    def run(self, *args: Any, **kwargs: Any) -> None:
        """Run a `gossip` command to completion, with the options of `start`. Raises GossipError if it fails."""
        process = self.start(args[0], *args, **kwargs)
        if process.wait(TIMEOUT_S):
            raise GossipError(process.diagnostics())

    def spec(self, keys: Mapping[str, Any]) -> Path:
        """Write an experiment file from dotted keys, such as "train.samples", and return its path."""
        keys = {"name": "live", "seed": 1, "train.batch": 32, **keys}
        path = self.folder / "spec.toml"
        path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()), encoding="utf-8")
        return path

    def node(self, number: int, *args: Any, host: AnyHost = LOCALHOST, **kwargs: Any) -> GossipProcess:
        """Start the node that trains on shard `number`. `args` start with an experiment file or with --join."""
        node_args = (
            "--run-dir",
            f"n{number}",
            "--name",
            f"n{number}",
            "--shard",
            number,
            "--listen",
            f"tcp://{host.ip}:0",
        )
        return self.start(f"n{number}", "node", *args, *node_args, host=host, **kwargs)

    def swarm(
        self, keys: Mapping[str, Any], hosts: Sequence[AnyHost], *args: str, together: bool = False, **kwargs: Any
    ) -> list[GossipProcess]:
        """Start one node on each host, and return them once all are training.

        Args:
            keys: The experiment, by dotted keys.
            hosts: The machines to run on. The node on the first machine starts the swarm.
            *args: Further command-line arguments for every node.
            together: Whether to keep the swarm paused until all nodes have joined.
            **kwargs: Passed to `start`.
        """
        if together:
            self.call("pause", _pause_at_once, "n0", host=hosts[0])
        nodes = [self.node(0, self.spec({"data.shards": len(hosts), **keys}), *args, host=hosts[0], **kwargs)]
        nodes[0].wait_for("paused" if together else "training", TIMEOUT_S)
        for number, host in enumerate(hosts[1:], 1):
            nodes.append(self.node(number, "--join", nodes[0].ticket(), *args, host=host, **kwargs))
        for node in nodes:
            node.wait_for("paused" if together else "training", TIMEOUT_S)
        if together:
            self.start("resume", "resume", "--run", "n0", host=hosts[0])
            wait_until(lambda: any(node.all("resumed") for node in nodes), TIMEOUT_S, "the swarm resumes")
        return nodes


def function_command(function: Callable[..., Any], *arguments: Any) -> tuple[str, ...]:
    """Return a command line that calls a module-level function, and prints the return value as JSON."""
    file = Path(inspect.getfile(function)).resolve()
    if function.__module__.startswith("harness."):
        folder = ANALYSIS
        module = function.__module__
    else:  # a script, whose `__module__` may not be an importable name
        folder = file.parent
        module = file.stem
    imports = f"import json, sys; sys.path[0] = {str(folder)!r}; import {module}"
    call = f"print(json.dumps({module}.{function.__name__}(*json.loads(sys.argv.pop(1)))))"
    return sys.executable, "-c", f"{imports}; {call}", json.dumps(arguments)


def printed_json(process: GossipProcess) -> list[Event]:
    """Return the JSON objects that the process has printed so far, one per line."""
    return [json.loads(line) for line in process.out.read_text("utf-8").split("\n")[:-1] if line.startswith("{")]


def events_since(node: GossipProcess, name: str, unix_s: float) -> list[Event]:
    """Return the node's events called `name` from the time `unix_s` on."""
    return [event for event in node.all(name) if event["t"] >= unix_s]


def counter_rate(statuses: Sequence[Event], counter: str) -> float:
    """Return a counter's increase per second between the first and the last status event."""
    return (statuses[-1][counter] - statuses[0][counter]) / (statuses[-1]["t"] - statuses[0]["t"])


def thread_cpu_s(pid: int) -> dict[int, float]:
    """Return the CPU seconds of each thread of a process, by thread id. Needs Linux."""
    files = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return {int(file.parent.name): int(file.read_text().split()[0]) / 1e9 for file in files}


def _pause_at_once(run: str) -> None:
    """Pause the swarm as soon as its first node answers, so that the node trains ahead for only about 0.01 s."""
    wait_until(Path(run, "swarm.json").exists, TIMEOUT_S, "the first node")
    while True:
        with contextlib.suppress(NetworkError):  # the node does not answer yet
            return send_owner_command("pause", "", run, None)


def _as_user_error(kind: object, error: BaseException | None, trace: object) -> None:
    """Turn a failed assertion of `GossipProcess` into an exit message, which holds the failed process's output."""
    if isinstance(error, AssertionError) and error.args:
        raise SystemExit(str(error))


def _exit_once(signal_number: int, frame: object) -> None:
    """Exit on the first signal, and ignore further signals so that they cannot interrupt the clean-up."""
    for ignored_signal in (signal.SIGINT, signal.SIGTERM):
        signal.signal(ignored_signal, signal.SIG_IGN)
    raise SystemExit(128 + signal_number)
