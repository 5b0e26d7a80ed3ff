"""The queue of jobs in one SQLite file, which survives whatever happens to the machine.

A job's state changes only in a transaction, and a job begins in two: the scheduler claims it, then the job's own
supervisor says that it runs. So a job that was cut off either never ran, and waits again, or is named as interrupted.
"""

from __future__ import annotations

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

WAITING, CLAIMED, RUNNING = "waiting", "claimed", "running"
DONE, FAILED, INTERRUPTED, CANCELLED, IMPOSSIBLE = "done", "failed", "interrupted", "cancelled", "impossible"
OVER = (DONE, FAILED, INTERRUPTED, CANCELLED, IMPOSSIBLE)
CUT_OFF = "the machine or its supervisor was stopped while it ran"
BY_REQUEST = "cancelled"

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
    """One command. Sizes are in bytes, times in seconds, moments unix times; 0 where there is none."""

    id: int
    name: str
    command: tuple[str, ...]
    folder: str  # where it runs
    origin: str  # the folder in which it was added; runs/ there gets its output
    place: str  # "" here, "slurm", or a host that ssh knows
    priority: int  # higher ones first
    after: tuple[int, ...]  # jobs that must be done before
    retries: int  # how often it may be tried again
    tries: int
    limit_s: float
    cores: int
    memory: int
    gpus: int
    disk: int
    cards: tuple[int, ...]  # the numbers of its graphics cards
    state: str
    why: str  # of a state that needs a reason
    added: float
    began: float
    ended: float
    status: int | None  # the exit status
    pid: int  # of the supervisor; 0 once the command has ended
    process: str  # what tells its process from a later one with the same id
    run: str  # the folder with its output

    def shown(self) -> dict[str, Any]:
        """As plain data, for --json and the board."""
        return asdict(self) | {"command": shlex.join(self.command)}


COLUMNS = ", ".join(field.name for field in fields(Job))
ONLY_OPEN = f"""where state not in {OVER} or pid != 0 or id in (
    select value from jobs as waiting, json_each(waiting.after) where waiting.state = '{WAITING}')"""


def queue_file() -> Path:
    """$GOSSIP_QUEUE, or queue.sqlite in the folder for the state of the user's programs."""
    if own := os.environ.get("GOSSIP_QUEUE"):
        return Path(own).absolute()
    return user_state() / "queue.sqlite"


