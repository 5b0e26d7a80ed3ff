"""Measures the loss, traffic, memory and CPU time of members that fine-tune a language model over slow links.

    python analysis/bench/fine_tune.py [--lora] [--members 2] [--steps 40] [--lead 10] [--model 350m] [--bits 0.025]

Each member is a process with one thread in a network namespace, so this needs root. As a baseline, each member times
the plain training loop before it joins and after it has left, at a learning rate of 0. With --lead, the first member
makes that many steps before the others join, and waits for them. The models 350m (GPT-2's shape) and 1b (bfloat16,
whose steps only add noise) have random weights.

CPU times are per step. cpu_s covers all of a member's threads while it is in the swarm, and loop_cpu_s only the
training loop's own work. Unlike cpu_s / plain_cpu_s, cpu_s / loop_cpu_s is not affected by drift in the machine's
speed, but it leaves out the cache misses that gossip causes.
"""

from pathlib import Path

from harness.cli import ArgumentParser, Option, report, run_script
from harness.tasks.fine_tuning import DEFAULT_MODEL, Task
from harness.tasks.large_models import run_swarm


def main() -> None:
    args = ArgumentParser(
        __doc__,
        model=Option(DEFAULT_MODEL, "from the Hugging Face Hub, or 350m or 1b"),
        lora=False,
        members=Option(2, choices=[2, 3]),
        steps=Option(40, "steps per member"),
        batch=Option(1, "sequences of 32 tokens in a step"),
        rate=Option(None, "learning rate [5e-5, or 1e-3 with --lora]", type=float),
        seed=1,
        lead=0,
        bits=Option(0.0, "cap the upload at this many bits per parameter and plain step"),
        line=Option("10mbit", "bandwidth of each link"),
    ).parse_args()
    if Path(args.model).is_dir():  # members have another working directory
        args.model = str(Path(args.model).absolute())
    args.rate = args.rate or (1e-3 if args.lora else 5e-5)
    report(run_swarm(Task(*(getattr(args, name) for name in Task._fields)), args.line))


if __name__ == "__main__":
    run_script(main)
