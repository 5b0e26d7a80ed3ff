"""Runs nights of spot machines, live: members and whole swarms get SIGKILL or SIGTERM, and return in random order.

    python analysis/bench/spot_night.py [--json] [--seeds 1 2] [--programs torch] [--checkpoints own] [--keep FOLDER]

The members are `gossip run` processes on loopback, and some return with a wiped disk. A night takes a few minutes,
and little CPU. The script exits with an error if a figure misses its limit:

    models       the number of different final models; 1
    loss_ratio   the final loss over the recipe's on one machine; at most 1.1
    unearned     the most that a member's progress was ahead of its weights, as a share of the run; at most 0.08
    lost_s       the most training that a total outage has cost; one interval between saves (5 s), and 1.5 s in which
                 the peers' steps are still being counted, or more on an overloaded machine
"""

import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gossip.swarm.mixing.warmup import warm_up
from harness.cli import ArgumentParser, Option, log_progress, report, run_script, subset_option
from harness.live.lab import Lab
from harness.live.spot_night import PROGRAMS, Night, Plan


def main() -> None:
    args = ArgumentParser(
        __doc__,
        json=False,
        seeds=[1],
        programs=subset_option(PROGRAMS),
        checkpoints=subset_option(["none", "own"], "whether the program also saves and resumes by itself"),
        members=Option(3, choices=range(2, 9)),
        keep=Option(None, "a new folder in which to keep the members' output and run folders", type=Path),
    ).parse_args()
    warm_up(lambda: log_progress("compiling kernels"))  # or each member would
    replays: list[str] = []

    def nights() -> Iterator[dict[str, Any]]:
        for seed, program, checkpoints in itertools.product(args.seeds, args.programs, args.checkpoints):
            options = f"--seeds {seed} --programs {program} --checkpoints {checkpoints} --members {args.members}"
            log_progress(f"night {options}")
            folder = args.keep and args.keep.absolute() / f"{program}-{checkpoints}-{seed}"
            if folder:
                folder.mkdir(parents=True)
            plan = Plan(seed=seed, program=program, has_own_checkpoints=checkpoints == "own", members=args.members)
            with Lab(folder) as lab:
                figures = Night(lab, plan, lambda line: log_progress(f"  {line}")).run()
            if figures["failed"]:
                replays.append(f"failed; for the same faults: python analysis/bench/spot_night.py {options}")
            yield {"seed": seed, "program": program, "checkpoints": checkpoints} | figures

    report(nights(), args.json)
    if replays:
        sys.exit("\n".join(replays))


if __name__ == "__main__":
    run_script(main)
