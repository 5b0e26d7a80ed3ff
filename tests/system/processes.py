"""Real `gossip` processes, and waiting for named events instead of sleeping."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from PIL import Image, ImageDraw, ImageFont

from gossip.observe import Event, parse_event
from gossip.platforms import IS_WINDOWS
from gossip.platforms.limits import load_average
from gossip.platforms.processes import born_at, spawn, terminate

if TYPE_CHECKING:
    from fork_server import Fork, ForkServer

GOSSIP = [sys.executable, "-m", "gossip"]
ONE_THREAD = dict.fromkeys(("NUMBA_NUM_THREADS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1")
POLL_EVERY_S = 0.03  # for a file that grows there is nothing to select on
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell's background job ignores Ctrl-C, and so would every process started here.
    signal.signal(signal.SIGINT, signal.default_int_handler)
ENDLESS = 10**12  # samples: more than any test waits for


def spec_text(**changes: Any) -> str:
    """A small experiment on glyphs; `changes` replace or add keys, as section_key=value."""
    values: dict[str, Any] = {
        "data_recipe": "glyphs",
        "data_partition": "iid",
        "data_shards": 2,
        "model_preset": "mlp",
        "train_samples": ENDLESS,
        "train_batch": 32,
        "train_learning_rate": 0.03,
        "exchange_every_steps": 8,
        "exchange_blocks": 0.25,
        **changes,
    }
    lines = ['name = "test"', "seed = 1"]
    for section in ("data", "model", "train", "exchange", "node"):
        keys = {name.removeprefix(f"{section}_"): value for name, value in values.items() if name.startswith(section)}
        lines += [f"[{section}]"] if keys else []
        lines += [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
    return "\n".join(lines) + "\n"


def draw_digit(digit: str) -> Image.Image:
    """Ink on paper, as somebody would photograph it."""
    image = Image.new("L", (240, 240), "white")
    ImageDraw.Draw(image).text((120, 120), digit, fill="black", font=ImageFont.load_default(size=210), anchor="mm")
    return image


def patient(seconds: float) -> float:
    """What `seconds` on a machine of our own come to on this one: twice the processes per core, twice the time."""
    return seconds * max(1.0, 4.0 if IS_WINDOWS else 2 * load_average() / (os.cpu_count() or 1))


def wait_until(is_true: Callable[[], Any], within_s: float, what: str) -> Any:
    """What `is_true` returns, as soon as it is true. Fails by `what` after `within_s`."""
    began = time.perf_counter()
    while not (found := is_true()):
        # Asked anew each time: a load that has just begun is in no average yet.
        assert time.perf_counter() < began + patient(within_s), f"not within {within_s:g} s: {what}"
        time.sleep(POLL_EVERY_S)
    return found


def is_running(pid: int) -> bool:
    """Is there a process with this id that has not ended? A zombie has."""
    return bool(born_at(pid))


class EventTail:
    """A node's events.jsonl, read on as it grows."""

    def __init__(self, run: Path) -> None:
        self.run = run
        self.events: list[Event] = []
        self._offset = 0

    def read(self) -> list[Event]:
        """What is new in it since the last call."""
        try:
            with (self.run / "events.jsonl").open("rb") as file:
                file.seek(self._offset)
                *lines, half = file.read().split(b"\n")
                self._offset = file.tell() - len(half)
        except FileNotFoundError:
            return []
        new = [event for line in lines if (event := parse_event(line.decode(errors="replace")))]
        self.events += new
        return new


