"""Tests for checkpoints: exact round trips, retention, corruption, and atomicity when a save fails.

A checkpoint holds arrays, such as the flat parameter vector "x", and JSON metadata called notes.
"""

import array
import errno
import io
import itertools
import json
import os
import random
import select
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import pytest
from msgspec.structs import replace

from gossip.builtin.models.model import build_model
from gossip.builtin.spec import load
from gossip.builtin.training.trainer import Trainer, TrainerState
from gossip.data.store import load_dataset
from gossip.errors import DataError, SpecError
from gossip.node import checkpoint
from gossip.node.checkpoint import (
    HEADER_BYTES_MAX,
    NEWEST_KEPT_COUNT,
    OLDER_MAX,
    Checkpoint,
    Checkpoints,
    read_checkpoint,
    read_notes,
    saved_at,
    select_retained,
)
from gossip.swarm.mixing import replica
from gossip.util import atomic_files

EXPERIMENT = load(Path(__file__).parents[2] / "deploy" / "experiments" / "two-machines.toml")
NOTES = {"a": [1, 2.5, "ä"], "b": {"c": None}}


def arrays(step: int) -> dict[str, np.ndarray]:
    return {"x": np.full(1000, step, np.float32), "mixed_at": np.arange(step, step + 10, dtype=np.int32)}


def saved_steps(checkpoints: Checkpoints) -> list[int]:
    return [read_checkpoint(path).step for path in checkpoints.paths()]


@pytest.fixture
def checkpoints(tmp_path: Path) -> Checkpoints:
    return Checkpoints(tmp_path / "checkpoints")


# -- The file ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("shape", [(0,), (3, 0), (), (1, 2)], ids=str)
def test_arrays_of_any_shape_round_trip(checkpoints: Checkpoints, shape: tuple[int, ...]) -> None:
    """This includes empty arrays: a model without normalisation layers has no running statistics."""
    inputs = {"none": np.zeros(shape, np.float32), "x": np.ones(3, np.float32)}
    loaded = read_checkpoint(checkpoints.save(1, inputs, NOTES))
    assert {name: array.shape for name, array in loaded.arrays.items()} == {"none": shape, "x": (3,)}


def test_round_trip_is_exact_and_two_checkpoints_are_kept(checkpoints: Checkpoints) -> None:
    for step in (5, 9, 10, 100):
        checkpoints.save(step, arrays(step), NOTES)
    assert saved_steps(checkpoints) == [100, 10]
    loaded, errors = checkpoints.load()
    assert loaded is not None and not errors
    assert (loaded.step, loaded.notes) == (100, NOTES)
    assert {name: array.tobytes() for name, array in loaded.arrays.items()} == {
        name: array.tobytes() for name, array in arrays(100).items()
    }
    assert (
        sorted(path.name for path in checkpoints.folder.iterdir()) == [path.name for path in checkpoints.paths()][::-1]
    )


def test_retention_gaps_grow_with_age(tmp_path: Path) -> None:
    """With one save a minute, a user can still roll back an attack that is noticed a day later."""
    saved: list[int] = []
    for now in range(0, 3 * 86_400, 60):
        older = [saved[index] for index in select_retained([now - save_time for save_time in saved[:-1]], OLDER_MAX)]
        saved = [*older, *saved[-1:], now]
        ages = [now - save_time for save_time in saved]
        assert len(saved) <= NEWEST_KEPT_COUNT + OLDER_MAX and (ages[0] > 86_400 or ages[0] == now)
        assert all(a <= 3 * b for a, b in itertools.pairwise(ages[:-1]))


def pass_time_after(step: int, checkpoints: Checkpoints) -> None:
    """Simulate the time that passes after saving `step`, by moving the files' modification times back.

    Checkpoint 2 follows checkpoint 1 after only a second, so it will be pruned. Checkpoint 3 follows 20 minutes later,
    so it will be kept.
    """
    seconds = {1: 1, 2: 1200}.get(step, 60)
    for path in checkpoints.paths():
        os.utime(path, (path.stat().st_mtime - seconds,) * 2)


def test_a_live_node_keeps_older_checkpoints_until_the_run_is_over(tmp_path: Path) -> None:
    checkpoints = Checkpoints(tmp_path / "checkpoints", OLDER_MAX)
    for step in range(1, 6):
        path = checkpoints.save(step, arrays(step), NOTES | {"saved_at": 7.0 * step})
        assert saved_at(path, read_notes(path)) == 7.0 * step
        pass_time_after(step, checkpoints)
    assert saved_steps(checkpoints) == [5, 4, 3, 1]
    checkpoints.delete_older_checkpoints()
    assert saved_steps(checkpoints) == [5, 4]


