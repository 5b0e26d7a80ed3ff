"""Supervises one job. The scheduler starts it as `python -m gossip.apps.queue.supervisor JOB_ID`.

The job's command cannot outlive this process, and only this process records its result in the queue. The output is
saved in output.log, and the metrics in it are logged so that the dashboard can plot them.
"""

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

from gossip.apps.queue.backends import get_backend
from gossip.apps.queue.output import Output
from gossip.apps.queue.store import (
    CANCELLED,
    CANCELLED_REASON,
    DONE,
    FAILED,
    INTERRUPTED,
    INTERRUPTED_REASON,
    RUNNING,
    Job,
    Store,
)
from gossip.errors import SpecError, cause
from gossip.node.run_row import JOB_RUNS, JOB_RUNS_VARIABLE
from gossip.platforms.child_guard import NOT_FOUND, ChildGuard
from gossip.platforms.process.batch_systems import without_stale_job_variables
from gossip.platforms.process.processes import process_identity, wait_until
from gossip.util.atomic_files import write_atomically
from gossip.util.strict_json import strict_json

POLL_EVERY_S = 1.0
LEFTOVER_GRACE_S = 2.0  # time for the command's leftover child processes to print their last output

# SIGTERM is recorded instead of ending this process. At shutdown, the system sends it to all processes and then waits
# briefly, which leaves time to record the job as interrupted.
_received_signals: list[int] = []


def main() -> None:
    signal.signal(signal.SIGTERM, lambda number, _: _received_signals.append(number))
    with Store() as store:
        job = store.job(int(sys.argv[1]))
        run = new_folder(job, store.path.parent)
        has_begun = False
        try:
            has_begun = store.begin(job.id, os.getpid(), process_identity(os.getpid()), str(run))
        finally:
            if not has_begun:
                shutil.rmtree(run, ignore_errors=True)
        if not has_begun:
            return
        job = store.job(job.id)  # reload the fields that `begin` has changed
        write_run_metadata(run, job, None)
        try:
            state, status, reason = _run(store, job, run)
        except OSError as error:  # for example, the job's folder is gone or the command line is too long
            path_note = f": {error.filename}" if error.filename else ""
            state = FAILED
            status = None
            reason = f"it could not be started ({cause(error)}{path_note})"
        write_run_metadata(
            run, job, {"outcome": "finished" if state == DONE else state, "why": reason, "status": status}
        )
        while not store.is_deleted():
            try:
                store.end(job.id, state, status, reason)
                return
            except sqlite3.OperationalError:
                time.sleep(POLL_EVERY_S)  # the disk may be full; retry until there is space


def new_folder(job: Job, fallback: Path) -> Path:
    """Create and return the job's output folder: runs/NAME, or runs/NAME-2 and so on if that name is taken.

    The folder is created in the directory from which the job was submitted, or in `fallback` if that directory is
    missing or read-only.
    """
    for runs in (Path(job.origin, "runs"), fallback / "runs"):
        with contextlib.suppress(OSError):
            runs.mkdir(exist_ok=True)
            for number in itertools.count(1):
                run = runs / (job.name if number == 1 else f"{job.name}-{number}")
                with contextlib.suppress(FileExistsError):
                    run.mkdir()
                    return run
    raise SpecError(f"{fallback}: no folder can be made there")


def write_run_metadata(run: Path, job: Job, result: dict[str, Any] | None) -> None:
    """Write run.json, which marks the folder as a run. Errors are ignored, so a full disk does not end the job."""
    job_info = {name: getattr(job, name) for name in ("id", "folder", "place", "began")}
    job_info["command"] = shlex.join(job.command)
    metadata = {"job": job_info, **({"result": result} if result else {})}
    with contextlib.suppress(OSError):
        write_atomically(run / "run.json", strict_json(metadata, indent=1).encode())


