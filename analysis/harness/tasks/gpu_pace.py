"""Runs two live members with a large model at a GPU's pace. bench/gpu_pace.py explains the figures."""

import contextlib
import json
import os
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any

import numpy as np
import psutil

from gossip.errors import GossipError
from gossip.util.atomic_files import write_atomically
from harness.live.lab import LOCALHOST, Lab
from harness.live.netlab import machines
from harness.live.processes import wait_until

WIDTH = 1000  # each tensor has a million values
PLAIN_STEPS = 10
WARM_UP_STEPS = 35  # in which the congestion windows grow, and the estimates of the costs settle
MEASURED_STEPS_MIN = 15
ALL_REDUCES = 3
TIMEOUT_S = 1800.0


class Loop:
    """A model of `millions` tensors, and steps that take about `step_s` seconds."""

    def __init__(self, number: int, millions: int, optimizer: str, device: str, step_s: float, seed: int) -> None:
        import torch

        torch.set_num_threads(1)
        self.device = torch.device(f"cuda:{number % torch.cuda.device_count()}" if device == "cuda" else device)
        torch.manual_seed(seed)
        layers = (torch.nn.Linear(WIDTH, WIDTH, bias=False, device=self.device) for _ in range(millions))
        self.model = torch.nn.Sequential(*layers)
        make = torch.optim.SGD if optimizer == "sgd" else torch.optim.AdamW
        self.optimizer = make(self.model.parameters(), 1e-4, **({"fused": True} if optimizer == "adam" else {}))
        torch.manual_seed(100 * seed + number + 1)
        self._noise = torch.randn(4 * WIDTH**2).to(self.device)
        self._turns = 4 if (optimizer, device) == ("adam", "cpu") else 1
        self._steps = 0
        self._work: Callable[[], object] = lambda: None
        self.run(2 * self._turns)
        spare_s = max(0.0, step_s - fmean(self.run(self._turns)))
        self._work = (lambda: time.sleep(spare_s)) if device == "cpu" else self._products(spare_s)

    def _products(self, seconds: float) -> Callable[[], object]:
        """Return a function that keeps the GPU busy for about that long, if it has it to itself."""
        matrix = self._noise.view(2 * WIDTH, -1)

        def multiply(count: int) -> float:
            began = time.perf_counter()
            float(sum((matrix @ matrix)[0, 0] for _ in range(count)))
            return time.perf_counter() - began

        count = max(1, round(20 * seconds / min(multiply(20), multiply(20))))
        return lambda: multiply(count)

    def run(self, steps: int) -> list[float]:
        """Make steps, and return their seconds."""
        import torch

        times = [time.perf_counter()]
        for _ in range(steps):
            self._steps += 1
            starts = torch.randint(3 * WIDTH**2, (len(self.model),)).tolist()
            for index, (tensor, start) in enumerate(zip(self.model.parameters(), starts, strict=True)):
                has_turn = (index + self._steps) % self._turns == 0
                tensor.grad = self._noise[start : start + WIDTH**2].view(WIDTH, WIDTH) if has_turn else None
            self._work()
            self.optimizer.step()
            times.append(time.perf_counter())
        return [end - start for start, end in pairwise(times)]


def meet(folder: Path, name: str, number: int, meanwhile: Callable[[], object] = lambda: time.sleep(0.02)) -> None:
    """Wait until both members have got here."""
    (folder / f"{name}.{number}").touch()
    while not (folder / f"{name}.{1 - number}").exists():
        meanwhile()


def gossip_figures(loop: Loop, number: int, ip: str, folder: Path, steps: int) -> dict[str, Any]:
    from gossip.swarm.mixing.warmup import warm_up
    from harness.live.torch_members import join

    warm_up()
    meet(folder, "ready", number)
    cpu_s = time.process_time()
    plain_s = fmean(loop.run(PLAIN_STEPS))
    plain_cpu_s = (time.process_time() - cpu_s) / PLAIN_STEPS
    process = psutil.Process()
    memory = peak_memory = process.memory_info().rss
    ticket = folder / "ticket"
    wait_until(lambda: number == 0 or ticket.exists(), TIMEOUT_S, "a ticket")
    began = time.perf_counter()
    swarm = join(loop.model, loop.optimizer, ticket.read_text() if number else "", ip, folder=folder / f"run{number}")
    join_s = time.perf_counter() - began
    if number == 0:
        write_atomically(ticket, swarm.ticket.encode())
    meet(folder, "joined", number, lambda: (swarm.members, time.sleep(0.02)))
    loop.run(WARM_UP_STEPS)

    def totals() -> tuple[float, ...]:
        replica = swarm._trainer.replica
        averaged = replica.counts.blocks_mixed / replica.store.blocks
        sent = swarm._node.call(lambda engine: engine._ledger.total_bytes("sent"))
        return averaged, sent, time.process_time(), swarm._trainer.exchange_cpu.loop_s

    before = totals()
    times = []
    for _ in range(steps):
        times += loop.run(1)
        peak_memory = max(peak_memory, process.memory_info().rss)
    averaged, sent, cpu_s, loop_s = (after - first for after, first in zip(totals(), before, strict=True))
    figures = {
        "period": steps / averaged if averaged else float("inf"),
        "step_over_plain": fmean(times) / plain_s,
        "longest": max(times) / plain_s,
        "loop_share": loop_s / sum(times),
        "cores": (cpu_s - steps * plain_cpu_s) / sum(times),
        "bytes_per_value": (peak_memory - memory) / len(loop.model) / WIDTH**2,
        "mbit_per_s": 8e-6 * sent / sum(times),
        "plain_s": plain_s,
        "join_s": join_s,
        "limit": swarm._node.call(lambda engine: int(engine.node.pacing.decision.limit)),
    }
    meet(folder, "measured", number, lambda: loop.run(1))
    return figures


