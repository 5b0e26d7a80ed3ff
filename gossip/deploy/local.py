"""Runs a swarm on this machine, with one `gossip node` process per node.

The launcher starts the processes, reads their events, and combines their results. It makes no training decisions. The
first node issues the ticket with which the other nodes join. If the launcher exits, the nodes leave the swarm
gracefully and exit too. If the launcher kills a node, the other nodes have to detect the failure themselves.
"""

import contextlib
import functools
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from gossip.builtin.runs.folder import create_folder, write_spec
from gossip.builtin.spec import Experiment
from gossip.deploy.local_result import combine_results
from gossip.errors import GossipError, cause
from gossip.node.folder import RunFolder
from gossip.node.history import COMPLETED, Event, NodeHistory, has_model, parse_event
from gossip.node.observe import EventFile
from gossip.platforms.limits import available_cores, training_cores
from gossip.platforms.process.attached import AttachedProcesses, send_line
from gossip.platforms.process.processes import last_lines
from gossip.platforms.processes import terminate
from gossip.platforms.signals import on_signals
from gossip.swarm.identity.owner import OwnerKey
from gossip.ui.console import SwarmConsole
from gossip.ui.event_notes import PROBLEM_NOTES, command_note
from gossip.util.strict_json import strict_json

# Grace period before stopping nodes are killed. It exceeds a node's own timeouts for finishing a step, writing to a
# slow disk and running the last evaluation. BACKUP_STOP_TIMEOUT_S is added if nodes also make a final backup.
STOP_TIMEOUT_S = 13.0
BACKUP_STOP_TIMEOUT_S = 5.0
# How long to wait for all nodes to become ready. Kernel compilation or a slow disk can take this long.
READY_TIMEOUT_S = 120.0
# At most max(CONCURRENT_STARTS_MIN, CONCURRENT_STARTS_PER_CORE * cores) nodes start concurrently. A starting node
# computes for a second or two, and then downloads the model from a peer. If forty nodes started together, they would
# slow each other down, and would all download from the first node, because no other node would have the model yet.
CONCURRENT_STARTS_PER_CORE = 2
CONCURRENT_STARTS_MIN = 4
# Grace period after a second signal. Nodes then exit immediately, unless they are inside a library call.
FORCED_STOP_TIMEOUT_S = 1.0


@dataclass(slots=True, kw_only=True)
class LocalNode(NodeHistory):
    """One node's process, and its history from the events that it has reported."""

    process: subprocess.Popen[bytes]
    folder: Path
    is_ready: bool = False  # whether the node has the model and is waiting for the other nodes

    def last_error(self) -> str:
        """Return the last line that the process wrote to standard error, or how it ended."""
        return (last_lines(self.folder / "stderr.log") or [f"exit status {self.process.returncode}"])[-1]


