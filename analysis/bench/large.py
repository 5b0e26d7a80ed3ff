"""Two nodes with a model of 125 million parameters on a link of 100 mbit/s: memory, exchanges, a join.

    python analysis/bench/large.py [--parameters 125000000] [--json]

Starts `gossip node` twice in network namespaces; without root on this machine, each under an upload cap. The model only
pulls noise towards 0, so a step costs little more than the optimizer's pass over all parameters. The second node joins
the first one, which trains on. Then both exchange at their own rate for --seconds. Then the first node is told to
average a tenth of the model, which is seven exchanges of one body each, as fast as four slots allow.

    memory           peak resident memory of the larger node; x, gradient, momentum and ref take four times the model
    a state          time from the first fragment until all are compared and trusted, relative to its transfer time
    an exchange      time from the decision until the last answer is mixed, relative to the offers' transfer time
    between steps    the longest time from the end of one step to the end of the next

Transfer time is what the bytes need at 100 mbit/s. The rate that the nodes choose is reported separately: it starts
with 32 kB in flight, and uses a quarter of the link in the first minute.
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from netlab import NoMachinesError, machines

from gossip.codec.offer import offer_blocks_max
from gossip.engine import Engine
from gossip.kernels.blocks import BLOCK
from gossip.models.interface import Evaluation
from gossip.observe import read_events
from gossip.protocol.exchanging.exchange import OPEN_MAX
from gossip.protocol.interface import events as ev

LINK = "100mbit"
LINE_BYTES_PER_S, BURST_BYTES = 12_500_000, 62_500
SHARE, ASKED = 0.1, 9  # share of the model that is averaged, and how often; the median counts
OFFERED_MAX = offer_blocks_max(4, False) - 3  # blocks in one exchange; below the limit, since shares are rounded up
NEVER = threading.Event()
START_S, JOIN_S, ASK = 120.0, 240.0, "ask"  # a file of that name in a node's folder begins the exchange
PARTS = 16  # of the gradient; each step computes one of them
PULL, NOISE = 0.02, 1e-3  # towards 0, so that the nodes stay as near to each other as if they trained on the same data
SPEC = """
name = "large"
[data]
shards = 2
[model]
preset = "mlp"
[train]
samples = 1000000000
[exchange]
every_steps = "auto"
blocks = "auto"
[node]
threads = 1
"""


# -- What runs in a node's process ----------------------------------------------------------------------


class Large:
    """A model without data, whose gradient is noise. A step costs what the optimizer needs for so many parameters."""

    def __init__(self, dim: int) -> None:
        self.dim = dim
        self._rng = np.random.default_rng()
        self._noise = NOISE * self._rng.standard_normal(dim // PARTS + 4096, np.float32)
        self._steps = 0

    def init(self, seed: int) -> np.ndarray:
        x = np.random.default_rng(seed).random(self.dim, np.float32)
        x -= 0.5
        x *= 0.1
        return x

    def loss_and_grad(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray, gradient: np.ndarray) -> float:
        size, shift = self.dim // PARTS, int(self._rng.integers(4096))
        part = slice(self._steps % PARTS * size, (self._steps % PARTS + 1) * size)
        np.multiply(x[part], np.float32(PULL), out=gradient[part])
        gradient[part] += self._noise[shift : shift + size]
        self._steps += 1
        return 1.0

    def evaluate(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray) -> Evaluation:
        return Evaluation(1.0, 0.5, labels)

    def use_threads(self, count: int) -> None:
        """It always uses one."""


class AskingEngine(Engine):
    """The shipped engine, which begins exchanges without pacing when a file named ASK appears, until SHARE is mixed.

    Pacing would spread these exchanges over time. What is timed is everything else.
    """

    folder = Path()
    _left, _begun_at = 0, 0.0  # blocks
    _open: dict[int, int] = {}  # noqa: RUF012  exchange -> its blocks
    _bytes = 0

    def tick_if_due(self) -> None:
        super().tick_if_due()
        if not self._left and (self.folder / ASK).exists():
            (self.folder / ASK).unlink()
            self._left, self._begun_at, self._bytes = int(SHARE * self.node.settings.parameters / BLOCK), self._now, 0
        self._ask()

    def handle(self, event: ev.Input) -> None:
        super().handle(event)
        if isinstance(event, ev.OfferReady) and event.exchange_id in self._open:
            self._bytes += len(event.body or b"")
        elif isinstance(event, ev.Mixed) and self._open.pop(event.exchange_id, 0):
            self._left = max(0, self._left - event.blocks)
            if not self._left:
                self._observe("asked", {"seconds": self._now - self._begun_at, "bytes": self._bytes})

    def _ask(self) -> None:
        exchanges = self.node.exchanges
        self._open = {number: size for number, size in self._open.items() if exchanges.share_of(number) is not None}
        while (rest := self._left - sum(self._open.values())) > 0:
            blocks = min(OFFERED_MAX, rest)
            share, (peer, *_) = blocks * BLOCK / self.node.settings.parameters, self.node.links.up
            effects = exchanges.begin(peer, share, 0.0, self._now, slots=OPEN_MAX)
            picks = [effect for effect in effects if isinstance(effect, ev.PickBlocks)]
            if not picks:
                return  # all slots are taken
            self._open = self._open | {pick.exchange_id: blocks for pick in picks}
            self._do(effects)

    @property
    def _now(self) -> float:
        return self._clock.now()


def be_a_node(parameters: int, folder: Path, words: list[str]) -> None:
    """`gossip node` with this model in place of the experiment's."""
    from gossip.__main__ import main as gossip
    from gossip.live import main_loop, node
    from gossip.protocol.exchanging.config import DEFAULTS

    # The deadline follows the round trips of earlier, small exchanges. Exchanges of 0.9 MB would miss it before they
    # are sent.
    object.__setattr__(DEFAULTS.deadlines, "min_s", 5.0)  # a live node takes no other thresholds
    AskingEngine.folder = folder
    node.model_of = lambda experiment, threads=1: Large(parameters)  # type: ignore[assignment,misc]
    main_loop.Engine = AskingEngine  # type: ignore[misc]
    sys.argv = ["gossip", "node", *words, "--run-dir", str(folder)]
    gossip()