def local_figures(loop: Loop, number: int, ip: str, folder: Path, steps: int) -> dict[str, Any]:
    import torch
    from torch import distributed

    interfaces = psutil.net_if_addrs().items()
    os.environ["GLOO_SOCKET_IFNAME"] = next(name for name, found in interfaces if any(ip == a.address for a in found))
    distributed.init_process_group("gloo", (folder / "store").as_uri(), world_size=2, rank=number)
    plain_s = fmean(loop.run(PLAIN_STEPS))
    tensors = [tensor.data for tensor in loop.model.parameters()]
    flat = torch.zeros(len(tensors), WIDTH, WIDTH, dtype=torch.float16)
    times = []
    for _ in range(ALL_REDUCES):
        distributed.barrier()
        began = time.perf_counter()
        for part, tensor in zip(flat, tensors, strict=True):
            part.copy_(tensor)
        distributed.all_reduce(flat)
        for part, tensor in zip(flat, tensors, strict=True):
            tensor.copy_(part).mul_(0.5)
        times.append(time.perf_counter() - began)
    return {"averaging_s": median(times), "plain_s": plain_s}


def member(number: int, ip: str, folder: str, method: str, steps: int, settings: dict[str, Any]) -> None:
    measure = gossip_figures if method == "gossip" else local_figures
    figures = measure(Loop(number, **settings), number, ip, Path(folder), steps)
    write_atomically(Path(folder, f"{number}.json"), json.dumps(figures).encode())
    os._exit(0)  # the run has no end


@contextlib.contextmanager
def two_hosts(line: str) -> Iterator[list[Any]]:
    if line == "unlimited":
        yield [LOCALHOST] * 2
        return
    with machines(2) as hosts:
        hosts.slow_down(line, "1mb" if line.startswith(("1000m", "1g")) else "200kb")
        yield hosts


def measure(line: str, method: str, steps: int, settings: dict[str, Any]) -> dict[str, Any]:
    """Return the second member's figures, with the worse member's step time."""
    with two_hosts(line) as hosts, Lab() as lab:
        members = [
            lab.call(f"member{number}", member, number, host.ip, str(lab.folder), method, steps, settings, host=host)
            for number, host in enumerate(hosts)
        ]
        results = [lab.folder / f"{number}.json" for number in range(2)]

        def are_done() -> bool:
            for process, result in zip(members, results, strict=True):
                if process.process.poll() is not None and not result.exists():
                    raise GossipError(process.diagnostics())
            return all(result.exists() for result in results)

        wait_until(are_done, TIMEOUT_S, "both members' figures")
        first, second = (json.loads(result.read_text()) for result in results)
    return second | {name: max(first[name], second[name]) for name in ("step_over_plain", "longest") if name in second}


def figures(
    seed: int,
    millions: int,
    optimizer: str,
    line: str = "unlimited",
    method: str = "gossip",
    device: str = "cpu",
    step_s: float | None = None,
    seconds: float = 20.0,
    lost_share: float = 0.1,
) -> dict[str, Any]:
    """Measure one row. Local SGD gets the period at which its steps take `lost_share` longer."""
    step_s = step_s or float(np.interp(millions, (25, 124, 500, 5000), (0.1, 0.4, 1.5, 15.0)))
    settings = {"millions": millions, "optimizer": optimizer, "device": device, "step_s": step_s, "seed": seed}
    measured = measure(line, method, max(MEASURED_STEPS_MIN, round(seconds / step_s)), settings)
    if method == "gossip":
        return measured
    period = measured["averaging_s"] / (lost_share * measured["plain_s"])
    return {"period": period, "step_over_plain": 1 + lost_share} | measured
