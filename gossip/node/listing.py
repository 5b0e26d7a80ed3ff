"""Lists the training runs under a folder, with their settings and latest metrics.

A run is a folder that contains run.json, at most three levels deep. Each run's row is cached until its files change,
and listing a thousand runs takes well under a second. A job of `gossip queue` has such a folder too, and may start a
training run in a second folder. The folders of one swarm's members, and of their jobs, are listed as one run.
"""

import mmap
import os
import time
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any

from gossip.node.folder import RunFolder
from gossip.node.history import COMPLETED, older_files
from gossip.node.run_row import Row, file_mtime_ns, read_object, read_row
from gossip.swarm.protocol.run_state.commands import STOPPED
from gossip.util.atomic_files import write_atomically
from gossip.util.strict_json import strict_json

DEPTH_MAX = 3
# A run counts as stopped if it has logged no event for this long.
STOPPED_AFTER_SILENCE_S = 15.0
PREPARATION_MAX_S = 900.0  # how long a run may prepare its data before it must log an event
ANNOTATIONS_FILE = "board.json"  # the user's tags and note for a run
EVENT_LOG_NAMES = [path.name for path in (*older_files(Path("events.jsonl")), Path("events.jsonl"))]
FINDING_EVENT_MARKER = b'"event":"finding"'  # marks a health warning in the event log

# The fields of a row that change while its swarm trains.
CURRENT_FIELDS = (
    "state", "outcome", "why", "progress", "accuracy", "accuracy_note", "loss", "samples", "sent", "last", "is_paused",
)  # fmt: skip


