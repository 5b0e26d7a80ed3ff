"""Fine-tunes a language model in live members on slow links, for bench/fine_tune.py.

Each member is a process with one thread in a network namespace, so this needs root. As a baseline, each member times
the plain training loop before it joins and after it has left, at a learning rate of 0.
"""

import hashlib
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import torch

import gossip.torch
from gossip.node.observe import read_events
from harness.live.lab import Lab, function_command
from harness.live.netlab import machines
from harness.tasks.fine_tuning import Learner, SyntheticLearner, Task
from harness.usage import peak_mb

# The number of steps over which the plain loop, without gossip, is timed.
PLAIN_STEPS = 5


def run_member(fields: list[Any], number: int, ip: str) -> dict[str, Any]:
    """Train as member `number` in this process, and return its metrics. `fields` are the values of a `Task`."""
    task = Task(*fields)
    folder = Path()

    def wait_for_all(stage: str) -> None:
        (folder / f"{stage}-{number}").touch()
        while len(list(folder.glob(f"{stage}-*"))) < task.members:
            time.sleep(0.05)

    def plain_cpu_s() -> float:
        start_time = time.process_time()
        for _ in range(PLAIN_STEPS):
            learner.step(1.0)
        return (time.process_time() - start_time) / PLAIN_STEPS

    learner = (SyntheticLearner if task.model == "1b" else Learner)(task, [number])
    ticket = folder / "ticket"
    learner.step(1.0)  # the argument is the run's progress; at 1.0 the learning rate is 0
    metrics: dict[str, Any] = {"loss_before": learner.loss()}
    wait_for_all("loaded")
    plain_s = plain_cpu_s()
    metrics["plain_gb"] = peak_mb() / 1e3
    for state in learner.optimizer.state.values():
        for tensor in state.values():
            tensor.zero_()
    if number > 0:
        wait_for_all("founded")
    start_time = time.monotonic()
    run = folder / f"run{number}"
    join_args = learner.model, learner.optimizer, ticket.read_text() if number else ""
    cap = task.bits / 8 * sum(parameter.numel() for parameter in learner.trainable_parameters) / plain_s
    options = {"listen": f"tcp://{ip}:7700", "folder": run, "upload": f"{cap:.0f} B/s" if cap else ""}
    with gossip.torch.join(*join_args, steps=task.steps * task.members, scaling="none", **options) as swarm:
        metrics |= {"join_s": time.monotonic() - start_time, "join_mb": psutil.net_io_counters().bytes_recv / 1e6}
        if number == 0:
            for _ in range(task.lead):
                learner.step(swarm.progress)
            ticket.write_text(swarm.ticket)
            wait_for_all("founded")
        wait_for_all("joined")
        metrics["loss_joined"] = learner.loss()
        wait_for_all("evaluated")
        steps = 0
        start_time = time.process_time()
        learner.cpu_s = 0.0
        while not swarm.is_over:
            learner.step(swarm.progress)
            steps += 1
            if steps % 10 == 0 and number == 0:
                print(f"{swarm.progress:.0%} of the run", file=sys.stderr, flush=True)
        metrics |= {
            "steps": steps,
            "cpu_s": (time.process_time() - start_time) / steps,
            "loop_cpu_s": learner.cpu_s / steps,
        }
        start_time = time.monotonic()
        metrics["mb_before_end"] = psutil.net_io_counters().bytes_sent / 1e6
    metrics |= {
        "end_s": time.monotonic() - start_time,
        "gb": peak_mb() / 1e3,
        "mb": psutil.net_io_counters().bytes_sent / 1e6,
    }
    digest = hashlib.sha256()
    for parameter in learner.trainable_parameters:
        digest.update(parameter.data.view(torch.uint8).numpy().data)
    exchanges = [event for event in read_events(run / "events.jsonl") if event["event"] == "exchange_mixed"]
    metrics |= {key: sum(event[key] for event in exchanges) for key in ("blocks", "blocks_failed")}
    return metrics | {
        "digest": digest.hexdigest()[:8],
        "loss": learner.loss(),
        "plain_cpu_s": (plain_s + plain_cpu_s()) / 2,
    }


def run_swarm(task: Task, bandwidth: str) -> list[dict[str, Any]]:
    """Run each member in a network namespace with the given bandwidth, and return each member's metrics."""
    Learner(Task() if task.model in ("350m", "1b") else task, [0])  # download the model; members are offline
    with machines(task.members) as hosts, Lab() as lab:
        hosts.slow_down(bandwidth, "30kb")
        children = [
            lab.start(
                f"m{number}", host=host, program=function_command(run_member, task, number, host.ip), HF_HUB_OFFLINE="1"
            )
            for number, host in enumerate(hosts)
        ]
        progress = lab.enter_context(children[0].err.open())
        while True:
            # `result` raises immediately for a failed member. The others would wait for that member forever.
            results = [child.result() for child in children if child.process.poll() is not None]
            if len(results) == task.members:
                return results
            sys.stderr.write(progress.read())
            time.sleep(0.5)
