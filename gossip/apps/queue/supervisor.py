"""Runs one job of the queue: python -m gossip.apps.queue.supervisor NUMBER, which the scheduler starts.

The command cannot outlive this process, and its end is written into the queue's file by this process alone. What the
command prints is kept in output.log; figures in it become the curves of a run.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from gossip.apps.queue.backends import place_of
from gossip.apps.queue.output import Output
from gossip.apps.queue.store import BY_REQUEST, CANCELLED, CUT_OFF, DONE, FAILED, INTERRUPTED, RUNNING, Job, Store
from gossip.errors import SpecError, cause
from gossip.observe import strict_json, write_atomically
from gossip.platforms.child_guard import NOT_FOUND, ChildGuard
from gossip.process.batch_systems import without_lost_ones
from gossip.process.processes import mark_of, wait_until

POLL_EVERY_S = 1.0
LEFT_S = 2.0  # for what it has left running to print its last output

_signals: list[int] = []  # received: a machine that shuts down sends SIGTERM to all, and then waits for a while


def main() -> None:
    signal.signal(signal.SIGTERM, lambda number, _: _signals.append(number))
    with Store() as store:
        job = store.job(int(sys.argv[1]))
        run, has_begun = new_folder(job, store.path.parent), False
        try:
            has_begun = store.begin(job.id, os.getpid(), mark_of(os.getpid()), str(run))
        finally:
            if not has_begun:
                shutil.rmtree(run, ignore_errors=True)
        if not has_begun:
            return
        job = store.job(job.id)  # as it is now that it has begun
        note(run, job, None)
        try:
            state, status, why = _run(store, job, run)
        except OSError as error:  # its folder is gone, say, or the command line is too long
            place = f": {error.filename}" if error.filename else ""
            state, status, why = FAILED, None, f"it could not be started ({cause(error)}{place})"
        note(run, job, {"outcome": "finished" if state == DONE else state, "why": why, "status": status})
        while not store.is_deleted():
            try:
                store.end(job.id, state, status, why)
                return
            except sqlite3.OperationalError:
                time.sleep(POLL_EVERY_S)  # a full disk: told once there is room


def new_folder(job: Job, fallback: Path) -> Path:
    """Make runs/NAME, or else NAME-2, ... where the job was added; in `fallback` if that is gone or read-only."""
    for runs in (Path(job.origin, "runs"), fallback / "runs"):
        with contextlib.suppress(OSError):
            runs.mkdir(exist_ok=True)
            for number in itertools.count(1):
                run = runs / (job.name if number == 1 else f"{job.name}-{number}")
                with contextlib.suppress(FileExistsError):
                    run.mkdir()
                    return run
    raise SpecError(f"{fallback}: no folder can be made there")


def note(run: Path, job: Job, result: dict[str, Any] | None) -> None:
    """Write run.json, which makes the folder a run. A full disk is no reason to end a job."""
    told = {name: getattr(job, name) for name in ("id", "folder", "place", "began")}
    told["command"] = shlex.join(job.command)
    notes = {"job": told, **({"result": result} if result else {})}
    with contextlib.suppress(OSError):
        write_atomically(run / "run.json", strict_json(notes, indent=1).encode())


def _run(store: Store, job: Job, run: Path) -> tuple[str, int | None, str]:
    """Run the command to its end. Returns (state, exit status, reason). Raises OSError where it cannot be started."""
    place = place_of(job.place)
    folder = job.folder if place.has_our_folders and job.folder else None
    with ChildGuard() as guard, contextlib.closing(Output(run, job.name)) as output:
        process = guard.start(place.words(job), keeps_output=True, cwd=folder, env=_environment(store, job))
        why = _follow(store, job, guard, process, output)
    status = process.returncode
    why = why or (CUT_OFF if _signals else "")  # the command has got the signal as well, whatever it made of it
    if why:
        place.make_sure_it_ended(job, has_been_asked=True)
        return {CUT_OFF: INTERRUPTED, BY_REQUEST: CANCELLED}.get(why, FAILED), None, why
    if status == NOT_FOUND and output.last.startswith("cannot be run"):
        return FAILED, status, f"{job.command[0]}: {output.last}"
    return (DONE, status, "") if status == 0 else (FAILED, status, f"exit status {status}: {output.last}".rstrip(": "))


def _follow(store: Store, job: Job, guard: ChildGuard, process: subprocess.Popen[bytes], output: Output) -> str:
    """Read what the command prints until nothing of it runs any more. Returns why it was ended; "" where it was not."""
    began, ends_at, why = time.perf_counter(), math.inf, ""
    polled = began
    while not output.read(process, POLL_EVERY_S):
        now = time.perf_counter()
        if now < polled + POLL_EVERY_S / 2:
            continue  # it prints much
        polled = now
        if now > ends_at:
            guard.close()
            break
        if why:
            continue
        if process.poll() is not None:  # only what it has left running holds its output
            ends_at = min(ends_at, now + LEFT_S)
        elif why := _why_end(store, job, now - began):
            ends_at = now + place_of(job.place).ask_to_end(job, process)
    process.wait()
    if not why and _is_group_alive(process.pid):
        guard.ask_to_end(process)
        ends_at = time.perf_counter() + LEFT_S
    # A shell ends at once, while the program that it has started still saves something.
    wait_until(lambda: not _is_group_alive(process.pid), ends_at - time.perf_counter())
    guard.end_rest(process)
    return why


def _is_group_alive(number: int) -> bool:
    """Whether a process of this group runs. One that has ended, and that nobody has asked about, does not."""
    try:
        os.killpg(number, 0)
    except OSError:
        return False
    import psutil  # only here: most jobs leave nothing running

    for process in psutil.process_iter(["status"]):
        with contextlib.suppress(OSError):
            if os.getpgid(process.pid) == number and process.info["status"] != psutil.STATUS_ZOMBIE:
                return True
    return False


def _environment(store: Store, job: Job) -> dict[str, str]:
    """The variables of whoever added the job, such as a virtual environment's. For ssh ours: its agent is a new one."""
    place = place_of(job.place)
    found = store.environment(job.id) if place.has_our_folders else None
    own = {"PYTHONUNBUFFERED": "1"}  # what is printed should be seen at once
    if job.cards:
        own["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, job.cards))
    given = dict(os.environ) if found is None else found
    return without_lost_ones(given, is_elsewhere=not place.is_here) | own


def _why_end(store: Store, job: Job, seconds: float) -> str:
    """The reason to end a job that runs; "" where there is none."""
    with contextlib.suppress(sqlite3.OperationalError):  # a file that is locked for long: asked again soon
        if store.job(job.id).state != RUNNING:
            return BY_REQUEST
    if _signals:
        return CUT_OFF
    if job.limit_s and seconds > job.limit_s and not place_of(job.place).keeps_limits:
        return f"it took longer than {job.limit_s:g} s"
    return ""


if __name__ == "__main__":
    main()
