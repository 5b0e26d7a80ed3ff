"""Keeps the weights with which a loop has joined, until it is known how far they have come.

A loop that saves only its weights and its count tells us that count after `join`, in `swarm.range(first, steps)`. By
then the run folder's checkpoint or the swarm's model has replaced the weights, and it may be an untrained one. A model
that is too large for a second copy in memory waits in a file.
"""

import weakref
from contextlib import suppress
from pathlib import Path

from gossip.errors import SpecError
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.swarm.transfer.files import Read, Snapshot

FILE_NAME = "restarted.weights"


class StartingWeights:
    """Copies a trainer's weights. `folder` is the run folder, if there is one already. `delete` removes the file."""

    def __init__(self, folder: Path | None, trainer: LoopAsTrainer) -> None:
        self._model = trainer.model
        self._read: Read | None = None
        path = folder / FILE_NAME if folder and trainer.model.is_streamed else None
        self.delete = weakref.finalize(self, _delete, path)
        if not trainer.model.is_streamed:
            self._read = trainer.sync.whole.reader()
        elif path is not None:
            _delete(path)
            with suppress(OSError, SpecError):
                self._read = Snapshot(trainer.model.storage_format, trainer.sync.whole.reader(), path).read

    def reader(self, trainer: LoopAsTrainer) -> Read | None:
        """Return what reads the weights, or None if they were not kept, or lack the layout of this trainer's model."""
        differences = trainer.transfer.differences
        if self._read is None and differences is not None and differences.start.is_new:
            self._read = differences.start.read  # a new run folder has them anyway
        return self._read if trainer.model is self._model else None


def _delete(path: Path | None) -> None:
    with suppress(OSError):
        if path is not None:
            path.unlink()
