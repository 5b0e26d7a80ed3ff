"""Training steps with Python for Windows under Wine, against Linux: one thread, alternating, medians.

Needs what tests/platforms/wine.py needs.
"""

import contextlib
import statistics
import subprocess
import sys
from pathlib import Path

import _paths  # noqa: F401
from script import ArgumentParser, main_of

from gossip.platforms.processes import spawn

WINE = str(Path(__file__).parents[2] / "tests/platforms/wine.py")
WORKER = """
import sys, time, gossip
from gossip.data.store import load_dataset
from gossip.kernels.denormals import flush_denormals
from gossip.training.building import all_of_the_sample, lone_trainer
experiment = gossip.experiment({"data": {"recipe": "glyphs"}, "model": {"preset": sys.argv[1]}})
data = load_dataset(experiment.recipe)
trainer = lone_trainer(experiment, data, all_of_the_sample(experiment, data))
flush_denormals()
for line in sys.stdin:
    began = time.perf_counter()
    for _ in range(100):
        trainer.step()
    print((time.perf_counter() - began) / 100, flush=True)
"""


def step_s(worker: subprocess.Popen[bytes]) -> float:
    worker.stdin.write(b"\n")
    return float(worker.stdout.readline())


def main() -> None:

    rounds = ArgumentParser(__doc__, rounds=41).parse_args().rounds
    for preset in ("mlp", "lenet"):
        with contextlib.ExitStack() as stack:
            commands = ([sys.executable, *through, "-c", WORKER, preset] for through in ((), (WINE,)))
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
            workers = [stack.enter_context(spawn(command, **pipes)) for command in commands]
            pairs = [[*map(step_s, workers)] for _ in range(rounds + 1)][1:]
        linux, wine = (1000 * statistics.median(side) for side in zip(*pairs, strict=True))
        speed = statistics.median(one / other for one, other in pairs)
        print(f"{preset}: Linux {linux:.2f} ms, Wine {wine:.2f} ms a step; {speed:.0%} of Linux's speed")


if __name__ == "__main__":
    main_of(main)
