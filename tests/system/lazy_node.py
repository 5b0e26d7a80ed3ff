"""Runs a `gossip` node that reports a step every few milliseconds without training.

Its evidence has a wrong gradient. Invented losses alone would be caught only with high probability, which the seeded
tests in tests/sim/test_lazy_members.py cover.

Use it as a prefix of the usual command line: lazy_node.py PYTHON -m gossip node ...
"""

import sys
import time
from dataclasses import replace

from gossip.__main__ import main
from gossip.builtin.live import node
from gossip.codec.work import Work
from gossip.sim.lazy_members import LazyTrainer

STEP_S = 0.003
LAZY = (sys.executable, __file__)


class PacedLazyTrainer(LazyTrainer):
    def step(self) -> float:
        time.sleep(STEP_S)
        return super().step()

    def collect_audit_evidence(self, number: int) -> Work | str:
        work = super().collect_audit_evidence(number)
        return work if isinstance(work, str) else replace(work, gradient=-work.gradient)


if __name__ == "__main__":
    node.Trainer = PacedLazyTrainer  # type: ignore[attr-defined, misc]
    sys.argv = ["gossip", *sys.argv[4:]]  # drop this script's name and "PYTHON -m gossip"
    main()