@pytest.mark.parametrize(("room", "steps"), [(2.1, [5, 4, 3, 1]), (1.9, [5, 4, 3]), (0.9, [5, 4])])
def test_older_checkpoints_take_a_twentieth_of_the_free_space_at_most(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room: float, steps: list[int]
) -> None:
    """`room` is the number of checkpoints that fit into 5 % of the free space.

    The oldest checkpoints are deleted first, and the newest two are always kept.
    """
    checkpoints = Checkpoints(tmp_path / "checkpoints", OLDER_MAX)
    size = checkpoints.save(1, arrays(1), NOTES).stat().st_size
    usage = shutil.disk_usage(tmp_path)._replace(free=round(20 * room * size))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    for step in range(2, 6):
        pass_time_after(step - 1, checkpoints)
        checkpoints.save(step, arrays(step), NOTES)
    assert saved_steps(checkpoints) == steps


def test_checkpoint_is_a_standard_safetensors_file(checkpoints: Checkpoints) -> None:
    """The parameters can be read without gossip."""
    import safetensors

    path = checkpoints.save(7, arrays(7), NOTES)
    with safetensors.safe_open(path, "numpy") as file:
        assert (file.get_tensor("x") == 7).all()
        assert json.loads(file.metadata()["notes"]) == NOTES


