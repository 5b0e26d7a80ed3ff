"""Backs up a run, either to a folder or by running a user-supplied command.

The setting `[node] backup` names either a folder or a command that contains {file}. A target folder receives the run's
settings, model and newest checkpoint, in the layout that `gossip eval` reads. A command is run without a shell; {file}
becomes the path of a model file, RUN/backup/model.safetensors.

A backup is made on a separate thread, from a checkpoint that is already on disk: neither training nor the next
checkpoint waits for it. It holds no secrets: key files, swarm.json and the machine's [node] settings are left out.
"""

import math
import queue
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from gossip.builtin.models.calibration import Calibration
from gossip.builtin.models.model import Model
from gossip.builtin.runs.folder import write_spec
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.sections import NodeSpec
from gossip.errors import GossipError, SpecError
from gossip.node.checkpoint import Checkpoint, read_checkpoint
from gossip.node.folder import RunFolder
from gossip.platforms import shell
from gossip.platforms.child_guard import ChildGuard
from gossip.util.atomic_files import write_atomically

BACKUP_EVERY_S = 600.0  # minimum time between two backups
COMMAND_TIMEOUT_S = 600.0
KILL_WAIT_S = 0.5  # how long to wait for a killed command to exit
SHUTDOWN_TIMEOUT_S = 4.0  # time allowed for the final backup after a stop request, since a user is waiting
SHUTDOWN_TIMEOUT_MIN_S = 1.0  # the final backup gets at least this long, even if saving the node's files was slow
POLL_EVERY_S = 0.1  # how often the wait for the last backup checks whether the node was told to stop
COMMAND_INPUT_FOLDER = "backup"  # the subfolder of the run in which the model file for a backup command is written
ERROR_CHARS_MAX = 300  # a command's error message is truncated to this length

# Called after each backup with an error message, or with "" on success.
DoneCallback = Callable[[str], None]
# Returns the monotonic time, in seconds, at which the node was asked to stop, or None if it has not been asked.
StopRequestTime = Callable[[], float | None]


class Backup:
    """Makes the backups of one run, one at a time, at most one every BACKUP_EVERY_S."""

    def __init__(
        self, target: str, run: RunFolder, experiment: Experiment, model: Model, folder_name: str, on_done: DoneCallback
    ) -> None:
        """Start the backup thread, which calls `on_done` after each backup.

        `target` is the non-empty value of [node] backup. If it is a folder, backups go to its subfolder `folder_name`.
        """
        self._target = target
        self._run = run
        self._experiment = experiment
        self._model = model
        self._folder_name = folder_name
        self._on_done = on_done
        self._due_at = -math.inf
        self._pending: queue.SimpleQueue[Path | None] = queue.SimpleQueue()
        self._is_busy = threading.Event()
        self._is_aborted = False  # if True, no further backup command is started
        self._guard: ChildGuard | None = None  # closing it kills the running command
        self._thread = threading.Thread(target=self._work, name="backup", daemon=True)
        self.calibration = Calibration()  # of the final model
        self._thread.start()

    def on_checkpoint(self, path: Path, now: float) -> None:
        """Back up a newly written checkpoint if a backup is due. `now` is the monotonic time in seconds."""
        if now >= self._due_at and not self._is_busy.is_set():
            self._due_at = now + BACKUP_EVERY_S
            self._enqueue(path)

    def back_up_at_exit(self, path: Path, stop_requested_at: StopRequestTime = lambda: None) -> str:
        """Make the final backup when the node exits, and wait for it for up to COMMAND_TIMEOUT_S.

        Args:
            path: The checkpoint to back up.
            stop_requested_at: Polled during the wait. After a stop request, the backup gets only SHUTDOWN_TIMEOUT_S.

        Returns:
            An error message if the backup timed out, or else "".
        """
        self._enqueue(path)
        self._pending.put(None)
        started_at = time.perf_counter()
        while self._thread.is_alive():
            stop_time = stop_requested_at()
            deadline = (
                started_at + COMMAND_TIMEOUT_S
                if stop_time is None
                else max(stop_time + SHUTDOWN_TIMEOUT_S, started_at + SHUTDOWN_TIMEOUT_MIN_S)
            )
            remaining_s = deadline - time.perf_counter()
            if remaining_s <= 0:
                self._is_aborted = True
                if self._guard is not None:
                    self._guard.close()
                self._thread.join(KILL_WAIT_S)
                waited_s = time.perf_counter() - (started_at if stop_time is None else stop_time)
                return f"it did not finish within {waited_s:.0f} s"
            self._thread.join(min(remaining_s, POLL_EVERY_S))
        return ""

    def _enqueue(self, path: Path) -> None:
        self._is_busy.set()
        self._pending.put(path)

    def _work(self) -> None:
        while (path := self._pending.get()) is not None:
            try:
                self._back_up(read_checkpoint(path))
            except (GossipError, OSError, ValueError) as error:
                if not self._is_aborted:  # `back_up_at_exit` reports aborted backups
                    self._on_done(str(error))
            else:
                self._on_done("")
            self._is_busy.clear()

    def _back_up(self, checkpoint: Checkpoint) -> None:
        x = checkpoint.arrays["x"]  # the model's flat parameter vector
        if "{file}" in self._target:
            copy = RunFolder(self._run.path / COMMAND_INPUT_FOLDER)  # not the run's own model file, which may be newer
            save_model(copy, self._model, x, self._experiment, self.calibration)
            self._run_command(copy.model)
            return
        copy = RunFolder(Path(self._target).expanduser() / self._folder_name)
        copy.path.mkdir(parents=True, exist_ok=True)
        experiment = msgspec.structs.replace(self._experiment, node=NodeSpec())
        metadata = {key: value for key, value in self._run.notes().items() if key != "node"}
        write_spec(copy, experiment)
        copy.note(**metadata)
        save_model(copy, self._model, x, self._experiment, self.calibration)
        write_atomically(copy.checkpoints.folder / checkpoint.path.name, checkpoint.path.read_bytes())
        for old in copy.checkpoints.paths():
            if old.name != checkpoint.path.name:
                old.unlink()

    def _run_command(self, file: Path) -> None:
        """Run the command without a shell, {file} replaced by `file`. Raises SpecError with its last error line."""
        argv = [word.replace("{file}", str(file)) for word in shell.split(self._target)]
        with ChildGuard() as guard:  # however this process ends, the command and its child processes end with it
            # `back_up_at_exit` sets `_is_aborted`, then closes the guard. This thread stores the guard, then reads
            # `_is_aborted`. In any interleaving, the command is therefore either killed or never started.
            self._guard = guard
            if self._is_aborted:
                raise SpecError(f"{argv[0]}: not started, because the node is shutting down")
            process = guard.start(argv)
            try:
                _, errors = process.communicate(timeout=COMMAND_TIMEOUT_S)
            except subprocess.TimeoutExpired as error:
                guard.close()
                process.communicate()
                raise SpecError(f"{argv[0]}: timed out after {COMMAND_TIMEOUT_S:g} s") from error
        if process.returncode:
            error_lines = errors.decode(errors="replace").strip().splitlines() or [f"exit status {process.returncode}"]
            raise SpecError(f"{argv[0]}: {error_lines[-1][:ERROR_CHARS_MAX]}")
