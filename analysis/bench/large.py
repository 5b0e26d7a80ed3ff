"""Measures memory, exchange time and join time for two nodes with 125 million parameters on a 100 mbit/s link.

    python analysis/bench/large.py [--parameters 125000000] [--json]

Starts `gossip node` twice in network namespaces. Without root, both run on loopback under an upload cap. The model only
pulls noise towards 0, so a step costs little more than the optimizer's pass over all parameters. The second node joins
the first one, which trains on. Then both exchange at their own rate for --seconds. Then the first node is told to
average a tenth of the model, which is seven exchanges of the largest size, with up to four in flight.

    memory_most_mb   peak resident memory of the larger node; x, gradient, momentum and ref take four times the model
    state            time from the first fragment until all are compared and trusted, relative to its transfer time
    exchange         time from the decision until the last answer is mixed, relative to the offers' transfer time
    longest_gap_s    the longest time from the end of one step to the end of the next

Transfer time is what the bytes need at 100 mbit/s. The rate that the nodes choose is reported separately: it starts
with 32 kB in flight, and uses a quarter of the link in the first minute.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import _paths  # noqa: F401
import numpy as np
from netlab import NoMachinesError, machines
from processes import GossipProcess

from gossip.__main__ import main as gossip_main
from gossip.codec.offer import offer_blocks_max
from gossip.engine import Engine
from gossip.kernels.blocks import BLOCK
from gossip.live import main_loop, node
from gossip.models.interface import Evaluation
from gossip.observe import Event
from gossip.protocol.exchanging.config import DEFAULTS
from gossip.protocol.exchanging.exchange import OPEN_MAX
from gossip.protocol.interface import events as ev
from harness.cli import ArgumentParser, Option, main_of, progress, show
from harness.live.lab import HERE, PATIENCE_S, Lab, calling, growth, since

LINE_BYTES_PER_S = 12_500_000
SHARE = 0.1  # fraction of the model that one burst of exchanges averages
ASKED = 9  # the median over these bursts is reported
OFFERED_MAX = offer_blocks_max(4, False) - 3  # blocks in one exchange; below the limit, since shares are rounded up
PARTS = 16  # each step computes only one of this many parts of the gradient
PULL = 0.02  # keeps the models as close to each other as if they trained on the same data
NOISE = 1e-3
SPEC = {"model.preset": "mlp", "train.samples": 10**9, "node.threads": 1}


class Large:
    """A model without data, whose gradient is noise. A step costs little more than the optimizer's update."""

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
        size = self.dim // PARTS
        shift = int(self._rng.integers(4096))
        part = slice(self._steps % PARTS * size, (self._steps % PARTS + 1) * size)
        np.multiply(x[part], np.float32(PULL), out=gradient[part])
        gradient[part] += self._noise[shift : shift + size]
        self._steps += 1
        return 1.0

    def evaluate(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray) -> Evaluation:
        return Evaluation(1.0, 0.5, labels)

    def use_threads(self, count: int) -> None:
        """Do nothing: this model always uses one thread."""


class AskingEngine(Engine):
    """An engine that exchanges SHARE of the model as fast as possible whenever the file burstPID appears.

    This bypasses pacing, which would spread the exchanges over time, so that only their own duration is measured.
    """

    _left = 0
    _begun_at = 0.0
    _open: dict[int, int] = {}  # noqa: RUF012  exchange -> its blocks
    _bytes = 0

    def tick_if_due(self) -> None:
        super().tick_if_due()
        request = Path(f"burst{os.getpid()}")
        if not self._left and request.exists():
            request.unlink()
            self._left = int(SHARE * self.node.settings.parameters / BLOCK)
            self._begun_at = self._now
            self._bytes = 0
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
            share = blocks * BLOCK / self.node.settings.parameters
            peer, *_ = self.node.links.up
            effects = exchanges.begin(peer, share, 0.0, self._now, slots=OPEN_MAX)
            picks = [effect for effect in effects if isinstance(effect, ev.PickBlocks)]
            if not picks:
                return  # all slots are taken
            self._open = self._open | {pick.exchange_id: blocks for pick in picks}
            self._do(effects)

    @property
    def _now(self) -> float:
        return self._clock.now()


