"""Are live nodes as much sooner as simulated ones? Real processes whose steps are stretched, so that two cores suffice.

    python analysis/bench/live_speedup.py SPEC --samples 170000 [--nodes 4] [--step 20ms] [--seeds 1 2 3]

The swarm trains on --samples, live and simulated. Its speed-up is the time in which one simulated node reaches the same
mean accuracy, over the swarm's time. A stretched step sleeps for what is left of --step, and reports all of it as CPU
time. Exchanges add to that, as they would on a slower machine.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import gossip
from gossip.spec.units import seconds_of
from gossip.training import trainer

sys.path.append(str(Path(__file__).parents[1]))
from time_to_accuracy import GOSSIP, Swarm, WholeRuns


def stretch_steps(step_s: float) -> None:
    """In this process, from now on."""
    step, slept_s = trainer.Trainer.step, 0.0

    def stretched(self: trainer.Trainer) -> float:
        nonlocal slept_s
        began = time.monotonic()
        loss = step(self)
        left_s = max(0.0, began + step_s - time.monotonic())
        time.sleep(left_s)
        slept_s += left_s
        return loss

    mock.patch.object(trainer.Trainer, "step", stretched).start()
    mock.patch.object(trainer, "thread_time", lambda: time.thread_time() + slept_s).start()


def figures(options: argparse.Namespace, step_s: float, seed: int, is_live: bool) -> tuple[float, float, float]:
    """(seconds, accuracy, MB that a node sends) of one run."""
    changes = {"seed": seed, "train.samples": options.samples, "data.shards": options.nodes}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if is_live:  # Python imports sitecustomize at the start of each node
            (folder / "sitecustomize.py").write_text(f"import live_speedup\nlive_speedup.stretch_steps({step_s})\n")
            with mock.patch.dict(os.environ, PYTHONPATH=os.pathsep.join([name, str(Path(__file__).parent.resolve())])):
                run = gossip.train(options.spec, changes, nodes=options.nodes, folder=folder / "run")
        else:
            run = gossip.simulate(
                options.spec, changes, nodes=options.nodes, seed=seed, step_s=step_s, together=True,
                folder=folder / "run", speed_spread=1.0,
            )  # fmt: skip
    sent = statistics.fmean(node["bytes_sent"] for node in run.nodes) / 1e6
    found = run.result["seconds"], run.result["accuracy_of_mean_model"], sent
    print(f"seed {seed}, {'live' if is_live else 'simulated'}: {found}", file=sys.stderr)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("spec", type=Path)
    parser.add_argument("--samples", type=int, required=True, help="of the whole swarm")
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--step", default="20ms", metavar="TIME")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--keep", type=Path, metavar="FILE", help="of finished runs, as for speedup.py")
    options = parser.parse_args()
    step_s = seconds_of(options.step)
    alone = WholeRuns(options.spec, gossip.Conditions(), step_s=step_s, seeds=options.seeds, keep=options.keep)
    pairs = [[figures(options, step_s, seed, is_live) for is_live in (True, False)] for seed in options.seeds]
    rows = {}
    for name, runs in zip(("live", "simulated"), zip(*pairs, strict=True), strict=True):
        seconds, accuracy, megabytes = map(statistics.fmean, zip(*runs, strict=True))
        single = alone.first_at(accuracy, Swarm(GOSSIP, 1))
        speedup = single and single.seconds / seconds
        rows[name] = {"seconds": seconds, "accuracy": accuracy, "mb_per_node": megabytes, "speedup": speedup}
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
