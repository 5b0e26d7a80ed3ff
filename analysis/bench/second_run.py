"""Measures what a second experiment costs with `gossip deploy`, on the tests' ssh hosts. Needs root and sshd.

    python analysis/bench/second_run.py [--json] [--hosts 2]

A NumPy program is deployed three times: to empty hosts, with a changed command, and under a new name. The hosts are
network namespaces that use this Python's packages, and begin without compiled kernels. All share this machine's cores.

    training_s   from the start of `up` until every member has made a step; members start one after the other
    cpu_s        of the user's machine and all hosts, until `up` has returned
    alone_s      until the same program makes a step without `deploy`, which is the program's own start
"""

import contextlib
import ctypes
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from harness.cli import ArgumentParser, log_progress, print_result, run_script

TESTS = Path(__file__).resolve().parents[2] / "tests"
PR_SET_CHILD_SUBREAPER = 36
PROGRAM = """
import pathlib, sys, time, numpy, gossip.arrays
marks = pathlib.Path(sys.argv[1])
with gossip.arrays.join(numpy.zeros(1000, "float32"), steps=100_000, **eval(sys.argv[2])) as swarm:
    weights = swarm.step(swarm.params + 1)
    (marks / swarm.key.hex()).touch()
    while not swarm.is_over and not sys.argv[3:]:
        weights = swarm.step(weights + 1)
        time.sleep(0.1)
"""


def cpu_s() -> float:
    """Return the CPU time of all processes that this one has started, also of those that have ended."""
    total = 0.0
    for process in (this := psutil.Process(), *this.children(recursive=True)):
        try:
            total += sum(process.cpu_times()[:4])
        except psutil.NoSuchProcess:  # its parent has it now
            continue
    return total


def last_first_step_at(marks: Path) -> float:
    return max(mark.stat().st_mtime for mark in marks.iterdir())


def measure(hosts: int, folder: Path) -> dict[str, float]:
    sys.path += [str(TESTS / name) for name in ("deploy", "system")]
    from laboratory import laboratory

    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)  # so that members, which are detached, count too
    result = {}
    with laboratory(folder, hosts, shares_kernels=False) as lab:
        (project := folder / "project").mkdir()
        (project / "train.py").write_text(PROGRAM)
        lab.working_folder = project
        hostfile = lab.hostfile(*(host.ip for host in lab.hosts))
        for case, name in ("first", "a"), ("changed_command", "a"), ("new_name", "b"):
            log_progress(case)
            (marks := folder / case).mkdir()
            began_at, cpu_before_s = time.time(), cpu_s()
            lab.swarm(*lab.up_args(Path(f"--name={name}"), hostfile), "--", "python", "train.py", str(marks), "{}")
            result[f"{case}_cpu_s"] = round(cpu_s() - cpu_before_s, 1)
            result[f"{case}_training_s"] = round(last_first_step_at(marks) - began_at, 1)
            lab.swarm("status", "--name", name)
            lab.swarm("stop", "--name", name)
            lab.swarm("status", "--watch", "--name", name)
    (marks := folder / "alone").mkdir()
    began_at = time.time()
    command = [sys.executable, "train.py", str(marks), '{"listen": "127.0.0.1:0"}', "once"]
    subprocess.run(command, cwd=project, check=True, capture_output=True)
    return result | {"alone_s": round(last_first_step_at(marks) - began_at, 1)}


def main() -> None:
    arguments = ArgumentParser(__doc__, json=False, hosts=2).parse_args()
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(sys.stderr):
        result = measure(arguments.hosts, Path(folder))
    print_result(result, arguments.json)


if __name__ == "__main__":
    run_script(main)
