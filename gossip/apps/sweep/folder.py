"""Reads and writes a sweep's folder, so that an interrupted sweep can resume.

sweep.json holds the experiment and the rows of the results table, spec.toml the experiment's text, and trials.jsonl one
line per ended trial. Each line is synced to disk, so a crash loses no ended trial. A lock allows only one sweep at a
time in a folder.

A point is one combination of hyperparameter values, and a trial trains one point with one random seed.
"""

import contextlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from gossip.apps.sweep.ranking import TrialProgress, progress_from_record
from gossip.apps.sweep.space import Point
from gossip.apps.sweep.trials import BaseConfig, base_from_json, trial_key
from gossip.errors import SpecError, cause, writing_to
from gossip.node.folder import RunLock
from gossip.util.atomic_files import sync, write_atomically
from gossip.util.strict_json import parse_json, strict_json


@dataclass(slots=True)
class SweepFolder:
    """A sweep's folder and its contents. `open_folder` opens one for writing, `read_folder` for reading."""

    path: Path
    base: BaseConfig
    rows: list[tuple[int, Point]]  # (row number, point); extending a sweep appends rows and never renumbers them
    records: dict[str, TrialProgress]  # the ended trials, by key
    identity: str = ""  # the hash of the configuration (`BaseConfig.identity`) with which the saved trials were trained
    _lock: RunLock | None = None
    # Whether `gossip sweep promote`, which writes a trial's values into an experiment file, also sets train.scaling.
    # False for sweeps started before version 0.4.0, so that their output does not change.
    adds_scaling: bool = True

    def add_points(self, points: list[Point]) -> list[tuple[int, Point]]:
        """Add a row for each new point, save the sweep, and return the rows of `points`.

        Raises:
            SpecError: If the folder is not writable.
        """
        existing_points = [point for _, point in self.rows]
        for point in points:
            if point not in existing_points:
                self.rows.append((len(self.rows) + 1, point))
        document: dict[str, Any] = {"identity": self.identity, "base": self.base.to_json(), "rows": self.rows}
        if self.adds_scaling:
            document["adds_scaling"] = True
        with writing_to(self.path, "choose another --folder"):
            write_atomically(self.path / "sweep.json", strict_json(document).encode())
            write_atomically(self.path / "spec.toml", self.base.text.encode())
        return [(number, point) for number, point in self.rows if point in points]

    def add(self, trial: TrialProgress) -> None:
        """Save the record of a trial that has ended. Raises SpecError if it cannot be written."""
        path = self.path / "trials.jsonl"
        with writing_to(path, "make room"), path.open("ab") as file:
            file.write(strict_json(trial.record()).encode() + b"\n")
            file.flush()
            sync(file.fileno())
        self.records[trial_key(trial.point, trial.seed)] = trial

    def close(self) -> None:
        if self._lock is not None:
            self._lock.release()


def open_folder(path: Path, base: BaseConfig) -> SweepFolder:
    """Lock and open a new folder, or the folder of an earlier sweep of the same experiment.

    Raises:
        SpecError: If the folder holds a different sweep, is in use, or is not writable.
    """
    try:
        path.mkdir(parents=True, exist_ok=True)
        lock = RunLock.take(path)
    except BlockingIOError as error:
        raise SpecError(f"{path}: another sweep is running in this folder; wait for it, or choose --folder") from error
    except OSError as error:
        raise SpecError(f"{path}: cannot be written ({error.strerror}); choose another --folder") from error
    try:
        if not (path / "sweep.json").exists():
            return SweepFolder(path, base, [], {}, base.identity(), lock)
        saved = read_folder(path)
        # Use the saved hash instead of recomputing it from the saved settings, because the data description or model
        # file that those settings refer to may have changed since.
        if saved.identity != base.identity():
            raise SpecError(
                f"{path}: holds a sweep of another experiment, --sample or --samples; choose another --folder, "
                "or remove it"
            )
        _terminate_partial_line(path / "trials.jsonl")
        return SweepFolder(path, base, saved.rows, saved.records, saved.identity, lock, saved.adds_scaling)
    except SpecError:
        lock.release()
        raise


def read_folder(path: Path) -> SweepFolder:
    """Read a sweep's folder without locking it. Raises SpecError."""
    try:
        document = parse_json((path / "sweep.json").read_text(encoding="utf-8"))
        rows = [(number, point) for number, point in document["rows"]]
        base = base_from_json(document["base"])
        identity = document["identity"]
    except FileNotFoundError as error:
        raise SpecError(f"{path}: no sweep there; expected a folder that gossip sweep made") from error
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise SpecError(f"{path}/sweep.json: cannot be read ({cause(error)})") from error
    records = _read_records(path / "trials.jsonl")
    return SweepFolder(path, base, rows, records, identity, adds_scaling=document.get("adds_scaling") is True)


def _read_records(path: Path) -> dict[str, TrialProgress]:
    """Read the trial records, by key. Skips lines that a killed process left incomplete."""
    records = {}
    for line in path.read_bytes().splitlines() if path.exists() else []:
        with contextlib.suppress(ValueError, msgspec.ValidationError):
            trial = progress_from_record(parse_json(line))
            records[trial_key(trial.point, trial.seed)] = trial
    return records


def _terminate_partial_line(path: Path) -> None:
    """End an incomplete last line, so that the next record gets a line of its own. Raises SpecError."""
    with writing_to(path, "make room"):
        if path.exists() and (content := path.read_bytes()) and not content.endswith(b"\n"):
            with path.open("ab") as file:
                file.write(b"\n")