class GossipProcess:
    """One `gossip` command in a folder of its own, whose output goes to files there."""

    def __init__(
        self,
        *words: str | Path,
        cwd: Path,
        name: str,
        prefix: tuple[str, ...] = (),
        forks: ForkServer | None = None,
        program: Sequence[str] = GOSSIP,
        **env: str,
    ) -> None:
        """forks: starts it if it can. Otherwise it gets a new interpreter. program: another in place of `gossip`."""
        self.name = name
        self.cwd = cwd
        self.out, self.err = cwd / f"{name}.out", cwd / f"{name}.err"
        self.run = cwd / name  # a node's run folder; see `start_node`
        self._tail = EventTail(self.run)
        self.began_at = time.time()
        command, environment = [*prefix, *program, *map(str, words)], os.environ | ONE_THREAD | env
        self.process: subprocess.Popen[bytes] | Fork
        with self.out.open("wb") as out, self.err.open("wb") as err:
            if forks and forks.can_start(command, env):
                self.process = forks.start(command, cwd, out, err, environment)
            else:
                self.process = spawn(
                    command, "group", cwd=cwd, stdin=subprocess.PIPE, stdout=out, stderr=err, env=environment
                )

    # -- What it says --------------------------------------------------------------------------------

    @property
    def events(self) -> list[Event]:
        """All in its run folder, those of earlier processes included."""
        if self._tail.run != self.run:
            self._tail = EventTail(self.run)
        self._tail.read()
        return list(self._tail.events)

    def all(self, name: str) -> list[Event]:
        return [event for event in self.events if event["event"] == name]

    def wait_for(self, name: str, within_s: float = 20.0, when: Callable[[Event], bool] = lambda e: True) -> Event:
        """The first event of this name for which `when` holds."""

        def poll() -> Event | None:
            is_alive = self.process.poll() is None  # first: it may write the event and end in between
            found = next((event for event in self.all(name) if when(event)), None)
            assert found or is_alive, f"{self.name} ended before {name}\n{self.story()}"
            return found

        return wait_until(poll, within_s, f"{name} of {self.name}")

    def wait_for_text(self, text: str, within_s: float = 20.0) -> str:
        """The rest of the first line of its output that begins with `text`."""

        def poll() -> str | None:
            is_alive = self.process.poll() is None
            lines = self.out.read_text(errors="replace").splitlines(keepends=True)
            found = next((line for line in lines if line.startswith(text) and line.endswith("\n")), None)
            assert found or is_alive, f"{self.name} ended before it said {text!r}\n{self.story()}"
            return found

        return wait_until(poll, within_s, f"{self.name} says {text!r}").removeprefix(text).strip()

    def ticket(self) -> str:
        return self.wait_for_text("gossip node --join ")

    def key(self) -> str:
        """The node's key, as short as events have it."""
        return self.wait_for("started")["key"]

    def story(self) -> str:
        """Its last events and output, for a failure."""
        events = [json.dumps(event)[:300] for event in self.events[-12:]]
        output = [f"{path.name}: {path.read_text(errors='replace')[-1500:]}" for path in (self.out, self.err)]
        return "\n".join([f"--- {self.name}, exit status {self.process.poll()}", *events, *output])

    # -- How it ends ---------------------------------------------------------------------------------

    def wait(self, within_s: float = 20.0) -> int:
        """Its exit status."""
        try:
            wait_until(lambda: self.process.poll() is not None, within_s, f"{self.name} ends")
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.story()}") from None
        return self.process.returncode

    def result(self, within_s: float = 20.0) -> dict[str, Any]:
        """The JSON object that is the last line of what it printed."""
        status = self.wait(within_s)
        assert status == 0, self.story()
        return self.json()

    def json(self) -> dict[str, Any]:
        """The last line of what it has printed."""
        return json.loads(self.out.read_text(encoding="utf-8").splitlines()[-1])

    def interrupt(self, number: int = signal.SIGINT) -> float:
        """Send a signal to it alone, and return the moment. On Windows it is always SIGTERM."""
        terminate(self.process) if IS_WINDOWS else self.process.send_signal(number)
        return time.perf_counter()

    def close(self) -> None:
        if self.process.stdin is not None:
            self.process.stdin.close()
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()


Start = Callable[..., GossipProcess]  # the fixtures `start` and `start_node`
WriteSpec = Callable[..., Path]  # the fixture `write_spec`
