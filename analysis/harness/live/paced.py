"""Runs `gossip` with a sleep after each training step, so that two cores are enough for many nodes.

    python analysis/harness/live/paced.py PYTHON -m gossip node ...

Use it as a command prefix: `GossipProcess(prefix=PACED)`. Requests to the trainer wait for the sleep to end, as they
would for a slow step. $PACED_STEP_S overrides the sleep's duration.
"""

import os
import sys
import time

from gossip.__main__ import main
from gossip.builtin.training.trainer import Trainer

STEP_S = 0.01
PACED = (sys.executable, __file__)
_step = Trainer.step


def paced_step(trainer: Trainer) -> float:
    loss = _step(trainer)
    time.sleep(float(os.environ.get("PACED_STEP_S", STEP_S)))
    return loss


if __name__ == "__main__":
    Trainer.step = paced_step  # type: ignore[method-assign]
    sys.argv = sys.argv[3:]  # drop "paced.py PYTHON -m"
    main()
