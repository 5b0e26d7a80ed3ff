"""Keeps the run's progress beside the weights that BackupAndRestore saves, so that a restarted member goes on there."""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import keras

from gossip.loop.callbacks.decisions import replaced
from gossip.loop.saving.saved_member import SavedMember, SavedProgress
from gossip.util.atomic_files import write_atomically

FILE_NAME = "gossip_progress.json"


def restore_backup(
    callbacks: list[Any], own: Any, saved: Callable[[], SavedMember | None], hooks: ExitStack
) -> SavedProgress | None:
    """Restore the backup now, and return its progress, if any. Later backups get the progress until `hooks` is closed.

    Args:
        callbacks: All callbacks of `fit`.
        own: gossip's callback.
        saved: Returns the member's current state, or None once it has left.
        hooks: Gets what undoes the changes to the callbacks.
    """
    backup = next((other for other in callbacks if isinstance(other, keras.callbacks.BackupAndRestore)), None)
    if backup is None:
        return None
    if callbacks.index(backup) > callbacks.index(own):  # or it would overwrite the swarm's weights
        backup.on_train_begin()
        hooks.enter_context(replaced(backup, "on_train_begin", lambda *args: None))
    path = Path(backup.backup_dir, FILE_NAME)

    def save(save_model: Callable[[], None]) -> None:
        save_model()
        if path.parent.is_dir() and (member := saved()) is not None:  # not in a cloud's bucket
            write_atomically(path, SavedProgress.of(member).text().encode())

    hooks.enter_context(replaced(backup, "_save_model", save))
    return SavedProgress.from_text(path.read_text(errors="replace")) if path.exists() else None