class Listing:
    """The runs under a folder, or the run in it."""

    def __init__(self, folder: Path) -> None:
        self._only = folder.resolve().name if (folder / "run.json").is_file() else ""
        self.folder = folder.resolve().parent if self._only else folder  # ids are relative to it
        self._cache: dict[str, tuple[tuple[int, ...], Row]] = {}  # by id: the files' times, and the row
        self._groups: dict[str, list[str]] = {}  # for each folder's id, those of all folders of its run
        # Counts of "finding" events (health warnings) by device and inode, so that a rotated log is not read again.
        self._finding_counts: dict[tuple[int, int], tuple[int, int]] = {}  # (bytes read, findings in them)

    def rows(self) -> list[Row]:
        """Return a row for each run, newest first."""
        paths = [self.folder / self._only] if self._only else _runs(self.folder, DEPTH_MAX)
        folders = {path.relative_to(self.folder).as_posix(): path for path in paths}
        entries = {name: self._read(name, path) for name, path in folders.items()}
        rows = {name: _with_current_state(row) for name, (_, row) in entries.items()}
        groups = self._group(rows)
        for group in groups:
            for name in [name for name in group if rows[name]["is_program"] and rows[name]["nodes"] > 1]:
                for member in RunFolder(folders[name]).further_members():
                    group.append(inner := member.path.relative_to(self.folder).as_posix())
                    entries[inner] = self._read(inner, member.path)
                    rows[inner] = _with_current_state(entries[inner][1])
        self._cache = entries  # replace the cache in one step, because other threads may be reading it
        self._groups = {name: group for group in groups for name in group}
        return sorted((_merged([rows[name] for name in group]) for group in groups), key=lambda row: -row["began"])

    def row(self, name: str) -> Row:
        """Return one run's current row without scanning the others, since the dashboard polls every second."""
        return _merged([self._current_row(other) for other in self._groups.get(name, [name])])

    def folders(self, name: str) -> list[Path]:
        """Return all folders of a run, as of the last call of `rows`: the owner's, the other members', the jobs'."""
        return [self.folder / other for other in self._groups.get(name, [name])]

    def members_and_jobs(self, name: str) -> tuple[list[Path], list[Path]]:
        """Return `folders` in two parts. A job that has started no run counts as its only member."""
        first, *others = self._groups.get(name, [name])
        jobs = [other for other in others if self._current_row(other)["is_job"]]
        members = [first, *(other for other in others if other not in jobs)]
        return [self.folder / member for member in members], [self.folder / job for job in jobs]

    def listed_id(self, name: str) -> str:
        """Return the id under which a folder's run is listed."""
        return self._groups.get(name, [name])[0]

    def _current_row(self, name: str) -> Row:
        entry = self._cache[name] = self._read(name, self.folder / name)
        return _with_current_state(entry[1])

    def _read(self, name: str, path: Path) -> tuple[tuple[int, ...], Row]:
        """Return a run's (modification times, row), from the cache unless its files have changed."""
        mtimes = tuple(file_mtime_ns(f"{path}/{file}") for file in ("run.json", "events.jsonl", ANNOTATIONS_FILE))
        cached = self._cache.get(name)
        if cached is not None and cached[0] == mtimes:
            return cached
        findings = sum(self._findings_in(f"{path}/{file}") for file in EVENT_LOG_NAMES)
        return mtimes, read_row(path, name) | marks(path) | {"findings": findings}

    def _findings_in(self, file: str) -> int:
        """Count the "finding" events in a log, reading only the bytes appended since the last call."""
        try:
            stat = os.stat(file)  # noqa: PTH116 - creating a Path for each of thousands of logs is slow
            key = stat.st_dev, stat.st_ino
            offset, count = self._finding_counts.get(key, (0, 0))
            if stat.st_size < offset:  # the inode was reused by a new file
                offset = count = 0
            if stat.st_size > offset:
                self._finding_counts[key] = (
                    stat.st_size,
                    count + _count(FINDING_EVENT_MARKER, file, offset, stat.st_size),
                )
        except OSError, ValueError:  # ValueError: the log was just replaced by a shorter file
            return 0
        return self._finding_counts.get(key, (0, 0))[1]

    def _group(self, rows: Mapping[str, Row]) -> list[list[str]]:
        """Return the ids of each run's folders. A copy of a member's folder is a run of its own."""
        groups: dict[object, list[str]] = {}
        copies: Counter[tuple[str, str]] = Counter()
        for row in sorted(rows.values(), key=lambda row: (not row["has_owner_key"], row["began"], row["id"])):
            if member := row["member"]:
                copies[member] += 1
            groups.setdefault((member[0], copies[member]) if member else row["id"], []).append(row["id"])
        group_of = {name: group for group in groups.values() for name in group}
        for job in filter(itemgetter("trains"), rows.values()):
            run = self._id_of(Path(job["trains"]), rows)
            # A run that has gone on since the job ended is no longer that job's.
            if run and not (job["outcome"] and rows[run]["last"] > job["noted"] + STOPPED_AFTER_SILENCE_S):
                group_of[run] += groups.pop(job["id"], [])
        return list(groups.values())

    def _id_of(self, run: Path, ids: Container[str]) -> str:
        """Return the id of the listed folder that is or contains `run`, or ""."""
        root = self.folder.resolve()
        for folder in (run, *run.parents):
            folder = folder.parent.resolve() / folder.name  # a run itself may be a link to another disk
            if folder.is_relative_to(root) and (name := folder.relative_to(root).as_posix()) in ids:
                return name
        return ""

    def path(self, name: str) -> Path | None:
        """Return the folder of a run by its id; None unless it is one of this folder's runs."""
        relative = Path(name)  # symlinks are allowed, as in `rows`, because a run may be on another disk
        if not name or relative.is_absolute() or ".." in relative.parts or self._only not in ("", name):
            return None
        return self.folder / relative if (self.folder / relative / "run.json").is_file() else None


def _runs(folder: Path, depth: int) -> Iterator[Path]:
    """Yield the folders that contain run.json, without descending into them."""
    try:
        paths = [Path(entry.path) for entry in os.scandir(folder) if entry.is_dir() and not entry.name.startswith(".")]
    except OSError:
        return
    for path in paths:
        if (path / "run.json").is_file():
            yield path
        elif depth > 1:
            yield from _runs(path, depth - 1)


