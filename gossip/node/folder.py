"""Writes and reads a run's folder, runs/NAME/.

It holds run.json (the run's description, commit, machine, versions and result), events.jsonl and the node's keys. The
fields of run.json are called notes. Each trainer adds files of its own.
"""

import importlib.metadata
import os
import platform
import subprocess
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossip import __version__
from gossip.errors import SpecError, cause, writing_to
from gossip.node.checkpoint import Checkpoints
from gossip.node.history import COMPLETED, RunHistory
from gossip.node.observe import EventFile, unreadable_log_error
from gossip.platforms.files import open_descriptor, portable_name, read_file
from gossip.platforms.locks import Lock
from gossip.swarm.description import RunDescription, canonical_json
from gossip.util.atomic_files import is_temporary, write_atomically
from gossip.util.strict_json import parse_json, strict_json

# Packages whose versions are recorded in run.json.
PACKAGES = ("pyzmq", "numpy", "numba", "msgpack", "lz4", "pillow", "msgspec", "safetensors", "cryptography")


@dataclass(frozen=True, slots=True)
class RunFolder:
    """One run's folder."""

    path: Path

    @classmethod
    def create(cls, description: RunDescription, wanted: Path | None = None, under: Path = Path("runs")) -> RunFolder:
        """Create a run folder with its run.json. See `create_empty`."""
        run = cls.create_empty(description.name, wanted, under)
        run.describe(description)
        return run

    @classmethod
    def create_empty(cls, name: str, wanted: Path | None, under: Path) -> RunFolder:
        """Create the folder `wanted`, or else the first unused one among `name`, `name`-2, ... in `under`.

        Raises:
            SpecError: If the folder cannot be created, or already holds a run.
        """
        try:
            run = cls(wanted or _create_unique_folder(under, name))
            run.path.mkdir(parents=True, exist_ok=True)
            if (run.path / "run.json").exists():
                raise SpecError(f"{run.path}: holds a run already; choose another --run-dir or remove it")
        except OSError as error:
            path = wanted or under / name
            raise SpecError(f"{path}: cannot make the run's folder ({cause(error)}); choose another") from error
        return run

    @classmethod
    def open(cls, path: str | Path) -> RunFolder:
        """Return an existing run, by its folder or its name under runs/. Raises SpecError."""
        for candidate in (Path(path), Path("runs") / path):
            try:
                if (candidate / "run.json").is_file():
                    return cls(candidate)
            except PermissionError as error:
                raise SpecError(
                    f"{candidate}: cannot be read ({cause(error)}); does it belong to another user?"
                ) from error
            except OSError:  # the name is too long
                continue
        raise SpecError(f"{str(path)[:200]}: no run there; expected a folder with run.json, such as runs/NAME")

    @property
    def events(self) -> Path:
        return self.path / "events.jsonl"

    def open_events(self) -> EventFile:
        """Open events.jsonl for appending. Raises SpecError."""
        with writing_to(self.events, "choose another folder"):
            return EventFile(self.events)

    def history(self, only_present: bool = False) -> RunHistory:
        """Read the event log into a `RunHistory`. Raises GossipError.

        If `only_present` is true, a long log is read only in part: enough to find each node's current state.
        """
        history = RunHistory(self.events, only_present)
        try:
            history.update()
        except OSError as error:
            raise unreadable_log_error(self.events, error) from error
        return history

    @property
    def name(self) -> str:
        """The run's name. It is the folder's name, or RUN for a node's subfolder RUN/nodes/NODE."""
        return self.path.parents[1].name if self.path.parent.name == "nodes" else self.path.name

    def with_nodes(self) -> list[Path]:
        """Return this folder, followed by the subfolders of the local nodes in nodes/."""
        return [self.path, *sorted(self.path.glob("nodes/*/"))]

    def further_members(self) -> list[RunFolder]:
        """Return the folders of the members that `gossip run --nodes` has started beside this one.

        Only their own logs tell how they have ended. A launcher that is no member itself logs for all of its nodes.
        """
        logs = sorted(self.path.glob("nodes/*/events.jsonl")) if (self.path / "node.key").exists() else []
        return [RunFolder(log.parent) for log in logs]

    @property
    def checkpoints(self) -> Checkpoints:
        return Checkpoints(self.path / "checkpoints")

    @property
    def node_key(self) -> Path:
        """The file with the node's CURVE secret key. It does not exist if --key names a different file."""
        return self.path / "node.key"

    @property
    def is_finished(self) -> bool:
        """Whether the node of this folder has reached the end of the run. Raises SpecError."""
        result = self.notes().get("result")
        return isinstance(result, dict) and result.get("outcome") in COMPLETED

    @property
    def owner_key(self) -> Path:
        """The secret key that signs commands such as pause, stop and ban.

        Only the run that founded the swarm has this file.
        """
        return self.path / "owner.key"

    @property
    def model(self) -> Path:
        return self.path / "model.safetensors"

    @property
    def picture(self) -> Path:
        """The plot of the run's accuracy."""
        return self.path / "accuracy.svg"

    def describe(self, description: RunDescription, **facts: Any) -> None:
        """Write run.json, with the description, the environment and `facts`. Others then take the folder for a run."""
        self.note(spec=parse_json(description.canonical), began=time.time(), **facts, **_environment())

    def description(self) -> RunDescription:
        """Return the run's description, from run.json. Raises SpecError."""
        return description_in(self.notes(), self.path)

    def notes(self) -> dict[str, Any]:
        """Return the content of run.json. Raises SpecError."""
        try:
            return parse_json(read_file(self.path / "run.json").decode())
        except (OSError, ValueError) as error:
            raise SpecError(f"{self.path}/run.json: cannot be read ({cause(error)})") from error

    def clear_if_half_made(self) -> None:
        """Delete the first files of a run whose process was killed before anything happened in it.

        Call it with the run's lock held. Raises SpecError.
        """
        has_started = any((self.path / name).exists() for name in ("events.jsonl", "swarm.json", "checkpoints"))
        if (self.path / "run.json").exists() and not has_started and "result" not in self.notes():
            for name in ("run.json", "spec.toml", "recipe.toml", "owner.key", "init.safetensors"):
                (self.path / name).unlink(missing_ok=True)

    def sweep(self) -> None:
        """Delete temporary files of processes that were killed while they wrote. Call it with the run's lock held."""
        for path in self.path.iterdir():
            if is_temporary(path):
                path.unlink(missing_ok=True)

    def note(self, **facts: Any) -> None:
        """Add or update fields of run.json."""
        existing = self.notes() if (self.path / "run.json").exists() else {}
        self.write("run.json", strict_json(existing | facts, indent=1).encode())

    def save_picture(self, svg: str) -> None:
        self.write(self.picture.name, svg.encode())

    def write(self, name: str, data: bytes) -> None:
        """Write a file atomically. Raises SpecError, such as for a full disk or a missing folder."""
        with writing_to(self.path / name, "make room or choose another folder"):
            write_atomically(self.path / name, data)


