"""The protocol's part of a checkpoint: what a node's components save, and restore after a restart."""

from __future__ import annotations

from typing import Any

from gossip.protocol.exchanging.batch_size import BatchSize
from gossip.protocol.exchanging.exchange import Exchanges
from gossip.protocol.interface.events import StepsDone
from gossip.protocol.members.membership import Membership
from gossip.protocol.newcomers.resuming import Resumed
from gossip.protocol.run_state.commands import Commands
from gossip.protocol.run_state.progress import RunProgress
from gossip.protocol.run_state.scores import Scores
from gossip.protocol.run_state.vouching import Vouching


class ResumeState:
    """Collects the notes of all components for a checkpoint, and restores them before the node starts."""

    def __init__(
        self,
        membership: Membership,
        progress: RunProgress,
        exchanges: Exchanges,
        commands: Commands,
        vouching: Vouching,
        batching: BatchSize | None,
        scores: Scores,
    ) -> None:
        self._membership = membership
        self._progress = progress
        self._exchanges = exchanges
        self._commands = commands
        self._vouching = vouching
        self._batching = batching
        self._scores = scores

    def notes(self) -> dict[str, Any]:
        """The notes of all components, as plain JSON."""
        batch = {} if self._batching is None else {"batch": self._batching.batch}
        return batch | {
            "incarnation": self._membership.incarnation,
            "progress": self._progress.notes(),
            "exchanges": self._exchanges.notes(),
            "commands": self._commands.notes(),
            "vouched": self._vouching.notes(),
            "scores": self._scores.notes(),
        }

    def restore(self, resumed: Resumed) -> StepsDone:
        """Restore all components. Returns steps and samples so far, since counts go on growing after a restart."""
        if notes := resumed.notes:
            self._progress.restore(notes["progress"])
            self._exchanges.restore(notes["exchanges"])
            self._commands.restore(notes["commands"])
            self._vouching.restore(notes.get("vouched", []))  # earlier versions wrote none
            self._scores.restore(notes.get("scores", {}))
            # Set before the end of the run is checked: by the spec's total, a run that its owner made longer is over.
            self._progress.samples_total = self._commands.samples or self._progress.samples_total
            if self._batching is not None:
                self._batching.batch = notes.get("batch", self._batching.batch)
        self._membership.set_status(step=resumed.steps, samples=resumed.samples)
        return StepsDone(resumed.steps, resumed.samples, 0.0, 0.0, 0.0)