def _count(word: bytes, path: str, start: int, end: int) -> int:
    """Count the occurrences of `word` that end between the offsets `start` and `end` of a non-empty file."""
    with open(path, "rb", buffering=0) as file, mmap.mmap(file.fileno(), end, access=mmap.ACCESS_READ) as data:  # noqa: PTH123
        count = 0
        offset = data.find(word, max(0, start - len(word) + 1), end)
        while offset >= 0:
            count = count + 1
            offset = data.find(word, offset + 1, end)
        return count


def shown_state(row: Row) -> str:
    """Return the state to display, which distinguishes "paused" from "running"."""
    return "paused" if row["state"] == "running" and row["is_paused"] else str(row["state"])


def marks(run: Path) -> dict[str, Any]:
    """Return the user's dashboard annotations for a run, including "tags" and "note"."""
    return {"tags": [], "note": ""} | read_object(run / ANNOTATIONS_FILE)


def has_iid_shards(run: Path) -> bool:
    """Return whether the run's experiment has IID shards. Defaults to True if that is unknown."""
    try:
        return read_object(run / "run.json")["spec"]["data"]["partition"] == "iid"
    except KeyError, TypeError:
        return True


def mark(run: Path, **changes: Any) -> None:
    """Update the user's annotations for a run. Raises OSError."""
    write_atomically(run / ANNOTATIONS_FILE, strict_json(marks(run) | changes).encode())


def _merged(rows: Sequence[Row]) -> Row:
    """Return a run's row from those of its folders. The first names it, and the best informed says how it stands."""
    if len(rows) == 1:
        return rows[0]
    members = [row for row in rows if not row["is_job"]] or rows[:1]
    latest = max(members, key=lambda row: (row["state"] == "running", row["outcome"] in COMPLETED, row["last"]))
    row = members[0] | {name: latest[name] for name in CURRENT_FIELDS}
    row |= {
        "nodes": max(len(members), *(member["nodes"] for member in members)),
        "seconds": latest["seconds"] and round(latest["seconds"] + latest["began"] - row["began"], 1),
        "findings": sum(other["findings"] for other in rows),
        "tags": list(dict.fromkeys(tag for other in rows for tag in other["tags"])),
        "note": "\n".join(dict.fromkeys(other["note"] for other in rows if other["note"])),
    }
    jobs = [other for other in rows[1:] if other["is_job"]]
    if not jobs:
        return row
    job = max(jobs, key=lambda job: (not job["outcome"], job["began"]))
    row["job"] = job["id"]
    if len(members) > 1 and job["outcome"] and latest["last"] > job["noted"]:  # other members have outlived that job
        return row
    return row | {"command": job["command"]} | _job_overrides(row, job)


def _job_overrides(run: Row, job: Row) -> Row:
    """Return the fields of a run's row that its queue job knows better."""
    # If the job was aborted, the run's outcome is only a consequence of that, so the job's state is shown.
    was_aborted = job["state"] in ("cancelled", "interrupted") and run["outcome"] not in COMPLETED
    has_failed = job["state"] == "failed" and run["outcome"] != "failed"  # the run's own reason is the better one
    is_preparing = job["state"] == "running" and run["state"] == "preparing"
    if was_aborted or has_failed or not (run["outcome"] or is_preparing or job["state"] == "finished"):
        return {"state": job["state"], "why": job["why"]}
    return {}


def _with_current_state(row: Row) -> Row:
    """Return the row with its current state, derived from the outcome or the age of the last event."""
    if row["outcome"]:
        is_cut_short = row["outcome"] == "finished" and row["why"].startswith(STOPPED)
        return row | {"state": "stopped" if is_cut_short else row["outcome"]}
    now = time.time()
    # "last" is the modification time of the event log, and "noted" is the modification time of run.json.
    if not row["last"] and not row["is_job"]:
        return row | {"state": "preparing" if now - row["noted"] < PREPARATION_MAX_S else "stopped"}
    return row | {"state": "running" if now - row["last"] < STOPPED_AFTER_SILENCE_S else "stopped"}
