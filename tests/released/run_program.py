"""An example PyTorch program for `gossip run --nodes 2`, which f66b3e0c stops or finishes. It saves nothing itself."""

import contextlib
import json
import sys
import time
from typing import Any

import gossip.torch
from tests.released.plain_loop import PlainLoop
from tests.released.waiting import wait_until

SCRIPT = "from tests.released.run_program import main\n\nmain()\n"
STOPPED_STEPS = 50  # of each member
STEPS = {"stop": 1000, "finish": 50}  # the run's length, by the program's argument
AT_STOP = "at-stop.json"  # in the run folder: what the loop had when it was saved


def main() -> None:
    {"stop": stop, "finish": finish}[sys.argv[1]](PlainLoop(""))


def join(loop: PlainLoop, **options: Any) -> Any:
    loop.decay.swarm = gossip.torch.join(loop.model, loop.optimizer, steps=STEPS[sys.argv[1]], **options)
    return loop.decay.swarm


def stop(loop: PlainLoop) -> None:
    """Leave as after Ctrl-C. The state is noted afterwards, because leaving applies the last exchanges."""
    with contextlib.suppress(KeyboardInterrupt), join(loop) as swarm:
        wait_until(lambda: swarm.members == 2)
        for _ in range(STOPPED_STEPS):
            loop.train(1)
            time.sleep(0.04)
        wait_until(lambda: all(member["step"] == STOPPED_STEPS for member in swarm.status()))
        time.sleep(2)  # until the peer has heard of this member's last step too
        raise KeyboardInterrupt
    (swarm.folder / AT_STOP).write_text(json.dumps({"progress": swarm.progress, "tensors": loop.state()["tensors"]}))


def finish(loop: PlainLoop) -> None:
    """Train slowly enough for several reports. The evaluations are made up, and gossip finds the training loss."""
    with join(loop) as swarm:
        wait_until(lambda: swarm.members == 2)
        for step in swarm.range(STEPS["finish"]):
            loop.train(1)
            if step % 10 == 0:
                swarm.log(val_loss=2 - swarm.progress, accuracy=swarm.progress / 2)
            time.sleep(0.12)
    print("the loop has ended")
