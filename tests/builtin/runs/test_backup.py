"""Tests for backups to a folder or through a command, and for how their failures are reported."""

import os
import queue
import shlex
import sys
import time
from pathlib import Path

import msgspec
import numpy as np
import pytest

from gossip.builtin.models.model import build_model
from gossip.builtin.runs.backup import BACKUP_EVERY_S, SHUTDOWN_TIMEOUT_S, Backup
from gossip.builtin.runs.folder import create_folder, read_experiment
from gossip.builtin.runs.model_file import load_parameters, save_model
from gossip.builtin.spec import load
from gossip.builtin.spec.sections import NodeSpec
from gossip.node.folder import RunFolder

EXPERIMENT = load(Path(__file__).parents[3] / "deploy" / "experiments" / "two-machines.toml")
MODEL = build_model(EXPERIMENT.layers, EXPERIMENT.recipe.mean, EXPERIMENT.recipe.std)
# The length of the parameter vector, padded to a multiple of 256 as in a real checkpoint.
PADDED = -(-MODEL.dim // 256) * 256
SECRET = "curl -u me:password"


class BackupFixture:
    """A run with a checkpoint, and its backup."""

    def __init__(self, tmp_path: Path, target: str) -> None:
        experiment = msgspec.structs.replace(EXPERIMENT, node=NodeSpec(backup=SECRET))
        self.run = create_folder(experiment, tmp_path / "run")
        self.run.note(node={"data_dir": SECRET}, result={"outcome": "left"})
        (self.run.path / "node.key").write_text(SECRET)
        (self.run.path / "swarm.json").write_text(SECRET)
        self.results: queue.SimpleQueue[str] = queue.SimpleQueue()
        self.backup = Backup(target, self.run, experiment, MODEL, "run-node-00", self.results.put)

    def save(self, step: int) -> Path:
        x = np.zeros(PADDED, np.float32)
        x[: MODEL.dim] = step
        return self.run.checkpoints.save(step, {"x": x}, {"node": {}})

    def back_up(self, step: int, now: float) -> str:
        """Save a checkpoint and back it up. Return the error message, or "" on success."""
        self.backup.on_checkpoint(self.save(step), now)
        return self.results.get(timeout=30)


def test_folder_backup_is_a_readable_run_without_secrets(tmp_path: Path) -> None:
    """A backup has the run's settings, metadata, model and newest checkpoint, but no keys or machine settings."""
    fixture = BackupFixture(tmp_path, str(tmp_path / "backup"))
    assert fixture.back_up(1, 0.0) == ""
    assert fixture.back_up(2, BACKUP_EVERY_S) == ""
    copy = RunFolder.open(tmp_path / "backup" / "run-node-00")
    assert read_experiment(copy).hash == EXPERIMENT.hash and load(copy.path / "spec.toml").hash == EXPERIMENT.hash
    assert (load_parameters(copy.model, MODEL) == 2).all()
    assert [path.name for path in copy.checkpoints.paths()] == ["checkpoint-2.safetensors"]
    for path in copy.path.rglob("*"):
        assert path.is_dir() or SECRET.encode() not in path.read_bytes(), path
    assert not {"node.key", "swarm.json"} & {path.name for path in copy.path.iterdir()}


def test_backups_are_rate_limited(tmp_path: Path) -> None:
    """The final backup is exempt from the limit."""
    fixture = BackupFixture(tmp_path, str(tmp_path / "backup"))
    assert fixture.back_up(1, 0.0) == ""
    fixture.backup.on_checkpoint(fixture.save(2), BACKUP_EVERY_S - 1)
    assert fixture.backup.back_up_at_exit(fixture.save(3)) == ""
    assert fixture.results.get(timeout=30) == "" and fixture.results.empty()
    assert (load_parameters(RunFolder(tmp_path / "backup" / "run-node-00").model, MODEL) == 3).all()


def test_command_receives_the_model_file(tmp_path: Path) -> None:
    """No shell is used, so special characters reach the command unchanged."""
    copy = tmp_path / "with blank; $HOME.safetensors"
    program = "import shutil, sys; shutil.copy(sys.argv[1], sys.argv[2])"
    fixture = BackupFixture(tmp_path, shlex.join([sys.executable, "-c", program, "{file}", str(copy)]))
    assert fixture.back_up(1, 0.0) == ""
    assert (load_parameters(copy, MODEL) == 1).all()


def test_command_backup_does_not_overwrite_the_run_model(tmp_path: Path) -> None:
    """The checkpoint may be older than the model that was saved at the very end."""
    fixture = BackupFixture(tmp_path, shlex.join([sys.executable, "-c", "", "{file}"]))
    newer = np.full(PADDED, 9, np.float32)
    save_model(fixture.run, MODEL, newer, EXPERIMENT)
    assert fixture.back_up(1, 0.0) == ""
    assert (load_parameters(fixture.run.model, MODEL) == 9).all()


@pytest.mark.slow
def test_aborted_command_leaves_no_process(tmp_path: Path) -> None:
    """The command and its children hold a pipe open, so its EOF proves that all have ended."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    fixture = BackupFixture(tmp_path, f"sh -c 'exec 3>{pipe}; echo ready >&3; sleep 120; true' {{file}}")
    fixture.backup.on_checkpoint(fixture.save(1), 0.0)
    with pipe.open() as reader:
        assert reader.readline() == "ready\n"
        stop_requested_at = time.perf_counter() - SHUTDOWN_TIMEOUT_S
        assert "it did not finish within" in fixture.backup.back_up_at_exit(fixture.save(2), lambda: stop_requested_at)
        assert reader.read() == ""
    assert fixture.results.empty(), (
        "the timeout must be returned by `Backup.back_up_at_exit`, not passed to the callback"
    )


@pytest.mark.slow
def test_stop_request_shortens_the_wait_for_the_final_backup(tmp_path: Path) -> None:
    """The final backup may take minutes, and Ctrl-C must work during that time."""
    fixture = BackupFixture(tmp_path, "sh -c 'sleep 120; true' {file}")
    poll_times: list[float] = []

    def stop_requested_at() -> float | None:
        """Report no stop request at the first poll, and an already overdue one from then on."""
        poll_times.append(time.perf_counter() - SHUTDOWN_TIMEOUT_S)
        return poll_times[1] if len(poll_times) > 1 else None

    started_at = time.perf_counter()
    assert "it did not finish within" in fixture.backup.back_up_at_exit(fixture.save(1), stop_requested_at)
    assert time.perf_counter() - started_at < 30


@pytest.mark.parametrize(
    ("target", "message"),
    [
        (f"{sys.executable} -c 'import sys; sys.exit(\"first\\nno such bucket\")' {{file}}", "no such bucket"),
        (f"{sys.executable} -c 'import sys; sys.exit(3)' {{file}}", "exit status 3"),
        ("no-such-command {file}", "no-such-command: cannot be run"),
    ],
)
def test_failed_command_reports_its_error(tmp_path: Path, target: str, message: str) -> None:
    """The message is the last line of stderr, and later backups are still attempted."""
    fixture = BackupFixture(tmp_path, target)
    assert message in fixture.back_up(1, 0.0)
    assert message in fixture.back_up(2, BACKUP_EVERY_S)


@pytest.mark.posix("ENOTDIR")
def test_unwritable_folder_reports_its_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert "Not a directory" in BackupFixture(tmp_path, str(tmp_path / "file" / "backup")).back_up(1, 0.0)
