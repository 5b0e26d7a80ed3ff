"""Keeps a loop's model, progress and optimizer state in its run folder, so that the same command continues the run.

member.json names the weights' file by its step count and is replaced after it, so a crash leaves a whole checkpoint.
The optimizer's state follows, because a cloud's notice may not suffice for it, and an earlier one will do.
A regular save is spread over several steps, and needs no second copy of a large model. Its parts then differ by those
steps, as the members' models do anyway.
"""

import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NoReturn, Protocol

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossip.errors import SpecError, cause
from gossip.loop.saving.resuming import read_folder_member
from gossip.loop.saving.saved_member import SavedMember, read_saved_member
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.node.history import SAVED_MEMBER
from gossip.platforms.files import replace_file
from gossip.swarm.protocol.newcomers.resuming import PROGRESS_LAG_MAX
from gossip.swarm.protocol.resume_state import model_samples
from gossip.swarm.transfer.files import Read, Snapshot, batches
from gossip.util.atomic_files import sync

TIME_SHARE_MAX = 0.01  # of the loop's time
# Saves are at least this far apart, and a second for each megabyte up to the maximum, which spares the disk.
INTERVAL_MIN_S, INTERVAL_MAX_S, BYTES_PER_S = 5.0, 600.0, 1e6
DELAY_SHARE, DELAY_MIN_S = 0.5, 0.02  # a regular save holds up a step for this share of its time, or this long
PIECE_BYTES = 1 << 23
OPTIMIZER_NAME, UNFINISHED = "member.optimizer", "member.*.new"

NamedArrays = Iterator[tuple[str, NDArray[Any]]]


class OptimizerState(Protocol):
    """Reads and writes the state of a library's optimizer, on the user's thread."""

    def arrays(self) -> NamedArrays:
        """Yield the state, or nothing if it cannot be saved. The loop may make steps between two items."""

    def restore(self, arrays: NamedArrays) -> None:
        """Take what `arrays` has yielded in an earlier process. Ignore it if the optimizer is of another kind."""


def save_interval_s(size_bytes: int, cost_s: float = 0.0, *, has_downloaded: bool = False) -> float:
    """Return the time between two regular saves of this size, which each take `cost_s` of the loop's time.

    A model that was downloaded since the last save is due sooner, because its donors' disks may not last.
    """
    sparing_s = 0.0 if has_downloaded else max(INTERVAL_MIN_S, min(INTERVAL_MAX_S, size_bytes / BYTES_PER_S))
    return max(sparing_s, cost_s / TIME_SHARE_MAX)


def is_worth_saving(samples: float, saved_samples: float) -> bool:
    """Return whether a model that has come as far as `samples` may replace the saved one."""
    return samples > 0 and samples >= (1 - PROGRESS_LAG_MAX) * saved_samples