class Store:
    """The queue's file, open. For one thread."""

    def __init__(self, path: Path | None = None) -> None:
        """Raises SpecError where the file cannot be used."""
        self.path = path or queue_file()
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._db = Database(self.path, SCHEMA)
            self._inode = self.path.stat().st_ino
            self._open: dict[int, tuple[sqlite3.Row, Job]] = {}  # as they were read last, by number
        except (OSError, sqlite3.Error) as error:
            # The class itself is for files that are no database, or a broken one.
            advice = "; move the file away" if type(error) is sqlite3.DatabaseError else ""
            raise SpecError(f"{self.path}: the queue cannot be opened ({cause(error)}){advice}") from error

    def __enter__(self) -> Store:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Raises SpecError where the file could not be read or written, such as on a full disk."""
        self._db.close()
        if isinstance(error, sqlite3.Error | OverflowError):  # the latter for a number of twenty digits
            raise SpecError(f"{self.path}: the queue cannot be used ({error})") from error

    def is_deleted(self) -> bool:
        """Whether our file is gone. Its name says little: whoever opens the queue next makes a new one there."""
        try:
            return self.path.stat().st_ino != self._inode
        except (FileNotFoundError, NotADirectoryError):
            return True

    # -- What people do ------------------------------------------------------------------------------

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
        """Returns the job's number. fields: of Job. Raises SpecError where a job to wait for does not exist.

        environment: None takes that of whatever process starts the job.
        """
        if not command or not command[0].strip():
            raise SpecError("expected a command")
        after = list(fields.pop("after", ()))
        known = {job.id for job in self.jobs()} if after else set()
        if missing := [number for number in after if number not in known]:
            raise SpecError(f"--after {missing[0]}: no such job; gossip queue lists them")
        values = {
            "name": name or Path(command[0]).name,
            "command": json.dumps(list(command)),
            "folder": folder,
            "origin": folder,
            "cores": cores,
            "after": json.dumps(after),
            "added": time.time(),
            "environment": self._keep(environment) if environment is not None else "",
            **fields,
        }
        names = ", ".join(values)
        holes = ", ".join("?" * len(values))
        return self._db.do(f"insert into jobs ({names}) values ({holes})", list(values.values())).last_id

    def _keep(self, environment: Mapping[str, str]) -> str:
        """Most jobs share one environment. Returns its hash."""
        text = json.dumps(dict(environment), sort_keys=True)
        name = hashlib.sha256(text.encode()).hexdigest()
        self._db.do("insert or ignore into environments values (?, ?)", [name, text])
        return name

    def environment(self, number: int) -> dict[str, str] | None:
        """The variables with which a job was added. They are no part of Job: whoever sees the board sees jobs."""
        rows = self._db.do(
            "select variables from environments, jobs where hash = environment and id = ?", [number]
        ).rows
        return json.loads(rows[0][0]) if rows else None

    def jobs(self, is_open: bool = False) -> list[Job]:
        """First what runs, then what waits in the order in which it will run, then what has ended, the latest first.

        is_open: only those that have not ended, those for which they wait, and those whose command is still ending.
        """
        rows = self._db.do(f"select {COLUMNS} from jobs {ONLY_OPEN if is_open else ''}").rows
        return sorted(self._read_again(rows) if is_open else map(_job, rows), key=_position)

    def _read_again(self, rows: list[sqlite3.Row]) -> list[Job]:
        """The open jobs. The scheduler asks for them after each change, and most are as they were."""
        before, self._open = self._open, {}
        for row in rows:
            known = before.get(row["id"])
            self._open[row["id"]] = known if known and known[0] == row else (row, _job(row))
        return [job for _, job in self._open.values()]

    def version(self) -> tuple[int, int]:
        """Differs from an earlier one if any job has changed since."""
        return self._db.version()

    def job(self, number: int) -> Job:
        """Raises SpecError."""
        rows = self._db.do(f"select {COLUMNS} from jobs where id = ?", [number]).rows
        if not rows:
            raise SpecError(f"job {number}: no such job; gossip queue lists them")
        return _job(rows[0])

    def cancel(self, number: int) -> str:
        """Take a job out of the queue; its supervisor ends it if it runs. Returns the state that it had."""
        before = self.job(number).state
        self._change(number, (WAITING, CLAIMED, RUNNING), state=CANCELLED, ended=time.time(), why=BY_REQUEST)
        return before

    def again(self, number: int) -> None:
        """Queue a job that has ended once more. Raises SpecError where it has not."""
        state = self.job(number).state
        if not self._change(number, OVER, state=WAITING, why="", status=None, began=0, ended=0, tries=0):
            raise SpecError(f"job {number} is {state}; expected one that has ended")

    def set_priority(self, number: int, priority: int) -> None:
        """Raises SpecError where the job does not wait."""
        state = self.job(number).state
        if not self._change(number, (WAITING,), priority=priority):
            raise SpecError(f"job {number} is {state}; expected one that waits")

    # -- What the scheduler and supervisors do -------------------------------------------------------

    def claim(self, number: int, cards: Sequence[int] = ()) -> bool:
        """Take a waiting job. cards: for it alone. False where somebody else was faster."""
        own = {"cards": json.dumps(list(cards)), "pid": 0, "process": "", "run": ""}
        return self._change(number, (WAITING,), state=CLAIMED, **own)

    def begin(self, number: int, pid: int, process: str, run: str) -> bool:
        """The supervisor of a claimed job is about to start the command. False where it must not: cancelled, say."""
        job = self.job(number)
        own: dict[str, Any] = {"pid": pid, "process": process, "run": run, "tries": job.tries + 1}
        return self._change(number, (CLAIMED,), state=RUNNING, began=time.time(), **own)

    def end(self, number: int, state: str, status: int | None = None, why: str = "") -> None:
        """The command of a job has ended. Where it failed and may be tried again, it waits once more."""
        job = self.job(number)
        why = why.encode(errors="replace").decode()  # a command may have words that are no text
        result: dict[str, Any] = {"state": state, "why": why, "ended": time.time()}
        if state in (FAILED, INTERRUPTED) and job.tries <= job.retries:
            result = {"state": WAITING, "why": f"{why}; tried again", "began": 0}
        if not self._change(number, (RUNNING,), status=status, pid=0, **result):
            self._change(number, (CANCELLED, WAITING), pid=0)  # cancelled, and perhaps queued again, while it ran

    def release(self, number: int) -> None:
        """A claimed job whose supervisor never reported: it has not run, and waits again."""
        self._change(number, (CLAIMED,), state=WAITING)

    def refuse(self, number: int, why: str) -> None:
        """A waiting job that can never run."""
        self._change(number, (WAITING,), state=IMPOSSIBLE, why=why, ended=time.time())

    def explain(self, number: int, why: str) -> None:
        """Why a job still waits."""
        if self.job(number).why != why:
            self._change(number, (WAITING,), why=why)

    def _change(self, number: int, states: Sequence[str], **values: Any) -> bool:
        """Change a job that is in one of these states, in one transaction. Returns whether it was."""
        setting = ", ".join(f"{name} = ?" for name in values)
        holes = ", ".join("?" * len(states))
        update = f"update jobs set {setting} where id = ? and state in ({holes})"
        return self._db.do(update, [*values.values(), number, *states]).changed == 1


def _position(job: Job) -> tuple[int, float, int]:
    if job.state in OVER:
        return 2, -job.ended, -job.id
    return 1 if job.state == WAITING else 0, -job.priority, job.id


def _job(row: sqlite3.Row) -> Job:
    values = dict(row)
    return Job(**{**values, **{name: tuple(json.loads(values[name])) for name in ("command", "after", "cards")}})
