"""Keeps a loop's model in its run folder on request, so that a program without checkpoints can be stopped and resumed.

Another process asks by creating a file, which is deleted once the model is saved (deploy/supervisor.py). A signal would
not do: the program may have handlers of its own, or be started by torchrun. The optimizer's state is not saved, so the
member resumes as a newcomer joins.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from msgspec.structs import replace

from gossip.engine import Engine
from gossip.errors import SpecError
from gossip.history import SAVE_REQUEST, SAVED_MEMBER
from gossip.loop.resuming import read_folder_member
from gossip.loop.saved_member import SavedMember, read_saved_member
from gossip.loop.trainer import LoopTrainer
from gossip.transfer.files import Snapshot

POLL_EVERY_S = 0.5


class FolderCheckpoints:
    """Answers the requests in one run folder. `notify` gets a line for the user if a save fails."""

    def __init__(self, folder: Path, trainer: LoopTrainer, notify: Callable[[str], object]) -> None:
        self._folder = folder
        self._trainer = trainer
        self._notify = notify
        self._next_poll_at = 0.0
        self._is_saving = False

    def poll(self, engine: Engine) -> None:
        """Have the user's thread save the model if that is requested. Called on the node's thread."""
        if self._is_saving or (now := time.perf_counter()) < self._next_poll_at:
            return
        self._next_poll_at = now + POLL_EVERY_S
        if (self._folder / SAVE_REQUEST).exists() and engine.node.lifecycle.has_state:
            self._is_saving = True
            notes = engine.state_dict()
            self._trainer.sync.post(lambda: self._save(notes))

    def _save(self, notes: dict[str, Any]) -> None:
        try:
            if not save_checkpoint(self._folder, self._trainer, notes, self._notify):
                return  # the request stays, and is tried again
        finally:
            self._is_saving = False
        with suppress(OSError):
            (self._folder / SAVE_REQUEST).unlink()


def save_checkpoint(folder: Path, trainer: LoopTrainer, notes: dict[str, Any], notify: Callable[[str], object]) -> bool:
    """Save the model with the protocol's `notes`, on the user's thread. Return False if it has to be tried later."""
    weights, temporary = _weights_path(folder, trainer.steps), folder / "member.weights.new"
    try:
        temporary.unlink(missing_ok=True)
        if not trainer.sync.is_finite or not trainer.sync.whole.save(temporary):
            return False
        temporary.replace(weights)
        member = read_folder_member(folder, trainer.steps)
        replace(member, notes=notes, policy=trainer.policy.state()).write(folder / SAVED_MEMBER)
        for older in set(folder.glob("member-*.weights")) - {weights}:
            older.unlink()
    except (OSError, SpecError) as error:
        notify(f"the model could not be saved for a restart: {error}")
        with suppress(OSError):
            temporary.unlink()
    return True


def checkpointed_member(folder: Path) -> SavedMember | None:
    """Return the member of the folder's checkpoint, if it has one. Raises SpecError if that is damaged."""
    if not (folder / SAVED_MEMBER).exists():
        return None
    return replace(read_saved_member(folder / SAVED_MEMBER), folder=str(folder))


def load_weights(member: SavedMember, trainer: LoopTrainer) -> None:
    """Load the weights of a `checkpointed_member`, before its node starts. Raises SpecError if they are damaged."""
    load_weights_file(_weights_path(Path(member.folder), member.steps), trainer)


def load_weights_file(path: Path, trainer: LoopTrainer) -> None:
    """Load the weights that were saved with `trainer.sync.whole`, before the node starts."""

    def refuse(*_: object) -> NoReturn:
        raise SpecError(f"{path}: missing or cut short; delete {SAVED_MEMBER} beside it to join without it")

    storage_format = trainer.model.storage_format
    if not (path.exists() and path.stat().st_size == Snapshot.size_of(storage_format)):
        refuse()
    snapshot = Snapshot(storage_format, refuse, path)
    load = trainer.sync.whole.write if trainer.model.is_streamed else trainer.sync.load  # which also sets the copy
    load((blocks, snapshot.read(blocks)) for blocks in storage_format.fragments())


def _weights_path(folder: Path, steps: int) -> Path:
    return folder / f"member-{steps}.weights"
