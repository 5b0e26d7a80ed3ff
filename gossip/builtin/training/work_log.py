"""Records the loss of each recent step, so that a node can prove to an auditor that it really made the step.

A loss costs almost nothing to store, and cannot be known without running the step's forward pass. The samples of a step
need not be stored: audit.py reconstructs them from the node's key and the batch sizes.
"""

from array import array

import numpy as np
from numpy.typing import NDArray

from gossip.codec.work import STEPS_MAX


class WorkLog:
    """Losses and batch sizes of the last STEPS_MAX steps since the node was started, or a few more."""

    def __init__(self) -> None:
        self._losses = array("f")
        self._batches = array("I")

    def on_step(self, loss: float, batch: int) -> None:
        self._losses.append(loss)
        self._batches.append(batch)
        if len(self._losses) >= 2 * STEPS_MAX:
            del self._losses[:STEPS_MAX], self._batches[:STEPS_MAX]

    def latest(self) -> tuple[NDArray[np.float32], NDArray[np.uint32]]:
        """Return (losses, batch sizes) of at most STEPS_MAX steps, the oldest first."""
        return np.array(self._losses[-STEPS_MAX:], np.float32), np.array(self._batches[-STEPS_MAX:], np.uint32)
