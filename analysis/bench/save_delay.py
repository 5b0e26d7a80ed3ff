"""Measures how long the save of a large PyTorch model, with AdamW's state, holds up its loop.

    python analysis/bench/save_delay.py [--json] [--parameters 500e6] [--step-s 1] [--folder FOLDER]

One member on the CPU makes steps that only sleep. Its first regular save is brought forward; then it gets SIGTERM. For
500 million parameters this needs 9 GB of memory, and 14 GB of disk in FOLDER, by default the temporary one.

    longest_delay_s   the most that the save has added to one step; it should be less than a step
    total_delay_s     what it has added to all steps, until its files were on the disk, `save_s` after its start
    time_share        that total over `interval_s`, the time between saves that the member has then chosen
    sigterm_s         from SIGTERM in the middle of a step until the process has saved and ended
"""

import itertools
import json
import signal
import tempfile
import time
from pathlib import Path
from statistics import median

from gossip.errors import GossipError
from gossip.loop.saving.folder_checkpoint import OPTIMIZER_NAME, checkpointed_member
from harness.cli import ArgumentParser, Option, log_progress, print_result, run_script
from harness.live.lab import TIMEOUT_S, Lab, printed_json
from harness.live.processes import ENDLESS, wait_until

WIDTH = 2048  # of the model's square matrices
STEPS_BEFORE_SAVE = 8


def train(parameters: float, step_s: float) -> None:
    """Make sleeping steps until SIGTERM. Prints a line of JSON for each."""
    import torch

    import gossip.torch

    model = torch.nn.ParameterList(torch.rand(WIDTH, WIDTH) for _ in range(max(1, round(parameters / WIDTH**2))))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model:  # one at a time, so that no gradients are kept; later steps then compute nothing
        parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        parameter.grad = None
    with gossip.torch.join(model, optimizer, steps=ENDLESS, listen="127.0.0.1:0", folder="run") as swarm:
        checkpoints = swarm._checkpoints
        for step in itertools.count():
            if step == STEPS_BEFORE_SAVE:
                checkpoints._ended_at -= checkpoints.interval_s
            time.sleep(step_s)
            began_at = time.perf_counter()
            optimizer.step()
            line = {"delay_s": time.perf_counter() - began_at, "interval_s": checkpoints.interval_s}
            print(json.dumps(line), flush=True)


def measure(lab: Lab, parameters: float, step_s: float) -> dict[str, float]:
    """Run one member through a regular save and SIGTERM, and return the figures."""
    run = lab.folder / "run"
    log_progress("building the model")
    member = lab.call("member", train, parameters, step_s)
    member.wait_for_text("{", TIMEOUT_S)
    log_progress("waiting for a regular save")
    last_file = run / OPTIMIZER_NAME
    wait_until(lambda: last_file.exists() or member.process.poll() is not None, TIMEOUT_S, "a save")
    steps, regular = printed_json(member), checkpointed_member(run)
    wait_until(lambda: len(printed_json(member)) > len(steps) or member.process.poll() is not None, TIMEOUT_S, "a step")
    steps = printed_json(member)
    size = sum(path.stat().st_size for path in (*run.glob("member-*.weights"), last_file))
    log_progress("sending SIGTERM")
    time.sleep(step_s / 2)
    signalled_at = member.interrupt(signal.SIGTERM)
    member.wait(TIMEOUT_S)
    sigterm_s = time.perf_counter() - signalled_at
    last = checkpointed_member(run)
    if regular is None or last is None or last.steps <= regular.steps:
        raise GossipError(f"the member has not saved twice\n{member.diagnostics()}")
    usual_s = median(step["delay_s"] for step in steps[:STEPS_BEFORE_SAVE])
    delays_s = [step["delay_s"] - usual_s for step in steps[STEPS_BEFORE_SAVE:]]
    return {
        "gigabytes": size / 1e9,
        "longest_delay_s": max(delays_s),
        "total_delay_s": sum(delays_s),
        "save_s": sum(delays_s) + len(delays_s) * step_s,
        "interval_s": steps[-1]["interval_s"],
        "time_share": sum(delays_s) / steps[-1]["interval_s"],
        "sigterm_s": sigterm_s,
    }


def main() -> None:
    folder = Option(None, "where to save, on the disk that is to be measured", type=Path)
    args = ArgumentParser(__doc__, json=False, parameters=500e6, step_s=1.0, folder=folder).parse_args()
    with tempfile.TemporaryDirectory(dir=args.folder) as temporary, Lab(Path(temporary)) as lab:
        print_result(measure(lab, args.parameters, args.step_s), args.json)


if __name__ == "__main__":
    run_script(main)
