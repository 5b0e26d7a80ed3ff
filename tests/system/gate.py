"""Lets a test decide how many steps its nodes make, so that no node runs ahead or is left behind."""

import sys
from collections.abc import Sequence
from pathlib import Path

from harness.live.processes import ENDLESS, GossipProcess, wait_until

LEAD_STEPS = 50  # the most steps by which a node gets ahead of another in `Gate.train`


class Gate:
    """A limit on the steps of each node that is started with `prefix`. It begins at 0.

    The limit is in the file "limit". A node that has reached limit N creates the file "PID-N" (gated_node.py).
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.prefix = (sys.executable, str(Path(__file__).with_name("gated_node.py")), str(folder))
        self._folder = folder
        self._allow(0)

    def train(self, nodes: Sequence[GossipProcess], steps: int) -> None:
        """Let the nodes train side by side, and return when each has made `steps` steps in total or has finished.

        A run with a target accuracy can finish at any step.
        """
        self.wait_for(nodes)
        while self._limit < steps:
            self._allow(min(steps, self._limit + LEAD_STEPS))
            self.wait_for(nodes)

    def wait_for(self, nodes: Sequence[GossipProcess]) -> None:
        """Wait until the nodes are ready to train, and have made all the steps that are allowed or finished."""

        def has_arrived(node: GossipProcess) -> bool:
            status = node.process.poll()
            assert status in (None, 0), node.diagnostics()
            return status == 0 or (self._folder / f"{node.process.pid}-{self._limit}").exists()

        wait_until(lambda: all(map(has_arrived, nodes)), 60.0, f"all nodes are at step {self._limit}")

    def open(self) -> None:
        """Let the nodes train until the run ends."""
        self._allow(ENDLESS)

    def _allow(self, steps: int) -> None:
        self._limit = steps
        draft = self._folder / "draft"
        draft.write_text(str(steps))
        draft.replace(self._folder / "limit")
