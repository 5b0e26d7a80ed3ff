"""Remembers a loop's model from when all members still trained, to undo the steps made since one has gone.

With non-IID data, twenty steps can erase half of a member's classes, and a crash is noticed only seconds later. A
streamed model has no such copy; it makes few steps in that time.
"""

import math
import time

from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.swarm.transfer.files import Read

COPY_EVERY_S = 0.25
TIME_SHARE_MAX = 0.005  # of the loop's time


class CommonModel:
    """Keeps two copies: the latest, and one after which every member has been heard to train. For the user's thread."""

    def __init__(self, trainer: LoopAsTrainer) -> None:
        self._trainer = trainer
        self._confirmed: Read | None = None
        self._latest: Read | None = None
        self._copied_at = self._next_copy_at = -math.inf

    def on_step(self, all_heard_at: float | None) -> None:
        """`all_heard_at` is when the last news came of the member with the oldest; None unless all should be there."""
        if all_heard_at is None or self._trainer.model.is_streamed:
            return
        if all_heard_at > self._copied_at and (now := time.perf_counter()) > self._next_copy_at:
            self._confirmed, self._latest = self._latest, self._trainer.sync.whole.reader()
            self._copied_at = time.perf_counter()
            self._next_copy_at = now + max(COPY_EVERY_S, (self._copied_at - now) / TIME_SHARE_MAX)

    def restore(self) -> None:
        """Load the confirmed copy, if there is one."""
        if self._confirmed is not None:
            self._trainer.load(self._confirmed)
        self._confirmed = self._latest = None