class FolderCheckpoints:
    """Saves one trainer's model, on the user's thread.

    Args:
        folder: The run folder.
        trainer: Has the model.
        optimizer: The optimizer's state, if the library's adapter can save it.
        read_notes: Returns the protocol's state, or None if the member has no model of the run at the moment.
        notify: Gets a line for the user if saving fails.
    """

    def __init__(
        self,
        folder: Path,
        trainer: LoopAsTrainer,
        optimizer: OptimizerState | None,
        read_notes: Callable[[], dict[str, Any] | None],
        notify: Callable[[str], object],
    ) -> None:
        self._folder = folder
        self._trainer = trainer
        self._optimizer = optimizer
        self._read_notes = read_notes
        self._notify = notify
        self._pieces: Generator[None] | None = None  # of the save in progress
        self._committing: threading.Thread | None = None
        self._saving = threading.RLock()  # after Ctrl-C, both a LoopWatch and the process's exit may save
        self._bytes = 3 * Snapshot.size_of(trainer.model.storage_format)  # with Adam
        self._cost_s = 0.0  # the loop's time for the last save
        self._ended_at = self._returned_at = time.perf_counter()
        self._downloads = 0  # the trainer's count when the last save began
        self._has_failed = False
        self._saved_samples, self._saved_steps = 0.0, -1
        with suppress(SpecError):
            self._saved_samples = kept.model_samples if (kept := checkpointed_member(folder)) else 0.0

    @property
    def interval_s(self) -> float:
        """The time from one regular save to the next."""
        return save_interval_s(self._bytes, self._cost_s, has_downloaded=self._trainer.downloads > self._downloads)

    def on_step(self) -> None:
        """Begin a save if one is due, and go on with it for a part of a step's time."""
        began_at = time.perf_counter()
        # The mean step time includes the delays of this save, and the loop's start. The last step may be an evaluation.
        step_s = min(self._trainer.sync.step_s, began_at - self._returned_at)
        self._returned_at = began_at
        if self._pieces is None:
            if began_at < self._ended_at + self.interval_s or (self._committing and self._committing.is_alive()):
                return
            self._pieces, self._cost_s = self._write(waits_for_disk=False), 0.0
        deadline = began_at + max(DELAY_MIN_S, DELAY_SHARE * step_s)
        if all(time.perf_counter() < deadline for _ in self._pieces):
            self._pieces = None
        self._ended_at = self._returned_at = time.perf_counter()
        self._cost_s += self._ended_at - began_at

    def save(self) -> bool:
        """Save at once, and return whether the folder now has this model."""
        with self._saving:
            self.close()
            self._has_failed = False
            for _ in self._write(waits_for_disk=True):
                pass
            return self._saved_steps == self._trainer.steps

    def close(self) -> None:
        """Abandon the save in progress, and wait for the one that is complete."""
        pieces, self._pieces = self._pieces, None
        if pieces is not None:
            with suppress(ValueError):  # a signal's handler has interrupted it
                pieces.close()
        if self._committing is not None:
            self._committing.join()

    def delete(self) -> None:
        """Delete the checkpoint, once the final model is in a file."""
        self.close()
        with suppress(OSError):
            (self._folder / SAVED_MEMBER).unlink(missing_ok=True)
            for pattern in "member-*.weights", OPTIMIZER_NAME, UNFINISHED:
                for path in self._folder.glob(pattern):
                    path.unlink()

    def _write(self, *, waits_for_disk: bool) -> Generator[None]:
        trainer = self._trainer
        steps, downloads, notes = trainer.steps, trainer.downloads, self._read_notes()
        self._downloads = downloads
        samples = 0.0 if notes is None else model_samples(notes, steps)
        if notes is None or not is_worth_saving(samples, self._saved_samples):
            return
        state = {"steps": steps, "notes": notes, "policy": trainer.policy.state()}
        weights, optimizer = _weights_path(self._folder, steps), self._folder / OPTIMIZER_NAME
        with self._reporting_failure():
            with _unfinished(weights).open("wb") as file:
                yield from self._write_weights(file, trainer.sync.whole.reader())
                self._bytes = file.tell()
            if downloads != trainer.downloads:  # the file has parts of two models
                return
            self._commit(lambda: self._commit_weights(weights, state, samples), waits_for_disk)
            with _unfinished(optimizer).open("wb") as file:
                yield from _write_arrays(file, self._optimizer.arrays() if self._optimizer else iter(()))
                self._bytes += (size := file.tell())
            # After an interrupted step, the optimizer may be unreadable. An earlier state is better than none.
            self._commit(lambda: _put_in_place(optimizer) if size else _unfinished(optimizer).unlink(), waits_for_disk)

    def _write_weights(self, file: IO[bytes], read: Read) -> Iterator[None]:
        storage_format = self._trainer.model.storage_format
        for fragments in batches(storage_format.fragments()):
            values = read(np.concatenate(fragments))
            if not np.isfinite(values).all():
                raise SpecError("it holds invalid numbers")
            file.write(storage_format.words(values).data)
            yield

    def _commit(self, action: Callable[[], None], waits_for_disk: bool) -> None:
        """Call `action`, which waits for the disk, after the earlier ones."""
        earlier = self._committing

        def run() -> None:
            if earlier is not None:
                earlier.join()
            with self._reporting_failure():
                action()

        if waits_for_disk:
            run()
        else:
            self._committing = threading.Thread(target=run, name="gossip-save")
            self._committing.start()

    def _commit_weights(self, path: Path, state: dict[str, Any], samples: float) -> None:
        _put_in_place(path)
        replace(read_folder_member(self._folder, 0), **state).write(self._folder / SAVED_MEMBER)
        self._saved_samples, self._saved_steps = samples, state["steps"]
        for older in set(self._folder.glob("member-*.weights")) - {path}:
            older.unlink()

    @contextmanager
    def _reporting_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # also that of a GPU which has failed, and which has ended the loop
            for path in self._folder.glob(UNFINISHED):
                with suppress(OSError):
                    path.unlink()
            if not self._has_failed:
                self._notify(f"saving in {self._folder} for a restart has failed: {cause(error)}")
            self._has_failed = True


def _put_in_place(path: Path) -> None:
    with _unfinished(path).open("ab") as file:
        sync(file.fileno())
    replace_file(_unfinished(path), path)


def _write_arrays(file: IO[bytes], arrays: NamedArrays) -> Iterator[None]:
    """Write each name and each array in NumPy's format, in pieces."""
    for name, given in arrays:
        array = np.asarray(given, order="C")
        np.save(file, np.array(name))
        np.lib.format.write_array_header_1_0(file, np.lib.format.header_data_from_array_1_0(array))
        data = array.reshape(-1).view(np.uint8)
        for start in range(0, data.size, PIECE_BYTES):
            file.write(data[start : start + PIECE_BYTES].data)
            yield


def checkpointed_member(folder: Path) -> SavedMember | None:
    """Return the member of the folder's checkpoint, if it has one. Raises SpecError if that is damaged."""
    if not (folder / SAVED_MEMBER).exists():
        return None
    return replace(read_saved_member(folder / SAVED_MEMBER), folder=str(folder))


def load_checkpoint(member: SavedMember, trainer: LoopAsTrainer, optimizer: OptimizerState | None) -> None:
    """Load the files of a `checkpointed_member`, before its node starts. Raises SpecError if they are damaged."""
    folder = Path(member.folder)
    load_weights_file(_weights_path(folder, member.steps), trainer)
    path = folder / OPTIMIZER_NAME
    if optimizer is None or not (size := path.stat().st_size if path.exists() else 0):
        return
    try:
        with path.open("rb") as file:
            optimizer.restore((str(np.load(file)), np.load(file)) for _ in iter(file.tell, size))
    except (OSError, ValueError, EOFError) as error:
        raise SpecError(f"{path}: damaged ({cause(error)}); delete it to go on with a new optimizer") from error


def load_weights_file(path: Path, trainer: LoopAsTrainer) -> None:
    """Load the weights of a `Snapshot`, before the node starts."""

    def refuse(*_: object) -> NoReturn:
        raise SpecError(f"{path}: missing or cut short; delete {SAVED_MEMBER} beside it to join without it")

    storage_format = trainer.model.storage_format
    if not (path.exists() and path.stat().st_size == Snapshot.size_of(storage_format)):
        refuse()
    trainer.load(Snapshot(storage_format, refuse, path).read)


def _weights_path(folder: Path, steps: int) -> Path:
    return folder / f"member-{steps}.weights"


def _unfinished(path: Path) -> Path:
    return path.with_name(f"member{path.suffix}.new")
