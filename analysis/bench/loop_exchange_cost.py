"""Measures the CPU time that a PyTorch member spends for each offer that it makes, answers and syncs included.

    python analysis/bench/loop_exchange_cost.py [--share 0.25] [--seconds 10] [--rounds 3] [--json]

Two members on this machine train the MLP of the race, with steps that are paced to 20 ms. Rounds alternate between the
same loops without gossip and in a swarm. The figures are medians over the rounds. *plain_steps_per_offer* is the
member's extra CPU time on all threads, divided by its offers and by the CPU time of a step without gossip.
"""

import contextlib
import json
import statistics
import time
from pathlib import Path

import torch
from torch import multiprocessing, nn

from gossip.rule import Rule
from gossip.swarm.mixing.warmup import warm_up
from harness.cli import ArgumentParser, Option, log_progress, print_result, run_script
from harness.grid import temporary_folder
from harness.live.torch_members import join_all

MEMBERS = 2
STEP_S = 0.02
BATCH = 64
SETTLING_SHARE = 0.4  # the time in which the pace settles before the measurement, relative to the measurement


def run_member(number: int, folder: Path, rule: Rule | None, seconds: float) -> None:
    """Train, alone if `rule` is None, and write the CPU seconds and the offers for each step into `folder`."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = torch.optim.SGD(model.parameters(), 0.05, 0.9, fused=True)
    inputs = torch.randn(20_000, 784)
    labels = (inputs @ torch.randn(784, 10)).argmax(1)
    torch.manual_seed(number)

    def train(duration_s: float) -> int:
        steps = 0
        ends_at = time.monotonic() + duration_s
        while (started_at := time.monotonic()) < ends_at:
            rows = torch.randint(len(inputs), (BATCH,))
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs[rows]), labels[rows]).backward()
            optimizer.step()
            steps += 1
            time.sleep(max(0.0, started_at + STEP_S - time.monotonic()))
        return steps

    joined = join_all(model, optimizer, number, MEMBERS, folder, rule=rule) if rule else contextlib.nullcontext()
    with joined as swarm:
        counts = swarm._trainer.replica.counts if swarm else None
        train(SETTLING_SHARE * seconds)
        cpu_before_s, offers_before = time.process_time(), counts.offers if counts else 0
        steps = train(seconds)
        cpu_s, offers = time.process_time() - cpu_before_s, (counts.offers if counts else 0) - offers_before
        (folder / f"{number}.json").write_text(json.dumps([cpu_s / steps, offers / steps]), encoding="utf-8")
        train(0.5)  # so that the peer ends its measurement in company


def measure(rule: Rule | None, seconds: float) -> tuple[float, float]:
    """Return a member's mean CPU seconds and offers for each step."""
    with temporary_folder() as folder:
        multiprocessing.start_processes(run_member, (folder, rule, seconds), MEMBERS, start_method="fork")
        cpu_s, offers = zip(*(json.loads(path.read_bytes()) for path in folder.glob("*.json")), strict=True)
    return statistics.fmean(cpu_s), statistics.fmean(offers)


def main() -> None:
    share = Option(0.25, "the share of the model that the rule asks for in each step; 0 for the default rule")
    args = ArgumentParser(__doc__, share=share, seconds=10.0, rounds=3, json=False).parse_args()
    rule = Rule(share_per_spread=10_000, share_max=args.share) if args.share else Rule()
    warm_up()
    rounds = []
    for number in range(args.rounds):
        log_progress(f"round {number + 1} of {args.rounds}")
        (plain_s, _), (member_s, offers) = measure(None, args.seconds), measure(rule, args.seconds)
        rounds.append(
            {
                "plain_ms_per_step": 1e3 * plain_s,
                "member_ms_per_step": 1e3 * member_s,
                "offers_per_step": offers,
                "plain_steps_per_offer": (member_s / plain_s - 1) / offers,
            }
        )
    medians = {name: statistics.median(figures[name] for figures in rounds) for name in rounds[0]}
    print_result(medians, args.json, [medians])


if __name__ == "__main__":
    run_script(main)