def gossip_with_large_model(parameters: int) -> None:
    """Run the `gossip` command with `Large` in place of the experiment's model."""
    # The timeout adapts to the earlier, small exchanges, so it would be too short for exchanges of 0.9 MB.
    object.__setattr__(DEFAULTS.deadlines, "min_s", 5.0)  # a live node has no option for this
    node.model_of = lambda experiment, threads=1: Large(parameters)
    main_loop.Engine = AskingEngine
    gossip_main()


def ask(member: GossipProcess) -> Event:
    """Make a node average SHARE of the model, and return the event with the time and the bytes that it took."""
    asked_at = time.time()
    (member.cwd / f"burst{member.process.pid}").touch()
    return member.wait_for("asked", PATIENCE_S, lambda event: event["t"] > asked_at)


def memory_mb(members: list[GossipProcess], field: str) -> int:
    """Return the largest value of a memory field of /proc/PID/status among the members, in MB."""
    text = "".join(Path(f"/proc/{each.process.pid}/status").read_text() for each in members)
    return round(max(map(int, re.findall(rf"{field}:\s+(\d+) kB", text))) * 1024 / 1e6)


def against_line(seconds: float, size: int) -> dict[str, float]:
    """Compare the time that `size` bytes took with their transfer time at the link's full rate."""
    ideal = size / LINE_BYTES_PER_S
    return {"bytes": size, "seconds": round(seconds, 2), "line_s": round(ideal, 2), "ratio": round(seconds / ideal, 2)}


def measure(members: list[GossipProcess], parameters: int, seconds: float) -> dict[str, Any]:
    """Let the nodes exchange at their own rate for `seconds`, then request the bursts, and return all metrics."""
    first, second = members
    time.sleep(seconds)
    began_at = first.all("fragment_given")[0]["t"]
    joined_at = second.all("state_received")[0]["t"]
    paced = since(first, "status", joined_at)
    asked = [ask(first) for _ in range(ASKED)]
    return {
        "parameters": parameters,
        "memory_mb": memory_mb(members, "VmRSS"),
        "memory_most_mb": memory_mb(members, "VmHWM"),
        "memory_allowed_mb": round(4.5 * 4e-6 * parameters + 300),
        "state": against_line(joined_at - began_at, since(second, "status", joined_at)[0]["bytes_received"]),
        "exchange": against_line(
            median(burst["seconds"] for burst in asked), median(burst["bytes"] for burst in asked)
        ),
        "paced_share_of_line": round(growth(paced, "bytes_sent") / LINE_BYTES_PER_S, 4),
        "step_s": round(median(status["step_s"] for status in paced), 3),
        "longest_gap_s": max(each.all("status")[-1]["longest_gap_s"] for each in members),
    }


def main() -> None:
    seconds = Option(30.0, "how long the nodes exchange at their own rate")
    given = ArgumentParser(__doc__, parameters=125_000_000, seconds=seconds, json=False).parse_args()
    with ExitStack() as stack, Lab() as lab:
        try:
            hosts = stack.enter_context(machines(2))
            cap = ()
            hosts.slow_down("100mbit", "62500b")
        except NoMachinesError as error:
            progress(f"{error}: both nodes run here, under an upload cap")
            hosts = [HERE, HERE]
            cap = ("--upload", "100 mbit/s")
        members = lab.swarm(SPEC, hosts, *cap, program=calling(gossip_with_large_model, given.parameters))
        found = measure(members, given.parameters, given.seconds)
    show(found, given.json)


if __name__ == "__main__":
    main_of(main)
