"""A fake PBS batch system that implements qsub, qselect, qstat, qsig and qdel on this machine.

It accepts only options that are documented for both Torque (qsub(1B) of 2.4.16, qstat(1B) of 3.0) and PBS Professional
(qsub(1B), qstat(1B) and qsig(1B) of 2020). It logs every call, and runs jobs as local processes. Jobs stay pending if
they are submitted while a file named `full` exists beside the fake commands.

Jobs start and end as under the real execution daemon, pbs_mom. A job's first process is a shell that reads the script's
path and runs it. Signals go to all processes in the job's session. Once the shell has exited, the remaining processes
get SIGKILL immediately. After qdel, which sends SIGTERM, they first get KILL_DELAY_S to exit.
"""

import contextlib
import getopt
import json
import math
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

# The options that both Torque and PBS Professional accept, in getopt(3) syntax.
OPTIONS = {
    "qsub": "a:A:c:C:e:hIj:k:l:m:M:N:o:p:q:r:S:u:v:VW:z",
    "qselect": "a:A:c:h:l:N:p:q:r:s:u:",
    "qstat": "ft",
    "qsig": "s:",
    "qdel": "W:",
}
FOLDER = Path(__file__).parent
MOM = "pbs_mom"  # the execution daemon; here, one process for each job
KILL_DELAY_S = 2.0  # delay between qdel's SIGTERM and SIGKILL; the real kill_delay defaults to 10 s
POLL_EVERY_S = 0.02


def install(folder: Path) -> None:
    """Write the fake commands into a new folder for the PATH."""
    folder.mkdir()
    for name in (*OPTIONS, MOM):
        (folder / name).write_text(f"#!{sys.executable} -S\n{Path(__file__).read_text()}")
        (folder / name).chmod(0o700)


def qsub(options: list[tuple[str, str]]) -> None:
    script = sys.stdin.read()
    lines = [line.removeprefix("#PBS ").split(" ", 1) for line in script.splitlines() if line.startswith("#PBS ")]
    options += getopt.getopt([word for line in lines for word in line], OPTIONS["qsub"])[0]
    values = dict(options)
    if values.get("-q") == "nowhere":
        sys.exit("qsub: Unknown queue MSG=cannot locate queue")
    number = len(list(FOLDER.glob("*.job"))) + 1
    job = {"id": f"{number}.pbs", "options": options, "began": time.asctime(), "pid": 0}
    job_file(number, "SC").write_text(script)
    job_file(number, "SC").chmod(0o700)
    if not (FOLDER / "full").exists():
        environment = dict(part.split("=", 1) for part in values["-v"].split(","))
        environment |= {"PBS_O_WORKDIR": str(Path.cwd()), "PBS_JOBID": job["id"]}
        with (Path.cwd() / values["-o"]).open("wb") as output:
            process = subprocess.Popen(
                [FOLDER / MOM, str(number), values["-S"]],
                env=os.environ | environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        job["pid"] = process.pid
    job_file(number, "job").write_text(json.dumps(job))
    print(job["id"])


def job_file(number: int | str, kind: str) -> Path:
    """Return a job's file: "job" is its record, "SC" its script, "session" its session id, and "deleted" marks qdel."""
    return FOLDER / f"{number}.{kind}"


def run_job(number: str, shell: str) -> None:
    """Run a job's script, and kill its remaining processes at the end."""
    job_shell = subprocess.Popen([shell], stdin=subprocess.PIPE, start_new_session=True)
    job_file(number, "session").write_text(f"{job_shell.pid}\n")
    assert job_shell.stdin is not None
    job_shell.stdin.write(f"{job_file(number, 'SC')}\n".encode())
    job_shell.stdin.close()
    kill_at = math.inf
    while job_shell.poll() is None or (kill_at < math.inf and session_pids(job_shell.pid)):
        if kill_at == math.inf and job_file(number, "deleted").exists():
            kill_at = time.perf_counter() + KILL_DELAY_S
        if time.perf_counter() > kill_at:
            break
        time.sleep(POLL_EVERY_S)
    signal_job(number, signal.SIGKILL)


def session_pids(session: int) -> list[int]:
    """Return the processes of a session."""
    pids = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, _, _, process_session = path.read_text().rpartition(")")[2].split()[:4]
        except OSError:
            continue
        if int(process_session) == session and state != "Z":
            pids.append(int(path.parent.name))
    return pids


def signal_job(number: str, signum: int) -> None:
    """Send a signal to all processes of a job."""
    session = job_file(number, "session")
    while not session.exists() or not session.read_text().endswith("\n"):
        time.sleep(POLL_EVERY_S)
    for pid in session_pids(int(session.read_text())):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signum)


def jobs() -> dict[str, dict[str, Any]]:
    """Return the pending and running jobs by id."""
    records = [json.loads(path.read_text()) for path in sorted(FOLDER.glob("*.job"))]
    return {job["id"]: job for job in records if not job.get("is_gone") and (not job["pid"] or is_alive(job["pid"]))}


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def print_job_status(job: dict[str, Any]) -> None:
    values = dict(job["options"])
    print(f"Job Id: {job['id']}\n    Job_Name = {values['-N']}\n    job_state = {'R' if job['pid'] else 'Q'}")
    if job["pid"]:
        print(f"    exec_host = localhost/0\n    start_time = {job['began']}")
    else:
        print("    comment = Not Running: No available resources on nodes")
    print(f"    Variable_List = PBS_O_QUEUE=batch,\n\t{values['-v']}\n")


def main(name: str, args: list[str]) -> None:
    with (FOLDER / "calls").open("a") as calls:
        calls.write(json.dumps([name, *args]) + "\n")
    if name == MOM:
        run_job(*args)
        return
    options, ids = getopt.getopt(args, OPTIONS[name])
    if name == "qsub":
        qsub(options)
    elif name == "qselect":
        print("\n".join(jobs()))
    for job in [job for job in map(jobs().get, ids) if job]:
        if name == "qstat":
            print_job_status(job)
        elif name == "qsig":
            signal_job(job["id"].partition(".")[0], getattr(signal, dict(options)["-s"]))
        elif name == "qdel":
            delete(job)


def delete(job: dict[str, Any]) -> None:
    number = job["id"].partition(".")[0]
    if not job["pid"]:
        job_file(number, "job").write_text(json.dumps(job | {"is_gone": True}))
        return
    job_file(number, "deleted").touch()
    signal_job(number, signal.SIGTERM)


if __name__ == "__main__":
    main(Path(sys.argv[0]).name, sys.argv[1:])
