"""Checkpoints and backups of a live node: writes them, and restores the newest good checkpoint after a restart.

`save` runs on a background thread while training goes on. Everything else runs on the node's main thread.
"""

import contextlib
import errno
import queue
import time
from collections.abc import Sequence
from typing import Any

from gossip.builtin.models.calibration import Calibration
from gossip.builtin.models.model import Model
from gossip.builtin.runs.backup import Backup, StopRequestTime
from gossip.builtin.spec import Experiment
from gossip.builtin.training.trainer import Trainer, TrainerState
from gossip.errors import SpecError
from gossip.node.checkpoint import OLDER_MAX, Checkpoint, Checkpoints, read_notes, saved_at
from gossip.node.start import LiveNode
from gossip.swarm.protocol.interface.messages import Command
from gossip.swarm.protocol.newcomers.resuming import Resumed
from gossip.swarm.protocol.run_state.commands import is_rolled_back


class Checkpointing:
    """One node's checkpoints and backups."""

    def __init__(
        self, live: LiveNode, experiment: Experiment, name: str, trainer: Trainer, model: Model, shard: int
    ) -> None:
        """Remove temporary files from the run's folder, and set up backups.

        The backup folder is named after the run, the node's `name` and its public key.
        """
        run = live.folder
        self._live = live
        self._observe = live.observe
        self._trainer = trainer
        self._shard = shard
        self._checkpoints = Checkpoints(run.checkpoints.folder, older_max=OLDER_MAX)
        self._checkpoints.remove_temporary_files()
        run.sweep()  # removes the run folder's temporary files
        self._spec_hash = experiment.hash.hex()
        # One entry for each finished backup: its error message, or "" if it succeeded.
        self._backup_errors: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._has_reported_failure = False
        self._backup: Backup | None = None
        if target := experiment.node.backup:
            folder_name = f"{run.name}-{name}-{live.transport.key.hex()[:8]}"
            self._backup = Backup(target, run, experiment, model, folder_name, on_done=self._on_backup_done)

    def restore(self) -> Resumed:
        """Restore the trainer and the network traffic counters from the newest valid checkpoint.

        The run's owner can roll the run back to an earlier time. Checkpoints from after that time are skipped. If that
        leaves none, the model has to come from other members. Without any checkpoint, the node begins at step 0.

        Returns:
            The restored counters and protocol state.

        Raises:
            GossipError: If there are checkpoints, and all of them are invalid.
        """
        rolled_back_paths = []

        def restore_or_reject(checkpoint: Checkpoint) -> None:
            metadata = checkpoint.notes
            saved_commands = metadata.get("node", {}).get("commands", {})
            if is_rolled_back(saved_at(checkpoint.path, metadata), saved_commands, self._live.entry.keys.commands):
                rolled_back_paths.append(checkpoint.path)
                raise SpecError("saved after the time to which the owner has rolled the run back")
            if (metadata.get("spec"), metadata.get("shard")) != (self._spec_hash, self._shard):
                raise SpecError("saved by a run with a different experiment or shard")
            self._trainer.restore(TrainerState(checkpoint.arrays, metadata.get("trainer", {})))

        try:
            checkpoint, load_errors = self._checkpoints.load(restore_or_reject)
        except SpecError as error:
            if not rolled_back_paths:
                raise
            self._checkpoints.set_aside(newer_than=-1)  # -1 selects all checkpoints
            self._observe("checkpoint_refused", {"why": str(error)})
            return Resumed(has_state=False)
        for reason in load_errors:
            self._observe("checkpoint_refused", {"why": reason})
        if checkpoint is None:
            return Resumed()
        self._checkpoints.set_aside(newer_than=checkpoint.step)
        node_state = checkpoint.notes["node"]
        trainer = self._trainer
        self._live.ledger.restore(node_state["ledger"])
        fields = {"step": trainer.steps, "samples": trainer.samples, "file": checkpoint.path.name}
        self._observe("restored", fields)
        return Resumed(steps=trainer.steps, samples=trainer.samples, protocol_state=node_state)

    def roll_back_checkpoints(self, commands: Sequence[Command]) -> None:
        """Set aside the checkpoints that were saved after the target time of a rollback in the owner's `commands`.

        If that applies to all checkpoints, do nothing: `restore` handles that case.
        """
        for path in self._checkpoints.paths():
            with contextlib.suppress(SpecError, OSError):  # skip damaged checkpoints
                metadata = read_notes(path)
                if not is_rolled_back(saved_at(path, metadata), metadata["node"]["commands"], commands):
                    self._checkpoints.set_aside(newer_than=metadata["trainer"]["steps"])
                    return

    def save(self, state: TrainerState, node_state: dict[str, Any]) -> int:
        """Write a checkpoint, and start a backup if one is due.

        Args:
            state: The trainer's arrays and counters.
            node_state: The protocol's state, as JSON data.

        Returns:
            The file's size in bytes.

        Raises:
            OSError: If the file cannot be written.
        """
        metadata: dict[str, Any] = {"saved_at": round(time.time(), 3)}
        metadata |= {"spec": self._spec_hash, "shard": self._shard, "trainer": state.counters, "node": node_state}
        path = self._checkpoints.save(state.counters["steps"], state.arrays, metadata)
        if self._backup is not None:
            self._backup.on_checkpoint(path, time.perf_counter())
        return path.stat().st_size

    def save_last(self, node_state: dict[str, Any], skip_reason: str) -> None:
        """Write a final checkpoint as the node exits, unless the model contains NaN or infinity.

        Args:
            node_state: The protocol's state, as JSON data.
            skip_reason: If not empty, it is logged and nothing is written. The previous checkpoint remains.
        """
        if skip_reason:
            self._observe("checkpoint_skipped", {"why": skip_reason})
            return
        try:
            if self._trainer.store.is_finite():
                size = self.save(self._trainer.state_in_place(), node_state)
                self._observe("checkpoint_saved", {"step": self._trainer.steps, "bytes": size})
        except OSError as error:
            kind = errno.errorcode.get(error.errno or 0, "UNKNOWN")
            self._observe("checkpoint_failed", {"kind": kind, "why": str(error)})

    def delete_older_checkpoints(self) -> None:
        """Delete the older checkpoints that were kept for rollbacks, once the run is over."""
        self._checkpoints.delete_older_checkpoints()

    def make_final_backup(self, stop_requested_at: StopRequestTime, calibration: Calibration | None = None) -> None:
        """Make a final backup, which includes the run's result, and wait for it.

        `stop_requested_at` returns the time at which the user asked the node to stop, or None. See
        `Backup.back_up_at_exit`.
        """
        paths = self._checkpoints.paths()
        if self._backup is not None and paths:
            self._backup.calibration = calibration or Calibration()
            reason = self._backup.back_up_at_exit(paths[0], stop_requested_at)
            self.report_backups()
            if reason:
                self._observe("backup_given_up", {"why": reason, "run": str(self._live.folder.path)})

    def report_backups(self) -> None:
        """Log an event for each finished backup. Of consecutive failures, only the first is logged."""
        while not self._backup_errors.empty():
            error_message = self._backup_errors.get()
            if not error_message:
                self._observe("backup_made", {})
            elif not self._has_reported_failure:
                self._observe("backup_failed", {"why": error_message})
            self._has_reported_failure = bool(error_message)

    def _on_backup_done(self, error_message: str) -> None:
        """Queue a backup's outcome for the main loop. Called on the backup's thread."""
        self._backup_errors.put(error_message)
        self._live.transport.wake()  # the main loop then calls `report_backups`