class RunLock(Lock):
    """Allows one process per run folder. The kernel releases the lock when the process ends, however it ends."""

    NAME = "lock"

    @classmethod
    def take(cls, folder: Path) -> RunLock:
        """Lock the folder. Raises BlockingIOError if another process holds the lock, and OSError on other failures."""
        return cls(open_descriptor(folder / cls.NAME, os.O_RDWR | os.O_CREAT, 0o666))


def description_in(notes: Any, folder: Path) -> RunDescription:
    """Return the description in the notes of this folder. Raises SpecError."""
    try:
        return RunDescription.read(canonical_json(notes["spec"]), f"{folder}/run.json")
    except (KeyError, TypeError) as error:
        if isinstance(notes, dict) and "job" in notes:
            raise SpecError(f"{folder}: belongs to a queue job, which has no gossip experiment or model") from error
        raise SpecError(f"{folder}/run.json: contains no experiment settings; was it written by gossip?") from error


def start_time(folder: Path, notes: Mapping[str, Any]) -> float:
    """Return the Unix time at which a run began, or 0 if it is unknown. Up to version 0.8.0, only spec.toml had it."""
    if isinstance(began := notes.get("began"), float):
        return began
    try:
        return (folder / "spec.toml").stat().st_mtime
    except OSError:
        return 0.0


def _create_unique_folder(under: Path, name: str) -> Path:
    """Create a new folder, `name` or `name`-2, -3, ... Safe against processes that start at the same time.

    Raises OSError.
    """
    name = portable_name(name)
    path = under / name
    number = 1
    while True:
        try:
            path.mkdir(parents=True)
            return path
        except FileExistsError:
            number += 1
            path = under / f"{name}-{number}"


def _environment() -> dict[str, Any]:
    """Return the commit, machine and versions, for reproducing the run."""
    versions = {name: importlib.metadata.version(name) for name in PACKAGES}
    machine = {"system": platform.platform(), "processor": platform.machine(), "python": platform.python_version()}
    return {"gossip": __version__, "commit": _commit(), "machine": machine, "versions": versions}


def _commit() -> str | None:
    """Return the current git commit, or None if gossip is not running from a git checkout."""
    command = ["git", "-C", str(Path(__file__).parent), "rev-parse", "HEAD"]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=5, check=True).stdout.strip()
    except OSError, subprocess.SubprocessError:
        return None
