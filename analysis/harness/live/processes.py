"""Test helpers that start real `gossip` processes, and wait for their events instead of sleeping."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossip.node.history import Event, parse_event
from gossip.platforms import IS_WINDOWS
from gossip.platforms.limits import load_average
from gossip.platforms.processes import process_start_time, spawn, terminate

if TYPE_CHECKING:
    from fork_server import Fork, ForkServer

GOSSIP = [sys.executable, "-m", "gossip"]
ONE_THREAD = dict.fromkeys(("NUMBA_NUM_THREADS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1")
# The interval for polling output files. Polling is needed because select() cannot wait for a file to grow.
POLL_EVERY_S = 0.03
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell's background job ignores Ctrl-C, and so would every process started here.
    signal.signal(signal.SIGINT, signal.default_int_handler)
# A number of training samples so large that the run never finishes during a test.
ENDLESS = 10**12


def scaled_timeout(seconds: float) -> float:
    """Scale a timeout up in proportion to the machine's load per core, or by four on Windows."""
    return seconds * max(1.0, 4.0 if IS_WINDOWS else 2 * load_average() / (os.cpu_count() or 1))


def wait_until(is_true: Callable[[], Any], within_s: float, what: str) -> Any:
    """Poll `is_true` and return its first true value. Fail with the description `what` after `within_s` seconds."""
    started_at = time.perf_counter()
    while not (result := is_true()):
        # Rescale the timeout each time, because the load average lags behind.
        assert time.perf_counter() < started_at + scaled_timeout(within_s), f"not within {within_s:g} s: {what}"
        time.sleep(POLL_EVERY_S)
    return result


def is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    return bool(process_start_time(pid))


class EventTail:
    """Reads a node's events.jsonl incrementally as it grows."""

    def __init__(self, run: Path) -> None:
        self.run = run
        self.events: list[Event] = []
        self._offset = 0

    def read(self) -> list[Event]:
        """Return the events that were added since the last call."""
        try:
            with (self.run / "events.jsonl").open("rb") as file:
                file.seek(self._offset)
                *lines, partial_line = file.read().split(b"\n")
                self._offset = file.tell() - len(partial_line)
        except FileNotFoundError:
            return []
        new_events = [event for line in lines if (event := parse_event(line.decode(errors="replace")))]
        self.events += new_events
        return new_events


class GossipProcess:
    """A running `gossip` command. Its output is written to files in its working directory."""

    def __init__(
        self,
        *args: str | Path,
        cwd: Path,
        name: str,
        prefix: tuple[str, ...] = (),
        forks: ForkServer | None = None,
        program: Sequence[str] = GOSSIP,
        **env: str,
    ) -> None:
        """Start the process.

        Args:
            *args: The arguments after `gossip`.
            cwd: The working directory, which also gets the files NAME.out and NAME.err.
            name: Names the output files and the expected run folder.
            prefix: A command to put in front of `gossip`, such as one that slows down training steps.
            forks: A fork server to use if possible, instead of a new interpreter.
            program: The command to run instead of `gossip`.
            **env: Additional environment variables.
        """
        self.name = name
        self.cwd = cwd
        self.out = cwd / f"{name}.out"
        self.err = cwd / f"{name}.err"
        self.run = cwd / name  # a node's run folder; see `start_node`
        self._tail = EventTail(self.run)
        self.began_at = time.time()
        command = [*prefix, *program, *map(str, args)]
        environment = os.environ | ONE_THREAD | env
        self.process: subprocess.Popen[bytes] | Fork
        with self.out.open("wb") as out, self.err.open("wb") as err:
            if forks and forks.can_start(command, env):
                self.process = forks.start(command, cwd, out, err, environment)
            else:
                self.process = spawn(
                    command, "group", cwd=cwd, stdin=subprocess.PIPE, stdout=out, stderr=err, env=environment
                )

    # -- Events and output ---------------------------------------------------------------------------

    @property
    def events(self) -> list[Event]:
        """All events in the run folder, including events from before a restart."""
        if self._tail.run != self.run:
            self._tail = EventTail(self.run)
        self._tail.read()
        return list(self._tail.events)

    def all(self, name: str) -> list[Event]:
        """Return all events so far that have this name."""
        return [event for event in self.events if event["event"] == name]

    def wait_for(self, name: str, within_s: float = 20.0, when: Callable[[Event], bool] = lambda e: True) -> Event:
        """Wait for the first event of this name for which `when` holds, and return it."""

        def poll() -> Event | None:
            is_alive = self.process.poll() is None  # check this first: the process may write the event and then exit
            match = next((event for event in self.all(name) if when(event)), None)
            assert match or is_alive, f"{self.name} ended before {name}\n{self.diagnostics()}"
            return match

        return wait_until(poll, within_s, f"{name} of {self.name}")

    def wait_for_text(self, text: str, within_s: float = 20.0) -> str:
        """Wait for an output line that begins with `text`, and return the rest of it."""

        def poll() -> str | None:
            is_alive = self.process.poll() is None
            lines = self.out.read_text(errors="replace").splitlines(keepends=True)
            match = next((line for line in lines if line.startswith(text) and line.endswith("\n")), None)
            assert match or is_alive, f"{self.name} ended before it said {text!r}\n{self.diagnostics()}"
            return match

        return wait_until(poll, within_s, f"{self.name} says {text!r}").removeprefix(text).strip()

    def ticket(self) -> str:
        """Wait until the node prints its ticket, the text with which other nodes join, and return it."""
        return self.wait_for_text("gossip node --join ")

    def key(self) -> str:
        """Return the node's key in the abbreviated form that events use."""
        return self.wait_for("started")["key"]

    def diagnostics(self) -> str:
        """Return the last events and output, for a failure message."""
        events = [json.dumps(event)[:300] for event in self.events[-12:]]
        output = [f"{path.name}: {path.read_text(errors='replace')[-1500:]}" for path in (self.out, self.err)]
        return "\n".join([f"--- {self.name}, exit status {self.process.poll()}", *events, *output])

    # -- Exiting -------------------------------------------------------------------------------------

    def wait(self, within_s: float = 20.0) -> int:
        """Wait for the process to exit, and return its exit status."""
        try:
            wait_until(lambda: self.process.poll() is not None, within_s, f"{self.name} ends")
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.diagnostics()}") from None
        return self.process.returncode

    def result(self, within_s: float = 20.0) -> dict[str, Any]:
        """Wait for a successful exit, and return the JSON result."""
        status = self.wait(within_s)
        assert status == 0, self.diagnostics()
        return self.json()

    def json(self) -> dict[str, Any]:
        """Parse the last line of the output as JSON."""
        return json.loads(self.out.read_text(encoding="utf-8").splitlines()[-1])

    def interrupt(self, number: int = signal.SIGINT) -> float:
        """Signal this process only, and return the current time. On Windows the signal is always SIGTERM."""
        if IS_WINDOWS:
            terminate(self.process)
        else:
            self.process.send_signal(number)
        return time.perf_counter()

    def close(self) -> None:
        if self.process.stdin is not None:
            self.process.stdin.close()
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
