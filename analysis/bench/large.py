"""Measures memory, exchange time and join time for two nodes with 125 million parameters on a 100 mbit/s link.

    python analysis/bench/large.py [--parameters 125000000] [--json]

Starts `gossip node` twice in network namespaces. Without root, both run on loopback under an upload cap. The model has
a gradient of only noise and weight decay, so a step costs little more than the optimizer's pass over all parameters.
The second node joins the first one, which keeps training. Then both exchange at their own rate for --seconds. Then the
first node is told to average a tenth of the model, which is seven exchanges of the largest size, with up to four in
flight.

    memory_most_mb   peak resident memory of the larger node; the parameters, gradient, momentum and a reference copy of
                     the parameters take four times the model's size
    state            time for the second node to download and verify the model, relative to its transfer time
    exchange         time from the request to average until the last answer is applied, relative to the offers' transfer
                     time
    longest_gap_s    the longest time from the end of one step to the end of the next

Transfer time is what the bytes need at 100 mbit/s. The rate that the nodes choose is reported separately: it starts
with 32 kB in flight, and uses a quarter of the link in the first minute.
"""

import os
import re
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from gossip.__main__ import main as gossip_main
from gossip.builtin.live import node
from gossip.codec.offer import offer_blocks_max
from gossip.kernels.blocks import BLOCK
from gossip.node import main_loop
from gossip.node.evaluation import Evaluation
from gossip.node.history import Event
from gossip.swarm.engine import Engine
from gossip.swarm.protocol.exchanging.config import DEFAULTS
from gossip.swarm.protocol.exchanging.exchange import OPEN_MAX
from gossip.swarm.protocol.interface import events as ev
from harness.cli import ArgumentParser, Option, log_progress, print_result, run_script
from harness.live.lab import LOCALHOST, TIMEOUT_S, Lab, counter_rate, events_since, function_command
from harness.live.netlab import NoMachinesError, machines
from harness.live.processes import GossipProcess

LINK_BYTES_PER_S = 12_500_000
SHARE = 0.1  # fraction of the model that one burst of exchanges averages
BURSTS = 9  # the median over these bursts is reported
# The most blocks in one exchange. It is slightly below the protocol's limit for 4-bit offers, because the engine takes
# a fraction of the model and rounds the number of blocks up.
OFFER_BLOCKS_MAX = offer_blocks_max(4, False) - 3
GRADIENT_PARTS = 16  # each step computes only one of this many parts of the gradient
WEIGHT_DECAY = 0.02  # keeps the models as close to each other as if they trained on the same data
NOISE = 1e-3
SPEC = {"model.preset": "mlp", "train.samples": 10**9, "node.threads": 1}


