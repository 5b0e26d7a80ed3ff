"""Members fine-tune a language model on different texts, over slow connections: what does it cost, and gain?

    python analysis/bench/fine_tune.py [--lora] [--members 2] [--steps 40] [--lead 10] [--compare] [--model 350m]

Each member is a process with one thread in a network namespace, so this needs root. It runs the plain loop before it
joins and after it has left, at a learning rate of 0. With --lead, the first member makes so many steps before the
others join, and waits for them. --compare adds training alone, on pooled texts, and with DiLoCo at equal bytes.
DiLoCo's outer momentum lengthens its steps, and one text alone is overfitted sooner, so both get half of the rate.
The models 350m (GPT-2's shape) and 1b (bfloat16, stand-in steps) have random weights.

CPU times are per step. cpu_s is of all threads in the swarm, and loop_cpu_s the part of it that is the loop's own work.
Their ratio does not vary with the machine's speed, as that to plain_cpu_s does, but it leaves out cache misses.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import resource
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import psutil
import torch
from fine_tune_task import DEFAULT_MODEL, Learner, StandIn, Task, diloco, on_one_machine
from netlab import machines

import gossip.torch
from gossip.observe import read_events
from gossip.platforms.limits import available_cores

sys.path.append(str(Path(__file__).parents[1]))
from rows import record

PLAIN_STEPS = 5


def member(task: Task, number: int, ip: str, folder: Path) -> dict[str, Any]:
    def wait_for_all(stage: str) -> None:
        (folder / f"{stage}-{number}").touch()
        while len(list(folder.glob(f"{stage}-*"))) < task.members:
            time.sleep(0.05)

    def plain_cpu_s() -> float:
        began = time.process_time()
        for _ in range(PLAIN_STEPS):
            learner.step(1.0)
        return (time.process_time() - began) / PLAIN_STEPS

    learner, ticket = (StandIn if task.model == "1b" else Learner)(task, [number]), folder / "ticket"
    learner.step(1.0)
    found: dict[str, Any] = {"loss_before": learner.loss()}
    wait_for_all("loaded")
    plain_s, found["plain_gb"] = plain_cpu_s(), _peak_gb()
    for state in learner.optimizer.state.values():
        for each in state.values():
            each.zero_()
    if number:
        wait_for_all("founded")
    began, run = time.monotonic(), folder / f"run{number}"
    given = learner.model, learner.optimizer, ticket.read_text() if number else ""
    with gossip.torch.join(*given, steps=task.steps * task.members, listen=f"tcp://{ip}:7700", folder=run) as swarm:
        found |= {"join_s": time.monotonic() - began, "join_mb": psutil.net_io_counters().bytes_recv / 1e6}
        if not number:
            for _ in range(task.lead):
                learner.step(swarm.progress)
            ticket.write_text(swarm.ticket)
            wait_for_all("founded")
        wait_for_all("joined")
        found["loss_joined"] = learner.loss()
        wait_for_all("evaluated")
        steps, began, learner.cpu_s = 0, time.process_time(), 0.0
        while not swarm.is_over:
            learner.step(swarm.progress)
            if (steps := steps + 1) % 10 == 0 and not number:
                print(f"{swarm.progress:.0%} of the run", file=sys.stderr, flush=True)
        found |= {"steps": steps, "cpu_s": (time.process_time() - began) / steps, "loop_cpu_s": learner.cpu_s / steps}
        began, found["mb_before_end"] = time.monotonic(), psutil.net_io_counters().bytes_sent / 1e6
    found |= {"end_s": time.monotonic() - began, "gb": _peak_gb(), "mb": psutil.net_io_counters().bytes_sent / 1e6}
    digest = hashlib.sha256()
    for each in learner.trained:
        digest.update(each.data.view(torch.uint8).numpy().data)
    mixed = [each for each in read_events(run / "events.jsonl") if each["event"] == "exchange_mixed"]
    found |= {key: sum(each[key] for each in mixed) for key in ("blocks", "blocks_failed")}
    return found | {
        "digest": digest.hexdigest()[:8],
        "loss": learner.loss(),
        "plain_cpu_s": (plain_s + plain_cpu_s()) / 2,
    }


def _peak_gb() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9


def swarm_of(task: Task, line: str) -> list[dict[str, Any]]:
    """What each member has found."""
    with tempfile.TemporaryDirectory() as folder, machines(task.members) as hosts:
        hosts.slow_down(line, "30kb")
        command = "env", "HF_HUB_OFFLINE=1", sys.executable, __file__, "--member"
        started = [
            subprocess.Popen([*host.prefix, *command, json.dumps([task, number, host.ip, folder])])
            for number, host in enumerate(hosts)
        ]
        while any(codes := [each.poll() for each in started]) or None in codes:
            if any(codes):
                raise SystemExit("a member has failed: see above")
            time.sleep(0.5)
        return [json.loads(Path(folder, f"{number}.json").read_text()) for number in range(task.members)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=DEFAULT_MODEL, help="from the Hugging Face Hub, or 350m or 1b")
    parser.add_argument("--lora", action="store_true")
    parser.add_argument("--members", type=int, choices=[2, 3], default=2)
    parser.add_argument("--steps", type=int, default=40, help="of each member")
    parser.add_argument("--batch", type=int, default=1, help="pieces of 32 tokens")
    parser.add_argument("--rate", type=float, help="5e-5, or 1e-3 with --lora")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--lead", type=int, default=0)
    parser.add_argument("--line", default="10mbit")
    parser.add_argument("--compare", action="store_true")
    parser.add_argument("--member", type=json.loads, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.member:
        fields, number, ip, folder = given.member
        Path(folder, f"{number}.json").write_text(json.dumps(member(Task(*fields), number, ip, Path(folder))))
        return
    given.rate = given.rate or (1e-3 if given.lora else 5e-5)
    task = Task(*(getattr(given, name) for name in Task._fields))

    def show(method: str, figures: dict[str, Any]) -> None:
        kind: Any = "live" if method == "gossip" else "simulated"
        record("fine_tune", kind, {"task": task._asdict(), "line": given.line, "method": method, **figures})
        print(
            method,
            *(f"{k} {round(v, 3) if isinstance(v, float) else v}" for k, v in figures.items()),
            sep="  ",
            flush=True,
        )

    Learner(
        task._replace(model=DEFAULT_MODEL) if task.model in ("350m", "1b") else task, [0]
    )  # members cannot download
    for each in (members := swarm_of(task, given.line)):
        show("gossip", each)
    if given.compare:
        sent, before = 1e6 * sum(each["mb"] for each in members) / task.members, members[0]["loss_before"]
        with ProcessPoolExecutor(min(2, available_cores()), get_context("spawn")) as pool:
            half, everybody = task._replace(rate=task.rate / 2), range(task.members)
            runs = {
                "diloco, half rate": pool.submit(diloco, half, sent, 0.7, 0.9),
                "diloco, no outer momentum": pool.submit(diloco, task, sent, 1.0, 0.0),
                "pooled": pool.submit(on_one_machine, task, everybody),
                "pooled, half rate": pool.submit(on_one_machine, half, everybody),
                **{f"alone {n}, half rate": pool.submit(on_one_machine, half, [n]) for n in everybody},
            }
            for method, run in runs.items():
                show(method, {"loss": run.result()})
        pooled = min(run.result() for method, run in runs.items() if method.startswith("pooled"))
        gain = (before - max(each["loss"] for each in members)) / (before - pooled)
        print(f"gossip has {gain:.0%} of the gain on pooled texts")


if __name__ == "__main__":
    main()
