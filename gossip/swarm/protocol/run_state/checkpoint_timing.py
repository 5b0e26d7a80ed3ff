"""Decides when a node writes a checkpoint, and which failures it reports.

Checkpoints are written at a regular interval, one at a time, while the node trains. A killed node loses all work since
the start of its last completed save. To keep that loss within one interval, each save starts early by the time that the
previous save took. If a save is still running when the next save is due, the next save is skipped.

A failed save does not stop training, and the last good checkpoint stays. Each kind of failure is reported once until a
save succeeds again. The last save, when a node leaves, is not decided here.
"""

import math
from collections.abc import Callable
from typing import Any

from gossip.swarm.protocol.interface.events import CheckpointFailed, CheckpointSaved, Effect, Emit, SaveCheckpoint

# A save starts early by at most this fraction of the interval, so that a slow disk is not writing all the time.
LEAD_SHARE_MAX = 0.25
URGENT_RETRY_S = 1.0  # retry delay for an urgent save while another save is still running


class CheckpointTiming:
    """Asks for checkpoints, one at a time."""

    def __init__(self, every_s: float) -> None:
        self._every_s = every_s
        self._due_at = math.inf  # nothing to save before training has begun
        # How long before the end of the interval a save starts. Until a save has been timed, assume a slow disk.
        self._lead_s = LEAD_SHARE_MAX * every_s
        self._late_s = 0.0  # how long after its due time the current save started
        self._is_saving = False
        self._is_urgent = False
        self._reported_failure_kinds: dict[str, None] = {}  # cleared by the next successful save

    def next_deadline(self) -> float:
        return self._due_at

    def begin(self, now: float) -> None:
        """Schedule the first checkpoint. Call this when the node starts training."""
        self._due_at = min(self._due_at, now + self._every_s - self._lead_s)

    def suspend(self) -> None:
        """Stop saving until `begin` is called again. Call this while the node's model is incomplete."""
        self._due_at = math.inf

    def request_urgent_save(self, now: float) -> None:
        """Save at the next tick, unless saving is suspended.

        Used for changes that must survive a crash of all nodes.
        """
        if self._due_at < math.inf:
            self._due_at = min(self._due_at, now)
            self._is_urgent = True

    def on_tick(self, now: float, get_state: Callable[[], dict[str, Any]]) -> list[Effect]:
        """Request a checkpoint if one is due. `get_state` returns the protocol's part of the checkpoint."""
        if now < self._due_at:
            return []
        due_at = self._due_at
        self._due_at = now + self._every_s
        if self._is_saving:
            if self._is_urgent:
                self._due_at = now + min(URGENT_RETRY_S, self._every_s)
            return [Emit("checkpoint_skipped", {"why": "the previous checkpoint is still being written"})]
        self._is_saving = True
        self._is_urgent = False
        self._due_at = now + self._every_s - self._lead_s
        self._late_s = now - due_at
        return [SaveCheckpoint(get_state())]

    def on_saved(self, event: CheckpointSaved) -> list[Effect]:
        self._is_saving = False
        self._reported_failure_kinds.clear()
        self._lead_s = min(event.copy_s + event.seconds, LEAD_SHARE_MAX * self._every_s)
        fields = {
            "step": event.step,
            "bytes": event.bytes,
            "late_s": round(self._late_s, 4),
            "copy_s": round(event.copy_s, 6),
            "seconds": round(event.seconds, 4),
        }
        return [Emit("checkpoint_saved", fields)]

    def on_failed(self, event: CheckpointFailed) -> list[Effect]:
        self._is_saving = False
        if event.kind in self._reported_failure_kinds:
            return []
        self._reported_failure_kinds[event.kind] = None
        return [Emit("checkpoint_failed", {"kind": event.kind, "why": event.why})]