class NoiseModel:
    """A model without data, whose gradient is noise. A step costs little more than the optimizer's update."""

    def __init__(self, dim: int) -> None:
        self.dim = dim
        self._rng = np.random.default_rng()
        self._noise = NOISE * self._rng.standard_normal(dim // GRADIENT_PARTS + 4096, np.float32)
        self._steps = 0

    def init(self, seed: int) -> np.ndarray:
        x = np.random.default_rng(seed).random(self.dim, np.float32)
        x -= 0.5
        x *= 0.1
        return x

    def loss_and_grad(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray, gradient: np.ndarray) -> float:
        size = self.dim // GRADIENT_PARTS
        shift = int(self._rng.integers(4096))
        part = slice(self._steps % GRADIENT_PARTS * size, (self._steps % GRADIENT_PARTS + 1) * size)
        np.multiply(x[part], np.float32(WEIGHT_DECAY), out=gradient[part])
        gradient[part] += self._noise[shift : shift + size]
        self._steps += 1
        return 1.0

    def evaluate(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray) -> Evaluation:
        return Evaluation(1.0, 0.5, labels)

    def use_threads(self, count: int) -> None:
        """Do nothing: this model always uses one thread."""


class BurstEngine(Engine):
    """An engine that exchanges SHARE of the model as fast as possible whenever a file "burst<pid>" appears.

    This bypasses pacing, which would spread the exchanges over time, so that only their own duration is measured.
    """

    _blocks_left = 0
    _burst_started_at = 0.0
    _open_exchanges: dict[int, int] = {}  # noqa: RUF012  the number of blocks of each open exchange, by its id
    _burst_bytes = 0

    def tick_if_due(self) -> None:
        super().tick_if_due()
        request = Path(f"burst{os.getpid()}")
        if not self._blocks_left and request.exists():
            request.unlink()
            self._blocks_left = int(SHARE * self.node.settings.parameters / BLOCK)
            self._burst_started_at = self._now
            self._burst_bytes = 0
        self._begin_exchanges()

    def handle(self, event: ev.Input) -> None:
        super().handle(event)
        if isinstance(event, ev.OfferReady) and event.exchange_id in self._open_exchanges:
            self._burst_bytes += len(event.body or b"")
        elif isinstance(event, ev.Mixed) and self._open_exchanges.pop(event.exchange_id, 0):
            self._blocks_left = max(0, self._blocks_left - event.blocks)
            if not self._blocks_left:
                # The event "asked" reports that the requested burst is complete.
                self._observe("asked", {"seconds": self._now - self._burst_started_at, "bytes": self._burst_bytes})

    def _begin_exchanges(self) -> None:
        exchanges = self.node.exchanges
        self._open_exchanges = {
            exchange_id: size
            for exchange_id, size in self._open_exchanges.items()
            if exchanges.offered_fraction(exchange_id) is not None
        }
        while (unoffered_blocks := self._blocks_left - sum(self._open_exchanges.values())) > 0:
            blocks = min(OFFER_BLOCKS_MAX, unoffered_blocks)
            share = blocks * BLOCK / self.node.settings.parameters
            peer, *_ = self.node.links.up
            effects = exchanges.begin(peer, share, 0.0, self._now, slots=OPEN_MAX)
            picks = [effect for effect in effects if isinstance(effect, ev.PickBlocks)]
            if not picks:
                return  # the maximum number of exchanges is already in flight
            self._open_exchanges = self._open_exchanges | {pick.exchange_id: blocks for pick in picks}
            self._execute_effects(effects)

    @property
    def _now(self) -> float:
        return self._clock.now()


def gossip_with_large_model(parameters: int) -> None:
    """Run the `gossip` command with `NoiseModel` in place of the experiment's model."""
    # The timeout adapts to the earlier, small exchanges, so it would be too short for exchanges of 0.9 MB.
    object.__setattr__(DEFAULTS.deadlines, "min_s", 5.0)  # a live node has no option for this
    node.build_experiment_model = lambda experiment, threads=1: NoiseModel(parameters)
    main_loop.Engine = BurstEngine
    gossip_main()


def request_burst(member: GossipProcess) -> Event:
    """Make a node average SHARE of the model, and return the event with the time and the bytes that it took."""
    requested_at = time.time()
    (member.cwd / f"burst{member.process.pid}").touch()
    return member.wait_for("asked", TIMEOUT_S, lambda event: event["t"] > requested_at)


def memory_mb(members: list[GossipProcess], field: str) -> int:
    """Return the largest value of a memory field of /proc/PID/status among the members, in MB."""
    text = "".join(Path(f"/proc/{member.process.pid}/status").read_text() for member in members)
    return round(max(map(int, re.findall(rf"{field}:\s+(\d+) kB", text))) * 1024 / 1e6)


def compare_with_link(seconds: float, size: int) -> dict[str, float]:
    """Compare the time that `size` bytes took with their transfer time at the link's full rate ("line_s")."""
    ideal = size / LINK_BYTES_PER_S
    return {"bytes": size, "seconds": round(seconds, 2), "line_s": round(ideal, 2), "ratio": round(seconds / ideal, 2)}


def measure(members: list[GossipProcess], parameters: int, seconds: float) -> dict[str, Any]:
    """Let the nodes exchange at their own rate for `seconds`, then request the bursts, and return all metrics."""
    first, second = members
    time.sleep(seconds)
    began_at = first.all("fragment_given")[0]["t"]
    joined_at = second.all("state_received")[0]["t"]
    statuses = events_since(first, "status", joined_at)
    bursts = [request_burst(first) for _ in range(BURSTS)]
    return {
        "parameters": parameters,
        "memory_mb": memory_mb(members, "VmRSS"),
        "memory_most_mb": memory_mb(members, "VmHWM"),
        "memory_allowed_mb": round(4.5 * 4e-6 * parameters + 300),
        "state": compare_with_link(
            joined_at - began_at, events_since(second, "status", joined_at)[0]["bytes_received"]
        ),
        "exchange": compare_with_link(
            median(burst["seconds"] for burst in bursts), median(burst["bytes"] for burst in bursts)
        ),
        # The fraction of the link's bandwidth that the first node used before the bursts, at its own exchange rate.
        "paced_share_of_line": round(counter_rate(statuses, "bytes_sent") / LINK_BYTES_PER_S, 4),
        "step_s": round(median(status["step_s"] for status in statuses), 3),
        "longest_gap_s": max(member.all("status")[-1]["longest_gap_s"] for member in members),
    }


def main() -> None:
    seconds = Option(30.0, "how long the nodes exchange at their own rate")
    args = ArgumentParser(__doc__, parameters=125_000_000, seconds=seconds, json=False).parse_args()
    with ExitStack() as stack, Lab() as lab:
        try:
            hosts = stack.enter_context(machines(2))
            cap = ()
            hosts.slow_down("100mbit", "62500b")
        except NoMachinesError as error:
            log_progress(f"{error}: both nodes run here, under an upload cap")
            hosts = [LOCALHOST, LOCALHOST]
            cap = ("--upload", "100 mbit/s")
        members = lab.swarm(SPEC, hosts, *cap, program=function_command(gossip_with_large_model, args.parameters))
        metrics = measure(members, args.parameters, args.seconds)
    print_result(metrics, args.json)


if __name__ == "__main__":
    run_script(main)