# -- What starts and watches the nodes ------------------------------------------------------------------


@dataclass(slots=True)
class Watched:
    """A node's process and its events."""

    process: subprocess.Popen[bytes]
    folder: Path
    output: Path

    def events(self, name: str) -> list[dict[str, Any]]:
        path = self.folder / "events.jsonl"
        return list(read_events(path, names=(name,))) if path.exists() else []

    def wait_for(self, name: str, limit_s: float, count: int = 1) -> dict[str, Any]:
        """Wait for the count-th event of that name. Raises RuntimeError after limit_s, or when the node ends."""
        until = time.monotonic() + limit_s
        while len(found := self.events(name)) < count:
            if self.process.poll() is not None or time.monotonic() > until:
                raise RuntimeError(f"no {name!r} came: {self.output.read_text(encoding='utf-8')[-2000:]}")
            NEVER.wait(0.2)
        return found[count - 1]

    def memory_mb(self) -> tuple[int, int]:
        """Resident memory (now, at its highest), in 10^6 bytes."""
        text = Path(f"/proc/{self.process.pid}/status").read_text(encoding="utf-8")
        now, most = (int(re.search(rf"{name}:\s+(\d+) kB", text)[1]) for name in ("VmRSS", "VmHWM"))  # type: ignore[index]
        return round(now * 1024 / 1e6), round(most * 1024 / 1e6)


