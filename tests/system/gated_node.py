"""Runs a `gossip` node that makes only as many steps as a `Gate` allows (gate.py), and keeps answering its peers.

Use it as a prefix of the usual command line, or of another prefix: gated_node.py FOLDER PYTHON -m gossip node ...
"""

import os
import sys
import time
from pathlib import Path

from fork_server import run_python

from gossip.builtin.training.trainer import Trainer
from gossip.swarm.protocol.interface.events import StepsDone, TrainingFailed

POLL_EVERY_S = 0.02


def obey_gate(folder: Path) -> None:
    advance = Trainer.advance
    limit = 0

    def advance_if_allowed(trainer: Trainer) -> StepsDone | TrainingFailed | None:
        nonlocal limit
        if trainer.steps < limit:
            return advance(trainer)
        (folder / f"{os.getpid()}-{limit}").touch()
        time.sleep(POLL_EVERY_S)
        limit = int((folder / "limit").read_text())
        return None

    Trainer.advance = advance_if_allowed  # type: ignore[method-assign, assignment]


if __name__ == "__main__":
    obey_gate(Path(sys.argv[1]))
    run_python(sys.argv[2:])
