"""Measures what `gossip run` adds to the time until a program's first step.

    python analysis/bench/start_delay.py [--json] [--repeats 3] [--programs numpy,transformers]

Each program runs without gossip, and as the first member of a swarm. The kernels are compiled before. The figures are
the best of the repeats. On a busy machine, read the CPU seconds.

    alone_s, alone_cpu_s   from the start of the process until its first step, without gossip
    added_s, added_cpu_s   how much later that step comes under `gossip run`
"""

import json
import subprocess
import sys
import tempfile
import time

from gossip.errors import GossipError
from gossip.swarm.mixing.warmup import warm_up
from harness.cli import ArgumentParser, print_result, run_script

FIRST_STEP = """
import json, os, time
def first_step():
    print("\\n" + json.dumps({"at": time.time(), "cpu_s": sum(os.times()[:4])}), flush=True)
    os._exit(0)
"""
PROGRAMS = {
    "numpy": """
import numpy as np
weights = {"w": np.zeros(100_000, np.float32)}
if "GOSSIP_RUN" in os.environ:
    import gossip.arrays
    gossip.arrays.join(weights, steps=1000).step(weights)
first_step()
""",
    "transformers": """
import torch, transformers
class FirstStep(transformers.TrainerCallback):
    def on_step_end(self, *args, **kwargs):
        first_step()
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=32, n_layer=1, n_head=2))
data = [{"input_ids": row, "labels": row} for row in torch.randint(100, (800, 16))]
arguments = transformers.TrainingArguments("out", report_to="none", use_cpu=True)
transformers.Trainer(model, arguments, train_dataset=data, callbacks=[FirstStep()]).train()
""",
}
GOSSIP_RUN = sys.executable, "-m", "gossip", "run", "--listen", "127.0.0.1:0", "--"


def until_first_step(program: str, prefix: tuple[str, ...]) -> tuple[float, float]:
    """Return the seconds and the CPU seconds until the program's first step."""
    with tempfile.TemporaryDirectory() as folder:
        began_at = time.time()
        command = [*prefix, sys.executable, "-c", FIRST_STEP + program]
        ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if ended.returncode:
        raise GossipError(f"the program has failed:\n{ended.stderr[-2000:]}")
    report = json.loads(ended.stdout.splitlines()[-1])
    return report["at"] - began_at, report["cpu_s"]


def measure(name: str, repeats: int) -> dict[str, float]:
    runs = [[until_first_step(PROGRAMS[name], prefix) for prefix in ((), GOSSIP_RUN)] for _ in range(repeats)]
    figures = {}
    for index, unit in enumerate(("s", "cpu_s")):
        alone, joined = (min(run[way][index] for run in runs) for way in (0, 1))
        figures |= {f"{name}_alone_{unit}": alone, f"{name}_added_{unit}": joined - alone}
    return figures


def main() -> None:
    args = ArgumentParser(__doc__, json=False, repeats=3, programs=",".join(PROGRAMS)).parse_args()
    warm_up()
    results = [measure(name, args.repeats) for name in args.programs.split(",")]
    print_result({key: value for result in results for key, value in result.items()}, args.json)


if __name__ == "__main__":
    run_script(main)
