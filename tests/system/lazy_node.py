"""Runs a `gossip` node that reports a step every few milliseconds without training.

Use it as a prefix of the usual command line: lazy_node.py PYTHON -m gossip node ...
"""

from __future__ import annotations

import sys
import time

from gossip.__main__ import main
from gossip.live import node
from gossip.sim.lazy_members import LazyTrainer

STEP_S = 0.003
LAZY = (sys.executable, __file__)


class PacedLazyTrainer(LazyTrainer):
    def step(self) -> float:
        time.sleep(STEP_S)
        return super().step()


if __name__ == "__main__":
    node.Trainer = PacedLazyTrainer  # type: ignore[attr-defined, misc]
    sys.argv = ["gossip", *sys.argv[4:]]  # drop this script's name and "PYTHON -m gossip"
    main()