class Launcher:
    """Starts nodes, watches them to the end of the run, and reports the result."""

    def __init__(
        self,
        experiment: Experiment,
        *,
        nodes: int,
        host: str = "127.0.0.1",
        run_dir: Path | None = None,
        console: SwarmConsole | None = None,
    ) -> None:
        self._owner_key = None if experiment.owner else OwnerKey.new()
        self.experiment = experiment.owned_by(self._owner_key.public) if self._owner_key else experiment
        self.nodes = nodes
        self.host = host
        self._run_dir = run_dir
        self.console = console or SwarmConsole(f"{self.experiment.name}: {nodes} nodes")
        self.children: dict[str, LocalNode] = {}
        self.ticket = ""
        # (condition, action) pairs, used by the demo. The actions run in order, each once its condition holds.
        self.schedule: list[tuple[Callable[[], bool], Callable[[], None]]] = []
        # Number of extra nodes that start with the others, but join only when `admit` is called. They start early
        # because starting on cores that are busy with training can take very long.
        self.latecomers = 0
        self._processes = AttachedProcesses()
        self._unadmitted_names: list[str] = []
        self._has_training_begun = False
        self._has_reported_log_error = False
        self._data_ready_at = 0.0
        # Sequence number of the latest printed command (such as pause or stop) from the run's owner.
        self._last_command_sequence = 0
        self._stop_deadline: float | None = None  # when stopping nodes are killed; None until a signal arrives
        self._stop_signal = 0
        self._has_announced_stop = False

    @functools.cached_property
    def run_folder(self) -> RunFolder:
        """The run's folder, created on first use, so that a run without data leaves no folder. Raises SpecError."""
        folder = create_folder(self.experiment, self._run_dir)
        if self._owner_key is not None:
            self._owner_key.save(folder.owner_key)
        return folder

    @functools.cached_property
    def _log(self) -> EventFile:
        return self.run_folder.open_events()

    @functools.cached_property
    def _joiners_spec(self) -> Path:
        """The experiment file for the joining nodes. It omits `advertise`, which is the first node's address."""
        node = msgspec.structs.replace(self.experiment.node, advertise="")
        folder = RunFolder(self.run_folder.path / "nodes")
        write_spec(folder, msgspec.structs.replace(self.experiment, node=node))
        return folder.path / "spec.toml"

    @property
    def stop_timeout_s(self) -> float:
        """Seconds until nodes that were told to leave are killed."""
        return STOP_TIMEOUT_S + (BACKUP_STOP_TIMEOUT_S if self.experiment.node.backup else 0.0)

    # -- The whole run -------------------------------------------------------------------------------

    def run(self, alone_steps: int) -> dict[str, Any]:
        """Run the swarm as `run_swarm` does, print a summary, and return the result.

        While nodes are running, SIGINT or SIGTERM makes them leave gracefully, and their results are combined. At any
        other time the signal ends this process immediately, because there is no training progress to lose.
        """
        from gossip.ui.summary import print_summary

        result = self.run_swarm(alone_steps, (signal.SIGINT, signal.SIGTERM))
        print_summary(result, self.console)
        return result

    def run_swarm(self, alone_steps: int, stops_on: Sequence[int] = ()) -> dict[str, Any]:
        """Run the swarm and return the result.

        Args:
            alone_steps: Training steps of the baseline that trains on a shard without exchanges; 0 skips it.
            stops_on: Signals on which the nodes leave gracefully.

        Raises:
            GossipError: If the nodes could not start, or none finished.
        """
        started_at = time.perf_counter()
        self.prepare()
        with on_signals(self._on_signal, *stops_on), self.console:
            try:
                self.start()
                self.watch()
            finally:
                self.end_all()
                self._log.close()
        if self.was_stopped and not self.survivors():
            print("gossip: stopped before any node had saved a model", file=sys.stderr)
            sys.exit(128 + self._stop_signal)
        nodes = [child for child in self.children.values() if child.name not in self._unadmitted_names]
        survivors = self.survivors()
        steps = 0 if self.was_stopped else alone_steps
        result = combine_results(self.experiment, self.run_folder, nodes, survivors, steps)
        result |= {"seconds_total": round(time.perf_counter() - started_at, 2)}
        self.run_folder.note(result=result)
        return result

    def prepare(self) -> None:
        """Load the data into its cache and compile the kernels, once for all nodes, before the first one starts."""
        from gossip.builtin.training.warmup import compile_kernels

        compile_kernels(self.console.on_warm_up, while_compiling=self._load_data)
        self.console.say(f"kernels ready ({time.perf_counter() - self._data_ready_at:.1f} s)")

    def _load_data(self) -> None:
        from gossip.data.store import find_or_download, load_dataset

        started_at = time.perf_counter()
        recipe = self.experiment.recipe
        sample = self.experiment.sample
        if self.experiment.trains_while_data_arrives:
            find_or_download(recipe, recipe.files[0], self.experiment.node.data_dir)
        else:
            load_dataset(recipe, self.experiment.node.data_dir)
        self.console.say(f"run folder {self.run_folder.path}")
        if not sample.is_all:
            size = sample.size(recipe.train_samples, len(recipe.classes))
            self.console.say(f"training on {size:,} of {recipe.train_samples:,} samples, the same share of every class")
        if self.nodes < self.experiment.data.shards:
            self.console.say(
                f"{self.nodes} nodes, {self.experiment.data.shards} shards: the data of shards without a "
                "node is not used"
            )
        self._data_ready_at = time.perf_counter()
        self.console.say(f"data ready ({self._data_ready_at - started_at:.1f} s); preparing kernels ...")

    def start(self) -> None:
        """Start the first node and, once its ticket is known, the others. Training begins when all are ready.

        Without that wait, the first node would train alone for seconds, and a short run might end before the last node
        joins.
        """
        self.add_node()
        while not self.ticket and not self.was_stopped:
            self._read_events(1.0)
            if not self._running_nodes() and not self.was_stopped:
                raise GossipError(f"the first node could not start: {self.children['n0'].last_error()}")
        deadline = time.perf_counter() + READY_TIMEOUT_S
        for _ in range(self.nodes - 1):
            while self._is_start_limit_reached() and not self.was_stopped and time.perf_counter() < deadline:
                self._read_events(1.0)
            if not self.was_stopped:
                self.add_node()
        initial_nodes = list(self.children.values())
        for _ in range(0 if self.was_stopped else self.latecomers):
            self.add_node(is_late=True)
        deadline = time.perf_counter() + READY_TIMEOUT_S
        while not self.was_stopped and time.perf_counter() < deadline:
            if all(child.is_ready or child.end for child in initial_nodes):  # `end` is "" until a node has ended
                break
            self._read_events(1.0)
        self._has_training_begun = True
        for child in initial_nodes:
            send_line(child.process, b"all are ready")

    def _is_start_limit_reached(self) -> bool:
        starting = sum(not child.is_ready and not child.end for child in self.children.values())
        return starting >= max(CONCURRENT_STARTS_MIN, CONCURRENT_STARTS_PER_CORE * available_cores())

    def watch(self) -> None:
        """Read events and carry out `schedule`, until every node has ended."""
        while any(child.name not in self._unadmitted_names for child in self._running_nodes()):
            self._read_events(0.25)
            while not self.was_stopped and self.schedule and self.schedule[0][0]():  # the next entry's condition
                self.schedule.pop(0)[1]()  # that entry's action
            if self._stop_deadline is not None and time.perf_counter() > self._stop_deadline:
                self.end_all()

    @property
    def progress(self) -> float:
        """The completed fraction of the run, from 0 to 1."""
        return self.console.view.progress

    @property
    def was_stopped(self) -> bool:
        """Whether a signal has stopped the run early."""
        return self._stop_deadline is not None

    def survivors(self) -> list[LocalNode]:
        """Return the nodes that finished with a trained model, or that left with one if the run was stopped."""
        outcomes = (*COMPLETED, "left") if self.was_stopped else COMPLETED
        return [c for c in self.children.values() if c.end in outcomes and c.result and has_model(c.result)]

    # -- Nodes ---------------------------------------------------------------------------------------

    def add_node(self, *, is_late: bool = False) -> str:
        """Start one more node and return its name.

        The node gets its own process group, so that Ctrl-C reaches only the launcher. With `is_late`, the node does not
        join the swarm until `admit` is called.
        """
        number = len(self.children)
        name = f"n{number}"
        shard = number % self.experiment.data.shards
        folder = self.run_folder.path / "nodes" / name
        folder.mkdir(parents=True)
        command = [sys.executable, "-m", "gossip", "node", "--follow", "--name", name, "--shard", str(shard)]
        command += ["--listen", f"tcp://{self.host}:0", "--run-dir", str(folder)]
        if not self._has_training_begun and not is_late:
            command += ["--wait-for-others"]
        if self.ticket:  # passed through standard input, so that no list of processes shows it
            command += [str(self._joiners_spec), "--join", "-"]
        else:
            command += [str(self.run_folder.path / "spec.toml")]
        threads = max(1, training_cores() // self.nodes)
        process = self._processes.start(name, command, folder / "stderr.log", threads)
        self.children[name] = LocalNode(name, shard, time.time(), process=process, folder=folder)
        if is_late:
            self._unadmitted_names.append(name)
        elif self.ticket:
            send_line(process, self.ticket.encode())
        if self.was_stopped:  # the signal may have arrived before this process was added to `self.children`
            terminate(process)
        return name

    def admit(self) -> list[str]:
        """Send the ticket to the nodes that were started with `is_late`, so that they join. Return their names."""
        names, self._unadmitted_names = self._unadmitted_names, []
        for name in names:
            send_line(self.children[name].process, self.ticket.encode())
        return names

    def kill(self, name: str) -> None:
        """Kill a node (SIGKILL), as if it had crashed."""
        self._record({"t": round(time.time(), 4), "node": name, "event": "killed"})
        self.children[name].end = "killed"
        self.children[name].process.kill()

    def ask_to_leave(self, name: str) -> None:
        """Ask one node to leave gracefully."""
        terminate(self.children[name].process)

    def end_all(self) -> None:
        """End all nodes that still run, so that no process is left behind: ask them to leave, then kill them."""
        self._announce_stop()
        running = self._running_nodes()
        for child in self.children.values():
            if child.process.stdin is not None:  # a node leaves the swarm when its standard input closes
                with contextlib.suppress(OSError):  # the node has exited without reading its last input line
                    child.process.stdin.close()
        deadline = time.perf_counter() + (0.0 if self.was_stopped else self.stop_timeout_s)
        for child in running:
            try:
                child.process.wait(max(0.0, deadline - time.perf_counter()))
            except subprocess.TimeoutExpired:
                child.process.kill()
                child.process.wait()
            self._on_exit(child)

    # -- Events --------------------------------------------------------------------------------------

    def _read_events(self, timeout_s: float) -> None:
        for name, line in self._processes.read(timeout_s):
            child = self.children[name]
            if line is None:
                self._on_exit(child)
            elif event := parse_event(line.decode(errors="replace")):
                self._on_event(child, event)
        self._announce_stop()

    def _on_event(self, child: LocalNode, event: Event) -> None:
        match event["event"]:
            case "ticket":  # the newest ticket also lists earlier members, so it works even if some have left
                self.ticket = event["ticket"]
                return
            case "notice":
                self.console.note(f"{child.name}: {event['line']}")
                return
            case "ready":
                child.is_ready = True
            case "command" if event["sequence"] > self._last_command_sequence:
                self._last_command_sequence = event["sequence"]
                self.console.note(command_note(event))
            case name if name in PROBLEM_NOTES:
                self.console.note(f"{child.name}: {PROBLEM_NOTES[name](event)}")
            case "finished" if event["outcome"] == "failed":
                self._on_failure(child, event["why"])
        child.on_event(event)
        self._record(event)

    def _on_exit(self, child: LocalNode) -> None:
        if child.ended_at is None:
            child.ended_at = time.time()
        if child.end:
            return
        if self.was_stopped or child.name in self._unadmitted_names:
            child.end = "left"
            return
        child.end = "failed"
        reason = child.last_error()
        if child.joined_at is None and any(other.end in COMPLETED for other in self.children.values()):
            reason += " (the run was over by then: too few samples for so many nodes?)"  # no member was left to join
        self._record({"t": round(time.time(), 4), "node": child.name, "event": "failed", "why": reason})
        self._on_failure(child, reason)

    def _on_failure(self, child: LocalNode, reason: str) -> None:
        child.why = reason
        self.console.note(f"{child.name} failed: {reason}")

    def _record(self, event: Event) -> None:
        """Write an event to the run's events.jsonl, and show it. A write error does not stop the run."""
        try:
            self._log.write(strict_json(event) + "\n")
        except (OSError, ValueError) as error:
            if not self._has_reported_log_error:
                self._has_reported_log_error = True
                self.console.say(f"cannot write {self.run_folder.events} any more ({cause(error)}); the run continues")
        self.console.on_event(event)

    def _running_nodes(self) -> list[LocalNode]:
        return [child for child in self.children.values() if child.process.returncode is None]

    def _on_signal(self, signal_number: int, frame: object) -> None:
        """Make all nodes leave gracefully on the first signal, and exit immediately on the second."""
        now = time.perf_counter()
        if self._stop_deadline is None:
            self._stop_deadline = now + self.stop_timeout_s
            self._stop_signal = signal_number
        else:
            self._stop_deadline = min(self._stop_deadline, now + FORCED_STOP_TIMEOUT_S)
        for child in self._running_nodes():
            terminate(child.process)

    def _announce_stop(self) -> None:
        """Print, only once, that the nodes are stopping.

        The signal handler cannot print this, because it may run while the console is in the middle of a line.
        """
        if self.was_stopped and not self._has_announced_stop:
            self._has_announced_stop = True
            self.console.note("stopping: the nodes are leaving the swarm (press Ctrl-C again to stop at once)")
