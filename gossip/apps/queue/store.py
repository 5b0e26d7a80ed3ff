"""Stores the job queue in one SQLite file, which survives crashes and power cuts.

Every state change is a transaction, and starting a job takes two: the scheduler claims it, then its supervisor marks it
as running. After a crash, a job therefore either never ran and is requeued, or is marked as interrupted.

A job's supervisor is the process that starts the job's command and records its result.
"""

import hashlib
import json
import os
import shlex
import sqlite3
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any

from gossip.apps.queue.database import Database
from gossip.errors import SpecError, cause
from gossip.platforms.folders import user_state

WAITING = "waiting"
CLAIMED = "claimed"
RUNNING = "running"
DONE = "done"
FAILED = "failed"
INTERRUPTED = "interrupted"
CANCELLED = "cancelled"
IMPOSSIBLE = "impossible"
FINAL_STATES = (DONE, FAILED, INTERRUPTED, CANCELLED, IMPOSSIBLE)
INTERRUPTED_REASON = "the machine or its supervisor was stopped while it ran"
CANCELLED_REASON = "cancelled"

SCHEMA = """
create table if not exists jobs (
    id integer primary key autoincrement,
    name text not null, command text not null, folder text not null, place text not null default '',
    priority integer not null default 0, after text not null default '[]',
    retries integer not null default 0, tries integer not null default 0,
    limit_s real not null default 0, cores integer not null, memory integer not null default 0,
    gpus integer not null default 0, disk integer not null default 0,
    state text not null default 'waiting', why text not null default '',
    added real not null, began real not null default 0, ended real not null default 0,
    cards text not null default '[]', status integer,
    pid integer not null default 0, process text not null default '', run text not null default '',
    origin text not null default '', environment text not null default ''
);
create table if not exists environments (hash text primary key, variables text not null);
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """A queued command. Sizes are bytes, durations are seconds and timestamps are Unix times. 0 means unset."""

    id: int
    name: str
    command: tuple[str, ...]
    folder: str  # the command's working directory
    origin: str  # the directory from which the job was submitted; the output is saved in its runs/ subfolder
    place: str  # the backend: "" for this machine, "slurm", or an ssh host
    priority: int  # jobs with a higher priority start first
    after: tuple[int, ...]  # the ids of the jobs that must succeed first
    retries: int  # the maximum number of retries after a failure
    tries: int  # the number of times that the job has been started
    limit_s: float  # the time limit
    cores: int
    memory: int
    gpus: int
    disk: int
    cards: tuple[int, ...]  # the indices of the job's GPUs
    state: str
    why: str  # the reason for the state, if any
    added: float
    began: float
    ended: float
    status: int | None  # the exit status
    pid: int  # the supervisor's process id; 0 once the command has ended
    process: str  # a token that distinguishes the supervisor from a later process with the same pid
    run: str  # the folder with the job's output

    def to_dict(self) -> dict[str, Any]:
        """Return the job as a dict, for --json and the board."""
        return asdict(self) | {"command": shlex.join(self.command)}


COLUMNS = ", ".join(field.name for field in fields(Job))
OPEN_JOBS_FILTER = f"""where state not in {FINAL_STATES} or pid != 0 or id in (
    select value from jobs as waiting, json_each(waiting.after) where waiting.state = '{WAITING}')"""


def queue_file() -> Path:
    """Return the queue's path: $GOSSIP_QUEUE, or queue.sqlite in the user's state folder."""
    if override := os.environ.get("GOSSIP_QUEUE"):
        return Path(override).absolute()
    return user_state() / "queue.sqlite"


class Store:
    """A connection to the queue's database. Not thread-safe."""

    def __init__(self, path: Path | None = None) -> None:
        """Open or create the queue. Raises SpecError if the file is unusable."""
        self.path = path or queue_file()
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._db = Database(self.path, SCHEMA)
            self._inode = self.path.stat().st_ino
            self._open_jobs: dict[int, tuple[sqlite3.Row, Job]] = {}  # cache of parsed rows, by job id
        except (OSError, sqlite3.Error) as error:
            # SQLite raises DatabaseError itself, not a subclass, if the file is corrupt or not a database.
            advice = "; move the file away" if type(error) is sqlite3.DatabaseError else ""
            raise SpecError(f"{self.path}: the queue cannot be opened ({cause(error)}){advice}") from error

    def __enter__(self) -> Store:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Close the database, and convert its errors, such as a full disk, to SpecError."""
        self._db.close()
        if isinstance(error, sqlite3.Error | OverflowError):  # integers beyond 64 bits overflow
            raise SpecError(f"{self.path}: the queue cannot be used ({error})") from error

    def is_deleted(self) -> bool:
        """Return whether the open file was deleted. Compares inodes, since a new queue may have the same path."""
        try:
            return self.path.stat().st_ino != self._inode
        except FileNotFoundError, NotADirectoryError:
            return True

    # -- User actions ---------------------------------------------------------------------------------

    def add(
        self,
        command: Sequence[str],
        *,
        folder: str,
        cores: int,
        name: str = "",
        environment: Mapping[str, str] | None = None,
        **fields: Any,
    ) -> int:
        """Add a job and return its id.

        Args:
            command: The program and its arguments.
            folder: The working directory.
            cores: The number of cores to reserve.
            name: The job's name. Defaults to the program's.
            environment: The environment variables. None inherits them from the process that starts the job.
            **fields: Further fields of Job.

        Raises:
            SpecError: If the command is empty, or a job in `after` does not exist.
        """
        if not command or not command[0].strip():
            raise SpecError("expected a command")
        after = list(fields.pop("after", ()))
        existing_ids = {job.id for job in self.jobs()} if after else set()
        if missing := [job_id for job_id in after if job_id not in existing_ids]:
            raise SpecError(f"--after {missing[0]}: no such job; run gossip queue to list the jobs")
        values = {
            "name": name or Path(command[0]).name,
            "command": json.dumps(list(command)),
            "folder": folder,
            "origin": folder,
            "cores": cores,
            "after": json.dumps(after),
            "added": time.time(),
            "environment": self._store_environment(environment) if environment is not None else "",
            **fields,
        }
        names = ", ".join(values)
        placeholders = ", ".join("?" * len(values))
        return self._db.execute(f"insert into jobs ({names}) values ({placeholders})", list(values.values())).last_id

    def _store_environment(self, environment: Mapping[str, str]) -> str:
        """Store an environment under its hash, since most jobs share one, and return the hash."""
        text = json.dumps(dict(environment), sort_keys=True)
        name = hashlib.sha256(text.encode()).hexdigest()
        self._db.execute("insert or ignore into environments values (?, ?)", [name, text])
        return name

    def environment(self, job_id: int) -> dict[str, str] | None:
        """Return a job's environment variables.

        They may hold secrets, so they are not a field of Job, which the web dashboard shows to all its users.
        """
        rows = self._db.execute(
            "select variables from environments, jobs where hash = environment and id = ?", [job_id]
        ).rows
        return json.loads(rows[0][0]) if rows else None

    def jobs(self, open_only: bool = False) -> list[Job]:
        """List the running jobs, then the waiting ones in order, then the ended ones, latest first.

        Args:
            open_only: List only unfinished jobs, their dependencies, and jobs whose command is still shutting down.
        """
        rows = self._db.execute(f"select {COLUMNS} from jobs {OPEN_JOBS_FILTER if open_only else ''}").rows
        return sorted(self._parse_cached(rows) if open_only else map(_job, rows), key=_sort_key)

    def _parse_cached(self, rows: list[sqlite3.Row]) -> list[Job]:
        """Parse rows into jobs, reusing unchanged ones, because the scheduler rereads them after every change."""
        previous = self._open_jobs
        self._open_jobs = {}
        for row in rows:
            cached = previous.get(row["id"])
            self._open_jobs[row["id"]] = cached if cached and cached[0] == row else (row, _job(row))
        return [job for _, job in self._open_jobs.values()]

    def version(self) -> tuple[int, int]:
        """Return a value that changes whenever any job changes."""
        return self._db.version()

    def job(self, job_id: int) -> Job:
        """Return the job with this id, or raise SpecError."""
        rows = self._db.execute(f"select {COLUMNS} from jobs where id = ?", [job_id]).rows
        if not rows:
            raise SpecError(f"job {job_id}: no such job; run gossip queue to list the jobs")
        return _job(rows[0])

    def cancel(self, job_id: int) -> str:
        """Cancel a job and return its previous state. If the job is running, its supervisor terminates it."""
        previous_state = self.job(job_id).state
        self._update_if_in_state(
            job_id, (WAITING, CLAIMED, RUNNING), state=CANCELLED, ended=time.time(), why=CANCELLED_REASON
        )
        return previous_state

    def requeue(self, job_id: int) -> None:
        """Requeue a job. Raises SpecError if it has not ended."""
        state = self.job(job_id).state
        if not self._update_if_in_state(
            job_id, FINAL_STATES, state=WAITING, why="", status=None, began=0, ended=0, tries=0
        ):
            raise SpecError(f"job {job_id} is {state}; expected a job that has ended")

    def set_priority(self, job_id: int, priority: int) -> None:
        """Change a job's priority. Raises SpecError if it is not waiting."""
        state = self.job(job_id).state
        if not self._update_if_in_state(job_id, (WAITING,), priority=priority):
            raise SpecError(f"job {job_id} is {state}; expected a job that is waiting")

    # -- Scheduler and supervisor actions ------------------------------------------------------------

    def claim(self, job_id: int, gpu_indices: Sequence[int] = ()) -> bool:
        """Claim a waiting job and reserve the GPUs in `gpu_indices` for it.

        Returns False if it is no longer waiting.
        """
        columns = {"cards": json.dumps(list(gpu_indices)), "pid": 0, "process": "", "run": ""}
        return self._update_if_in_state(job_id, (WAITING,), state=CLAIMED, **columns)

    def begin(self, job_id: int, pid: int, process: str, run: str) -> bool:
        """Mark a claimed job as running. Returns False if it must not start, for example because it was cancelled."""
        job = self.job(job_id)
        columns: dict[str, Any] = {"pid": pid, "process": process, "run": run, "tries": job.tries + 1}
        return self._update_if_in_state(job_id, (CLAIMED,), state=RUNNING, began=time.time(), **columns)

    def end(self, job_id: int, state: str, status: int | None = None, why: str = "") -> None:
        """Record that a job's command has ended. A failed job with retries left is requeued."""
        job = self.job(job_id)
        why = why.encode(errors="replace").decode()  # the reason may quote arguments that are not valid Unicode
        result: dict[str, Any] = {"state": state, "why": why, "ended": time.time()}
        if state in (FAILED, INTERRUPTED) and job.tries <= job.retries:
            result = {"state": WAITING, "why": f"{why}; tried again", "began": 0}
        if not self._update_if_in_state(job_id, (RUNNING,), status=status, pid=0, **result):
            self._update_if_in_state(
                job_id, (CANCELLED, WAITING), pid=0
            )  # cancelled, and perhaps queued again, while it ran

    def release(self, job_id: int) -> None:
        """Requeue a claimed job whose supervisor never started it."""
        self._update_if_in_state(job_id, (CLAIMED,), state=WAITING)

    def mark_impossible(self, job_id: int, why: str) -> None:
        """Mark a waiting job as impossible to run."""
        self._update_if_in_state(job_id, (WAITING,), state=IMPOSSIBLE, why=why, ended=time.time())

    def set_waiting_reason(self, job_id: int, why: str) -> None:
        """Record why a job is still waiting."""
        if self.job(job_id).why != why:
            self._update_if_in_state(job_id, (WAITING,), why=why)

    def _update_if_in_state(self, job_id: int, states: Sequence[str], **values: Any) -> bool:
        """Update the job atomically if it is in one of `states`, and return whether it was updated."""
        assignments = ", ".join(f"{name} = ?" for name in values)
        placeholders = ", ".join("?" * len(states))
        update = f"update jobs set {assignments} where id = ? and state in ({placeholders})"
        return self._db.execute(update, [*values.values(), job_id, *states]).changed == 1


def _sort_key(job: Job) -> tuple[int, float, int]:
    if job.state in FINAL_STATES:
        return 2, -job.ended, -job.id
    return 1 if job.state == WAITING else 0, -job.priority, job.id


def _job(row: sqlite3.Row) -> Job:
    values = dict(row)
    return Job(**{**values, **{name: tuple(json.loads(values[name])) for name in ("command", "after", "cards")}})
