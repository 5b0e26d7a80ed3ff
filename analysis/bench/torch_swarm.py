"""Compares gossip with local SGD and DiLoCo on four machines that train a small transformer over slow links.

    python analysis/bench/torch_swarm.py [--json] [--text GOSSIP_DATA/text/tinyshakespeare.txt] [--lines 10mbit 100mbit]
        [--methods gossip local-64 diloco-100 diloco4-100] [--rates 0.002] [--split mixed parts] [--steps 500]
        [--target 2.3] [--kill] [--until-target]

Each machine is a network namespace whose link has the bandwidth --lines in each direction, and a worker there has one
thread. The model has about a million parameters and trains with AdamW; the optimizer state is local to each worker.

    gossip       gossip.torch.join, with default settings; gossip-0.2 with a cap of 0.2 mbit/s on what it sends
    local-H      all parameters are averaged every H steps (local SGD), over gloo
    diloco-H     the same, with Nesterov momentum on the averaged change (Douillard et al. 2023, arXiv:2311.08105)
    diloco4-H    DiLoCo with 4 bits per value on the link
    sparse-H     SparseLoCo: the largest 3 % of what has changed, with error feedback (harness/rivals/sparse_loco.py)

A method may name a learning rate of its own, in place of --rates: sparse-15@0.008.

With "mixed" every worker samples from the whole text, and with "parts" from its own quarter. *seconds* is the time from
the first step until every worker's model has a loss of --target on held-out text. *MB* is what a machine has sent
by then, packet headers included. With --kill the last worker is killed after a third of its steps. With --until-target
a run ends as soon as both values are known.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import time
from argparse import Namespace
from pathlib import Path
from typing import Any

import _paths  # noqa: F401

from harness.cli import ArgumentParser, Option, report, run_script, subset_option
from harness.live.lab import SHAKESPEARE, Lab, printed_json
from harness.live.netlab import machines
from harness.live.processes import GossipProcess
from harness.live.timed_run import Curve, bytes_between, record_traffic

WORKERS = 4
EVALUATIONS = 40
RUN_TIMEOUT_S = 900.0


def run_worker(number: int, ips: list[str], method: str, rate: float, split: str, text: str, steps: int) -> None:
    """Train as worker `number` in this process, and print the held-out loss EVALUATIONS times."""
    from torch import distributed

    from harness.live.torch_members import join_all
    from harness.rivals.torch_rounds import Rival
    from harness.tasks.torch_text import Member, single_text_task

    def evaluate(step: int) -> None:
        print(json.dumps({"t": time.time(), "step": step, "loss": member.loss()}), flush=True)

    member = Member(single_text_task(Path(text), split, len(ips)), [number], rate)
    if method.startswith("gossip"):
        cap = method.partition("-")[2]
        options = {"ip": ips[number], "steps": steps * len(ips), "upload": cap and f"{cap} mbit/s"}
        rival = None
        swarm_context = join_all(member.model, member.optimizer, number, len(ips), Path(), **options)
    else:
        rival = Rival(method, member.model)
        swarm_context = contextlib.nullcontext()
        distributed.init_process_group("gloo", f"tcp://{ips[0]}:29500", rank=number, world_size=len(ips))
    with swarm_context as swarm:
        evaluate(0)
        for step in range(1, steps + 1):
            member.step()
            if rival and step % rival.period == 0:
                rival.round_over_gloo()
            if step % max(1, steps // EVALUATIONS) == 0:
                evaluate(step)
            if swarm and swarm.is_over:
                break
    evaluate(steps)


def current_metrics(workers: list[GossipProcess], sent: Curve, target: float) -> dict[str, Any]:
    """Return the run's metrics so far. "seconds" and "mb" are None until all workers have reached the target loss.

    "mb_whole" is the traffic of the whole run so far, whether or not the target was reached.
    """
    curves = [printed_json(worker) for worker in workers]
    row = {"loss": None, "seconds": None, "mb": None}
    if not all(curves):
        return row | {"errors": "\n".join(worker.err.read_text()[-600:] for worker in workers)}
    start_time = min(curve[0]["t"] for curve in curves)
    loss = max(curve[-1]["loss"] for curve in curves)
    row |= {"loss": round(loss, 3), "mb_whole": round(bytes_between(sent, start_time, time.time()) / 1e6, 2)}
    target_points = [next((point for point in curve if point["loss"] <= target), None) for curve in curves]
    if all(target_points):
        end, steps = (max(point[key] for point in target_points) for key in ("t", "step"))
        row |= {
            "seconds": round(end - start_time, 1),
            "steps": steps,
            "mb": round(bytes_between(sent, start_time, end) / 1e6, 2),
        }
    return row


def measure(bandwidth: str, split: str, method: str, rate: float, args: Namespace) -> dict[str, Any]:
    with machines(WORKERS) as hosts, record_traffic(hosts) as sent, Lab() as lab:
        hosts.slow_down(bandwidth, "20kb")
        job = [host.ip for host in hosts], method, rate, split, str(args.text.absolute()), args.steps
        workers = [lab.call(f"w{number}", run_worker, number, *job, host=host) for number, host in enumerate(hosts)]
        victim = workers.pop() if args.kill else None
        deadline = time.monotonic() + RUN_TIMEOUT_S
        while any(worker.process.poll() is None for worker in workers) and time.monotonic() < deadline:
            if victim and any(point["step"] > args.steps / 3 for point in printed_json(victim)):
                victim.close()
            if args.until_target and current_metrics(workers, sent, args.target)["seconds"] is not None:
                break
            time.sleep(0.2)
        return {"method": method, "rate": rate, "split": split, "line": bandwidth} | current_metrics(
            workers, sent, args.target
        )


def main() -> None:
    args = ArgumentParser(
        __doc__,
        json=False,
        text=SHAKESPEARE,
        lines=Option(["10mbit", "100mbit"], "link bandwidths"),
        methods=["gossip", "local-64", "diloco-100", "diloco4-100"],
        split=subset_option(["mixed", "parts"]),
        rates=[0.002],
        steps=Option(500, "steps per worker"),
        target=2.3,
        kill=False,
        until_target=False,
    ).parse_args()
    methods_and_rates = []
    for entry in args.methods:
        method, _, fixed_rate = entry.partition("@")
        rates = [float(fixed_rate)] if fixed_rate else args.rates
        methods_and_rates += [(method, rate) for rate in rates]
    runs = itertools.product(args.lines, args.split, methods_and_rates)
    report(
        (measure(bandwidth, split, method, rate, args) for bandwidth, split, (method, rate) in runs),
        args.json,
        key=None,
    )


if __name__ == "__main__":
    run_script(main)
