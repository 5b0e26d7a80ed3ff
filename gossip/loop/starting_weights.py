"""Keeps the weights with which a loop was restarted, until it is known how far they have come.

A loop that saves only its weights and its count tells us that count after `join`, in `swarm.range(first, steps)`. By
then the swarm's model has replaced the weights, and it may be an untrained one. They wait in a file, since a model may
be too large for a second copy in memory.
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from pathlib import Path

from gossip.errors import SpecError
from gossip.loop.folder_checkpoint import load_weights_file
from gossip.loop.trainer import LoopTrainer

FILE_NAME = "restarted.weights"


class StartingWeights:
    """Saves a trainer's weights in `folder`, if there is room. `delete` removes the file."""

    def __init__(self, folder: Path, trainer: LoopTrainer) -> None:
        self._path = folder / FILE_NAME
        self._model = trainer.model
        self._is_saved = False
        self.delete = weakref.finalize(self, _delete, self._path)
        _delete(self._path)
        with suppress(OSError, SpecError):
            self._is_saved = trainer.sync.whole.save(self._path)

    def can_restore(self, trainer: LoopTrainer) -> bool:
        """Return whether the file is there, and has the layout of this trainer's model."""
        return self._is_saved and trainer.model is self._model and self._path.exists()

    def restore(self, trainer: LoopTrainer) -> None:
        """Load the weights, before the trainer's node starts."""
        load_weights_file(self._path, trainer)


def _delete(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
