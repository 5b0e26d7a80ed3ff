"""Compares the seconds of a simulated run with those of a live one, for both trainers and the default exchanges.

    python analysis/bench/simulated_seconds.py [--seconds 10] [--rounds 3] [--json]

Two members train on this machine, which needs two idle cores. The simulator is told only how long a step takes without
a swarm. The PyTorch loop either keeps its core *busy*, or is *paced* and mostly sleeps, as beside a GPU. The figures
are medians over the rounds.
"""

import statistics
import time
from functools import partial
from pathlib import Path

import torch
from torch import multiprocessing, nn

import gossip
import gossip.torch
from gossip.node.observe import read_events
from harness.cli import ArgumentParser, Option, log_progress, print_result, run_script
from harness.grid import temporary_folder
from harness.live.torch_members import join_all

MEMBERS = 2
BATCH = 64
PACED_STEP_S = 0.02


class Loop:
    """Trains the MLP of the race on random data. A step takes at least `step_s`."""

    def __init__(self, step_s: float) -> None:
        torch.set_num_threads(1)
        generator = torch.Generator().manual_seed(0)
        self.model = nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.02, 0.9)
        self._inputs = torch.randn(20_000, 784, generator=generator)
        self._labels = (self._inputs @ torch.randn(784, 10, generator=generator)).argmax(1)
        self._step_s = step_s

    def step(self, progress: float = 0.0) -> None:
        started_at = time.monotonic()
        rows = torch.randint(len(self._labels), (BATCH,))
        self.optimizer.zero_grad()
        nn.functional.cross_entropy(self.model(self._inputs[rows]), self._labels[rows]).backward()
        self.optimizer.step()
        if self._step_s:
            time.sleep(max(0.0, started_at + self._step_s - time.monotonic()))


def run_member(number: int, folder: Path, step_s: float, seconds: float) -> None:
    """Time steps alone, and then in a swarm. Write both times into `folder`."""
    loop = Loop(step_s)
    torch.manual_seed(number)
    loop.step()

    def seconds_per_step(duration_s: float) -> float:
        started_at, steps = time.monotonic(), 0
        while time.monotonic() < started_at + duration_s:
            loop.step()
            steps += 1
        return (time.monotonic() - started_at) / steps

    alone_s = seconds_per_step(seconds / 3)
    with join_all(loop.model, loop.optimizer, number, MEMBERS, folder):
        (folder / f"{number}.times").write_text(f"{alone_s} {seconds_per_step(seconds)}", encoding="utf-8")


def mean_step_s(run: gossip.Run) -> float:
    """Return a member's mean seconds for each step, from its first step to its last."""
    events = list(read_events(run.folder / "events.jsonl", names=("training", "settling")))
    started_at = {event["node"]: event["t"] for event in events if event["event"] == "training"}
    ends = [event for event in events if event["event"] == "settling"]
    return statistics.fmean((end["t"] - started_at[end["node"]]) / end["step"] for end in ends)


def pytorch_step_times(step_s: float, seconds: float) -> tuple[float, float, float]:
    """Return the seconds of a step alone, in a live swarm, and in a simulated one."""

    def make_member(number: int) -> gossip.sim.torch_loops.Member:
        loop = Loop(0.0)
        return loop.model, loop.optimizer, loop.step, lambda: 0.0

    with temporary_folder() as folder:
        multiprocessing.start_processes(run_member, (folder, step_s, seconds), MEMBERS, start_method="forkserver")
        times = [map(float, path.read_text(encoding="utf-8").split()) for path in folder.glob("*.times")]
        alone_s, live_s = map(statistics.fmean, zip(*times, strict=True))
        options = {"members": MEMBERS, "step_s": alone_s, "together": True, "folder": folder / "simulated"}
        run = gossip.torch.simulate(
            make_member, steps=round(MEMBERS * seconds / 3 / alone_s), scaling="none", **options
        )
        return alone_s, live_s, mean_step_s(run)


def built_in_step_times(preset: str, seconds: float) -> tuple[float, float, float]:
    """Return the seconds of a step alone, in a live swarm, and in a simulated one."""
    experiment = {"data": {"recipe": "mnist", "shards": MEMBERS}, "model": {"preset": preset}, "node": {"threads": 1}}

    def lasting(duration_s: float) -> dict[str, object]:
        return {"train.time": f"{duration_s:.1f} s", "train.batch": BATCH}

    with temporary_folder() as folder:
        alone = gossip.train(experiment, lasting(seconds / 2), nodes=1, folder=folder / "alone")
        live = gossip.train(experiment, lasting(seconds), nodes=MEMBERS, folder=folder / "live")
        alone_s = mean_step_s(alone)
        options = {"nodes": MEMBERS, "step_s": alone_s, "together": True, "folder": folder / "simulated"}
        return alone_s, mean_step_s(live), mean_step_s(gossip.simulate(experiment, lasting(3), **options))


def main() -> None:
    seconds = Option(10.0, "the length of a live run")
    args = ArgumentParser(__doc__, seconds=seconds, rounds=3, json=False).parse_args()
    cases = {f"built-in, {preset}": partial(built_in_step_times, preset) for preset in ("mlp", "lenet")}
    cases["PyTorch, busy"] = partial(pytorch_step_times, 0.0)
    cases["PyTorch, paced"] = partial(pytorch_step_times, PACED_STEP_S)
    multiprocessing.set_forkserver_preload(["gossip.torch", "torch._dynamo"])
    rows = []
    for name, measure in cases.items():
        log_progress(name)
        rounds = [measure(args.seconds) for _ in range(args.rounds)]
        alone_ms, live_ms, simulated_ms = (1e3 * statistics.median(times) for times in zip(*rounds, strict=True))
        ratio = statistics.median(simulated_s / live_s for _, live_s, simulated_s in rounds)
        rows.append(
            {"case": name, "alone_ms": alone_ms, "live_ms": live_ms, "simulated_ms": simulated_ms, "ratio": ratio}
        )
    print_result(rows, args.json, rows)


if __name__ == "__main__":
    run_script(main)