class Link:
    """Two machines on one link. Where namespaces cannot be made: this machine, and an upload cap for each node."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._folder, self._stack = folder, stack
        try:
            found = stack.enter_context(machines(2))
            found.slow_down(LINK, f"{BURST_BYTES}b")
            self._places = [(machine.prefix, f"tcp://{machine.ip}:7700", ()) for machine in found]
        except NoMachinesError as error:
            print(f"{error}: both nodes run here, under an upload cap", file=sys.stderr)
            self._places = [((), f"tcp://127.0.0.1:{port}", ("--upload", "100 mbit/s")) for port in (7731, 7732)]

    def start(self, number: int, parameters: int, *words: str) -> Watched:
        prefix, endpoint, cap = self._places[number]
        folder, output = self._folder / f"n{number}", self._folder / f"{number}.out"
        command = [*prefix, sys.executable, __file__, "--parameters", str(parameters), "--node", str(folder)]
        own = ["--listen", endpoint, "--shard", str(number), "--name", f"n{number}"]
        with output.open("wb") as file:
            process = subprocess.Popen([*command, *words, *own, *cap], stdout=file, stderr=subprocess.STDOUT)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return Watched(process, folder, output)


def measure(parameters: int, seconds: float) -> dict[str, Any]:
    """seconds: how long the nodes exchange at their own rate."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        link = Link(stack, folder)
        (folder / "large.toml").write_text(SPEC, encoding="utf-8")
        first = link.start(0, parameters, str(folder / "large.toml"))
        first.wait_for("training", START_S)
        ticket = re.search(r"gossip node --join (\S+)", first.output.read_text(encoding="utf-8"))
        assert ticket is not None
        second = link.start(1, parameters, "--join", ticket[1])
        received = second.wait_for("state_received", JOIN_S)
        second.wait_for("training", JOIN_S)
        joined_s = received["t"] - first.events("fragment_given")[0]["t"]
        NEVER.wait(seconds)
        joined_bytes = next(e["bytes_received"] for e in second.events("status") if e["t"] >= received["t"])
        paced = [event for event in first.events("status") if event["t"] > received["t"]]
        asked = []
        for count in range(1, ASKED + 1):
            (first.folder / ASK).touch()
            asked.append(first.wait_for("asked", JOIN_S, count))
        memory = [node.memory_mb() for node in (first, second)]
        last = [node.events("status")[-1] for node in (first, second)]
        sent = paced[-1]["bytes_sent"] - paced[0]["bytes_sent"]
        return {
            "parameters": parameters,
            "memory_mb": max(now for now, _ in memory),
            "memory_most_mb": max(most for _, most in memory),
            "memory_allowed_mb": round(4.5 * 4e-6 * parameters + 300),
            "state": against_line(joined_s, joined_bytes),
            "exchange": against_line(*(statistics.median(each[key] for each in asked) for key in ("seconds", "bytes"))),
            "paced_share_of_line": round(sent / (paced[-1]["t"] - paced[0]["t"]) / LINE_BYTES_PER_S, 4),
            "step_s": round(statistics.median(event["step_s"] for event in paced), 3),
            "longest_gap_s": max(status["longest_gap_s"] for status in last),
        }


def against_line(seconds: float, size: int) -> dict[str, float]:
    """The time that `size` bytes took, compared with the time that the link needs for them."""
    line_s = size / LINE_BYTES_PER_S
    ratio = round(seconds / line_s, 2)
    return {
        "bytes": size,
        "seconds": round(seconds, 2),
        "line_s": round(line_s, 2),
        "ratio": ratio,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=int, default=125_000_000)
    parser.add_argument("--seconds", type=float, default=30.0, help="at the nodes' own pace")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--node", type=Path, help=argparse.SUPPRESS)
    options, words = parser.parse_known_args()
    if options.node is not None:
        be_a_node(options.parameters, options.node, words)
        return
    found = measure(options.parameters, options.seconds)
    if options.json:
        print(json.dumps(found))
        return
    print(
        f"{found['parameters']:,} parameters, steps of {found['step_s']} s; longest time between two of them: "
        f"{found['longest_gap_s']:.2f} s"
    )
    print(
        f"memory of a node: {found['memory_mb']:,} MB, {found['memory_most_mb']:,} at most; "
        f"wanted {found['memory_allowed_mb']:,}"
    )
    for name, what in (("state", "a newcomer's state"), ("exchange", f"an exchange of {SHARE:.0%}")):
        row = found[name]
        print(f"{what}: {row['bytes']:,} bytes in {row['seconds']} s, {row['ratio']} x what the link takes")
    print(f"at their own pace the nodes use {found['paced_share_of_line']:.1%} of the link")


if __name__ == "__main__":
    main()