def _run(store: Store, job: Job, run: Path) -> tuple[str, int | None, str]:
    """Run the command to its end. Returns (state, exit status, reason). Raises OSError if it cannot be started."""
    backend = get_backend(job.place)
    folder = job.folder if backend.shares_file_system and job.folder else None
    with ChildGuard() as guard, contextlib.closing(Output(run, job.name)) as output:
        process = guard.start(backend.command_line(job), keeps_output=True, cwd=folder, env=_environment(store, job))
        reason = _read_output_until_exit(store, job, guard, process, output)
    status = process.returncode
    # At shutdown the command receives SIGTERM too, so its exit status is meaningless.
    reason = reason or (INTERRUPTED_REASON if _received_signals else "")
    if reason:
        backend.ensure_terminated(job, after_grace=True)
        return {INTERRUPTED_REASON: INTERRUPTED, CANCELLED_REASON: CANCELLED}.get(reason, FAILED), None, reason
    if status == NOT_FOUND and output.last_line.startswith("cannot be run"):
        return FAILED, status, f"{job.command[0]}: {output.last_line}"
    return (
        (DONE, status, "")
        if status == 0
        else (FAILED, status, f"exit status {status}: {output.last_line}".rstrip(": "))
    )


def _read_output_until_exit(
    store: Store, job: Job, guard: ChildGuard, process: subprocess.Popen[bytes], output: Output
) -> str:
    """Read the command's output until all its processes have ended. Returns why we terminated it, or ""."""
    started_at = time.perf_counter()
    deadline = math.inf
    reason = ""
    polled_at = started_at
    while not output.read(process, POLL_EVERY_S):
        now = time.perf_counter()
        if now < polled_at + POLL_EVERY_S / 2:
            continue  # limits the checks below when the command prints a lot
        polled_at = now
        if now > deadline:
            guard.close()
            break
        if reason:
            continue
        if process.poll() is not None:  # the command has exited, but a child still holds the pipe open
            deadline = min(deadline, now + LEFTOVER_GRACE_S)
        elif reason := _termination_reason(store, job, now - started_at):
            deadline = now + get_backend(job.place).ask_to_end(job, process)
    process.wait()
    if not reason and _is_group_alive(process.pid):
        guard.ask_to_end(process)
        deadline = time.perf_counter() + LEFTOVER_GRACE_S
    # A shell exits immediately, while the program that it started may still be saving its state.
    wait_until(lambda: not _is_group_alive(process.pid), deadline - time.perf_counter())
    guard.kill_leftovers(process)
    return reason


def _is_group_alive(group_id: int) -> bool:
    """Return whether the process group has a live process. Zombies do not count."""
    try:
        os.killpg(group_id, 0)
    except OSError:
        return False
    import psutil  # imported late, because most jobs leave nothing running

    for process in psutil.process_iter(["status"]):
        with contextlib.suppress(OSError):
            if os.getpgid(process.pid) == group_id and process.info["status"] != psutil.STATUS_ZOMBIE:
                return True
    return False


def _environment(store: Store, job: Job) -> dict[str, str]:
    """Return the job's environment: the one saved when it was added, which may activate a virtual environment.

    Jobs over ssh use this process's environment instead, because the saved ssh agent may be gone.
    """
    backend = get_backend(job.place)
    saved_env = store.environment(job.id) if backend.shares_file_system else None
    overrides = {"PYTHONUNBUFFERED": "1"}  # so that output reaches the log immediately
    overrides[JOB_RUNS_VARIABLE] = str(Path(job.run, JOB_RUNS).absolute())
    if job.cards:  # the indices of the job's GPUs
        overrides["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, job.cards))
    base_env = dict(os.environ) if saved_env is None else saved_env
    return without_stale_job_variables(base_env, runs_as_new_job=not backend.is_local) | overrides


def _termination_reason(store: Store, job: Job, seconds: float) -> str:
    """Return the reason to terminate a running job, or "" if it should continue."""
    with contextlib.suppress(sqlite3.OperationalError):  # if the database is locked, the next poll tries again
        if store.job(job.id).state != RUNNING:
            return CANCELLED_REASON
    if _received_signals:
        return INTERRUPTED_REASON
    if job.limit_s and seconds > job.limit_s and not get_backend(job.place).enforces_time_limit:
        return f"it took longer than {job.limit_s:g} s"
    return ""


if __name__ == "__main__":
    main()