def test_checkpoint_is_valid_if_arrays_change_during_the_save(
    checkpoints: Checkpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large state is not copied first, and training continues while it is written."""
    monkeypatch.setattr(checkpoint, "PIECE_BYTES", 400)
    changing = arrays(1)
    pieces = checkpoint._pieces

    def while_training(*args: Any) -> Iterator[bytes]:
        for piece in pieces(*args):
            changing["x"] += 1
            yield piece

    monkeypatch.setattr(checkpoint, "_pieces", while_training)
    loaded = read_checkpoint(checkpoints.save(1, changing, NOTES))
    assert loaded.arrays["x"][0] < loaded.arrays["x"][-1], "the file mixes values from several steps"


def test_load_returns_none_without_checkpoints(checkpoints: Checkpoints) -> None:
    assert checkpoints.load() == (None, [])


@pytest.mark.parametrize("where", ["start", "header", "notes", "tensor", "end", "cut", "empty"])
def test_load_falls_back_from_a_corrupt_checkpoint(checkpoints: Checkpoints, where: str) -> None:
    """The previous checkpoint is used, and the corruption is reported."""
    checkpoints.save(1, arrays(1), NOTES)
    path = checkpoints.save(2, arrays(2), NOTES)
    data = bytearray(path.read_bytes())
    offsets = {"start": 0, "header": 40, "notes": data.index(b"2.5"), "tensor": len(data) - 900, "end": len(data) - 1}
    if where in offsets:
        data[offsets[where]] ^= 0x10
    path.write_bytes({"cut": data[:-7], "empty": b""}.get(where, data))
    loaded, errors = checkpoints.load()
    assert loaded is not None and loaded.step == 1
    assert len(errors) == 1 and "checkpoint-2.safetensors: damaged" in errors[0]


def test_no_flipped_byte_silently_changes_the_state(checkpoints: Checkpoints) -> None:
    """A changed byte anywhere is noticed, or changes nothing that is read."""
    small = {"x": np.arange(4, dtype=np.float32)}
    path = checkpoints.save(1, small, {"n": 1})
    data = path.read_bytes()
    for position in range(len(data)):
        changed = bytearray(data)
        changed[position] ^= 0x01
        path.write_bytes(changed)
        try:
            loaded = read_checkpoint(path)
        except SpecError:
            continue
        assert loaded.notes == {"n": 1} and loaded.arrays["x"].tobytes() == small["x"].tobytes(), position


def test_load_raises_if_all_checkpoints_are_corrupt(checkpoints: Checkpoints) -> None:
    """Starting from scratch silently would discard hours of training."""
    for step in (1, 2):
        checkpoints.save(step, arrays(step), NOTES).write_bytes(b"rotten")
    with pytest.raises(SpecError, match=r"(?s)checkpoint-2.*checkpoint-1.*start a new run with --fresh"):
        checkpoints.load()


def test_load_falls_back_from_a_rejected_checkpoint(checkpoints: Checkpoints) -> None:
    """For example, a user may have copied in the checkpoint of another model."""
    for step in (1, 2):
        checkpoints.save(step, arrays(step), NOTES)

    def accept(checkpoint: Checkpoint) -> None:
        if checkpoint.step == 2:
            raise DataError("another model's")

    loaded, errors = checkpoints.load(accept)
    assert loaded is not None and loaded.step == 1 and "another model's" in errors[0]


def test_corrupt_checkpoint_does_not_displace_a_valid_checkpoint(checkpoints: Checkpoints) -> None:
    """After a fallback, the corrupt file has the highest step, so it would otherwise be retained."""
    for step in (1, 2):
        checkpoints.save(step, arrays(step), NOTES)
    checkpoints.paths()[0].write_bytes(b"rotten")
    loaded, _ = checkpoints.load()
    assert loaded is not None
    checkpoints.set_aside(newer_than=loaded.step)
    assert saved_steps(checkpoints) == [1]
    checkpoints.save(2, arrays(2), NOTES)
    assert saved_steps(checkpoints) == [2, 1]


# -- Resuming exactly ---------------------------------------------------------------------------------


def make_trainer(order_seed: int = 3, **changed: Any) -> Trainer:
    dataset = load_dataset(EXPERIMENT.recipe)
    model = build_model(EXPERIMENT.layers, EXPERIMENT.recipe.mean, EXPERIMENT.recipe.std)
    shard = np.arange(100, 400)
    train = replace(EXPERIMENT.train, **changed)
    return Trainer(train, EXPERIMENT.seed, model, dataset, shard, order_seed=order_seed)


def exchange(initiator: Trainer, other: Trainer) -> None:
    """Average 30 % of the two trainers' parameters, as two nodes would."""
    assert (
        replica.exchange(initiator.replica, other.replica, 0.3, with_moments=True, with_projections=False) is not None
    )


def exact_state(trainer: Trainer) -> dict[str, Any]:
    """Return the trainer's exact state, except for policy statistics that a restart resets."""
    state = trainer.state()
    counters = {**state.counters, "policy": state.counters["policy"]["trust"]["updates"]}
    return {**{name: array.tobytes() for name, array in state.arrays.items()}, "counters": counters}


@pytest.mark.slow
def test_resumed_trainer_matches_an_uninterrupted_one(checkpoints: Checkpoints) -> None:
    """This covers parameters, momentum, batches across epochs, warm-up after joining, and averaging with a peer."""
    trainer, peer = make_trainer(), make_trainer(order_seed=4)
    trainer.progress = 0.1
    trainer.begin(20)
    for _ in range(12):
        trainer.step()
        peer.step()
        exchange(trainer, peer)
    state = trainer.state()
    checkpoints.save(trainer.steps, state.arrays, {"trainer": state.counters})
    peer_state = peer.state()

    def train_further(subject: Trainer, other: Trainer) -> dict[str, Any]:
        for _ in range(15):
            subject.step()
            exchange(subject, other)
            exchange(other, subject)
        return exact_state(subject)

    never_stopped = train_further(trainer, peer)
    loaded, _ = checkpoints.load()
    assert loaded is not None
    restored, other = make_trainer(), make_trainer(order_seed=4)
    restored.restore(TrainerState(loaded.arrays, loaded.notes["trainer"]))
    other.restore(peer_state)
    assert train_further(restored, other) == never_stopped
    assert restored.steps == 27 and restored.batches.sampler.epoch > 0


def test_automatic_batch_size_is_restored() -> None:
    """Each node adapts its batch size to its speed, and must not fall back to the default after a restart.

    With the default, a slow node's steps would take too long, and a fast node's model would drift from its peers'.
    """
    trainer = make_trainer(batch="auto")
    trainer.batch = 96
    restored = make_trainer(batch="auto")
    restored.restore(trainer.state())
    assert restored.batch == 96


def test_restore_rejects_an_incompatible_state() -> None:
    state = make_trainer().state()
    with pytest.raises(DataError, match="another key"):
        make_trainer(order_seed=5).restore(state)
    short = TrainerState(state.arrays | {"ref": state.arrays["ref"][:-1]}, state.counters)
    with pytest.raises(DataError, match="state's ref is float32"):
        make_trainer().restore(short)
    broken = TrainerState(state.arrays | {"x": np.full_like(state.arrays["x"], np.inf)}, state.counters)
    with pytest.raises(DataError, match="not finite"):
        make_trainer().restore(broken)
    with pytest.raises(DataError, match="another version"):
        make_trainer().restore(TrainerState(state.arrays, {"order_seed": 3}))


# -- File systems without dir fsync --------------------------------------------------------------------


def test_old_checkpoints_are_deleted_without_directory_fsync(
    checkpoints: Checkpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On file systems that cannot sync a directory, checkpoints must not pile up."""
    real_fsync = os.fsync

    def fsync(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        real_fsync(fd)

    monkeypatch.setattr(os, "fsync", fsync)
    for step in (1, 2, 3):
        checkpoints.save(step, arrays(step), NOTES)
    assert saved_steps(checkpoints) == [3, 2]


# -- Disks that fill up -------------------------------------------------------------------------------


class Disk:
    """Counts file operations, and makes operation number `fails_at` fail with ENOSPC."""

    def __init__(self, fails_at: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.operations = 0
        self._fails_at = fails_at
        real_open, real_fsync, real_replace = atomic_files.open_new, os.fsync, Path.replace

        def open_new(path: Path, mode: int) -> BinaryIO:
            self.operate()
            return FailingFile(self, real_open(path, mode))  # type: ignore[return-value]

        def fsync(fd: int) -> None:
            self.operate()
            real_fsync(fd)

        def replace(source: Path, target: Path) -> Path:
            self.operate()
            return real_replace(source, target)

        monkeypatch.setattr(atomic_files, "open_new", open_new)
        monkeypatch.setattr(os, "fsync", fsync)
        monkeypatch.setattr(Path, "replace", replace)

    def operate(self) -> None:
        self.operations += 1
        if self.operations == self._fails_at:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class FailingFile(io.RawIOBase):
    """A file whose failing write stores only half of its data."""

    def __init__(self, disk: Disk, file: BinaryIO) -> None:
        self._disk, self._file = disk, file

    def write(self, part: Any) -> int:
        try:
            self._disk.operate()
        except OSError:
            self._file.write(memoryview(part)[: len(part) // 2])
            raise
        return self._file.write(part)

    def flush(self) -> None:
        if not self._file.closed:
            self._disk.operate()
            self._file.flush()

    def seek(self, offset: int) -> int:
        return self._file.seek(offset)

    def fileno(self) -> int:
        return self._file.fileno()

    def close(self) -> None:
        self._file.close()


def test_failed_save_preserves_the_previous_checkpoint(checkpoints: Checkpoints) -> None:
    """Each file operation fails in turn: opening, every write, flushing, syncing, renaming, and syncing the folder."""
    checkpoints.save(1, arrays(1), NOTES)
    total = 99
    for fails_at in range(1, 100):
        with pytest.MonkeyPatch.context() as monkeypatch:
            disk = Disk(fails_at, monkeypatch)
            try:
                checkpoints.save(2, arrays(2), NOTES)
            except OSError as error:
                assert error.errno == errno.ENOSPC
            else:
                total = fails_at
                break
        loaded, errors = checkpoints.load()
        # Only the very last operation, syncing the folder, comes after the rename: the new file is then complete.
        assert loaded is not None and not errors and loaded.step in (1, 2)
        assert not [path for path in checkpoints.folder.iterdir() if path not in checkpoints.paths()]
        if loaded.step == 2:
            loaded.path.unlink()
    assert 7 < total == disk.operations + 1 and saved_steps(checkpoints) == [2, 1]


@contextmanager
def file_size_limit(size: int) -> Iterator[None]:
    """Make writes beyond `size` fail with EFBIG. This needs no root, and Python ignores SIGXFSZ."""
    resource = pytest.importorskip("resource", reason="needs POSIX")
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_file_size_limit_preserves_the_previous_checkpoint(checkpoints: Checkpoints) -> None:
    path = checkpoints.save(1, arrays(1), NOTES)
    size = path.stat().st_size
    for limit in range(0, size, 97):
        with file_size_limit(limit), pytest.raises(OSError):
            checkpoints.save(2, arrays(2), NOTES)
        assert saved_steps(checkpoints) == [1]
        assert list(checkpoints.folder.iterdir()) == [path]


@pytest.mark.root
def test_full_disk_preserves_the_previous_checkpoint(tmp_path: Path) -> None:
    """A small tmpfs is filled gradually, so that saves fail at many different offsets."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "gossip-test", tmp_path], check=True)
    try:
        checkpoints = Checkpoints(tmp_path / "checkpoints")
        big = {"x": np.ones(60_000, np.float32)}
        checkpoints.save(1, big, NOTES)
        ballast = tmp_path / "ballast"
        failed = 0
        for kilobytes in range(0, 1800, 4):
            with suppress(OSError):  # fill the disk as far as possible
                ballast.write_bytes(bytes(1024 * kilobytes))
            try:
                checkpoints.save(2 + kilobytes, big, NOTES)
            except OSError as error:
                assert error.errno == errno.ENOSPC
                failed += 1
            loaded, errors = checkpoints.load()
            assert loaded is not None and not errors
            assert not [path for path in checkpoints.folder.iterdir() if path not in checkpoints.paths()]
        assert 20 < failed < 450
    finally:
        subprocess.run(["umount", tmp_path], check=True)


# -- Processes that are killed ------------------------------------------------------------------------

SAVE_LOOP_PROGRAM = """
import array, sys, types
from pathlib import Path
from gossip.node.checkpoint import Checkpoints

checkpoints, step = Checkpoints(Path(sys.argv[1])), int(sys.argv[2])
checkpoints.remove_temporary_files()
sys.stdout.write("ready")
sys.stdout.flush()
while True:
    step += 1
    arrays = {name: array.array("f", [step]) * 50_000 for name in ("momentum", "ref", "x")}
    checkpoints.save(step, arrays, {"step": step})
"""


def kill_often(folder: Path, kills: int, seed: int, workers: int = 8) -> None:
    """Repeatedly kill processes that save checkpoints in a loop, and check that a valid checkpoint remains."""
    rng = random.Random(seed)
    worker_dirs = [folder / f"lane{number}" for number in range(workers)]
    for worker_dir in worker_dirs:
        Checkpoints(worker_dir).save(0, {"x": array.array("f", [0.0])}, {"step": 0})
    last = dict.fromkeys(worker_dirs, 0)
    interrupted_saves = 0
    for first in range(0, kills, workers):
        savers = {
            worker_dir: subprocess.Popen(
                [sys.executable, "-S", "-E", "-c", SAVE_LOOP_PROGRAM, worker_dir, str(last[worker_dir])],
                stdout=subprocess.PIPE,
                cwd=Path(__file__).parents[2],
            )
            for worker_dir in worker_dirs[: kills - first]
        }
        for saver in savers.values():
            assert saver.stdout is not None and select.select([saver.stdout], [], [], 30.0)[0]
        for worker_dir in rng.sample(list(savers), len(savers)):
            saver = savers[worker_dir]
            try:
                saver.wait(rng.uniform(0.0, 0.02))  # a save takes some milliseconds
                pytest.fail("the saving process exited before it was killed")
            except subprocess.TimeoutExpired:
                saver.kill()
            saver.communicate()
        for worker_dir in savers:
            if any(path.name.startswith(".") for path in worker_dir.iterdir()):
                interrupted_saves += 1
            loaded, errors = Checkpoints(worker_dir).load()
            assert not errors, f"seed {seed}, kill {first}: {errors}"
            assert loaded is not None and loaded.step >= last[worker_dir]
            assert all((array == loaded.step).all() for array in loaded.arrays.values())
            last[worker_dir] = loaded.step
    assert interrupted_saves > kills // 10, "too few processes were killed during a write for the test to be meaningful"


@pytest.mark.slow
def test_kill_during_save_leaves_a_valid_checkpoint(tmp_path: Path) -> None:
    """Either the old or the new file must be complete."""
    kill_often(tmp_path, kills=16, seed=1)


@pytest.mark.soak
def test_many_kills_during_saves_leave_valid_checkpoints(tmp_path: Path) -> None:
    kill_often(tmp_path, kills=160, seed=2)


def test_leftover_temporary_files_are_removed(checkpoints: Checkpoints) -> None:
    checkpoints.save(1, arrays(1), NOTES)
    (checkpoints.folder / ".checkpoint-2.safetensors.123").write_bytes(b"half")
    checkpoints.remove_temporary_files()
    assert [path.name for path in checkpoints.folder.iterdir()] == ["checkpoint-1.safetensors"]


def test_save_rejects_oversized_metadata(checkpoints: Checkpoints) -> None:
    """An unreadable checkpoint would displace the valid checkpoints."""
    checkpoints.save(1, arrays(1), {})
    with pytest.raises(OSError, match="can be read back"):
        checkpoints.save(2, arrays(2), {"long": "x" * HEADER_BYTES_MAX})
    assert saved_steps(checkpoints) == [1]
