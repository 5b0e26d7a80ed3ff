"""Tests the queue with real commands, including simulated shutdowns and power cuts.

A job's supervisor is the process that starts the job's command and records its result.
"""

import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from gossip.apps.queue.store import DONE, FINAL_STATES, INTERRUPTED, Store
from gossip.node.observe import read_events
from harness.live.processes import is_running, wait_until

pytestmark = pytest.mark.slow


def gossip(folder: Path, *args: str, **variables: str) -> subprocess.CompletedProcess[str]:
    env = os.environ | {"GOSSIP_QUEUE": str(folder / "queue.sqlite")} | variables
    command = [sys.executable, "-P", "-m", "gossip", "queue", *args]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False, timeout=120)


def read_if_exists(path: Path) -> str:
    return path.read_text() if path.exists() else ""


def wait(folder: Path, within_s: float) -> dict[int, str]:
    """Wait until all jobs have ended, and return their states by id."""
    with Store(folder / "queue.sqlite") as store:
        wait_until(lambda: all(job.state in FINAL_STATES for job in store.jobs()), within_s, "all jobs have ended")
        return {job.id: job.state for job in store.jobs()}


def test_job_output_is_saved_and_parsed(tmp_path: Path) -> None:
    """The output is logged, its metrics become events, and the final state is recorded."""
    add_result = gossip(
        tmp_path, "add", "--name", "one", "--cores", "1", "--", "sh", "-c", "echo loss=0.5; echo loss=0.25"
    )
    assert add_result.returncode == 0 and add_result.stdout.startswith("job 1; "), add_result.stderr
    assert "it wants 10000 cores" in gossip(tmp_path, "add", "--cores", "10000", "--", "true").stderr
    gossip(tmp_path, "add", "--limit", "1s", "--", "sleep", "60")
    assert wait(tmp_path, 30.0) == {1: "done", 2: "cancelled", 3: "failed"}
    assert gossip(tmp_path, "log", "1").stdout == "loss=0.5\nloss=0.25\n"
    events = (tmp_path / "runs/one/events.jsonl").read_text()
    assert '"loss":0.5' in events and '"loss":0.25' in events
    assert "it took longer than 1 s" in gossip(tmp_path).stdout.replace("\n", " ").replace("  ", " ")


def test_job_keeps_its_environment_and_folder(tmp_path: Path) -> None:
    """A job uses the environment from which it was added, even if the scheduler was started with a different one."""
    (tmp_path / "random.py").write_text("raise SystemExit('the standard library was shadowed')")
    (tmp_path / "below").mkdir()
    add_result = gossip(tmp_path, "add", "--cores", "1", 'echo "$MINE in $PWD"; sleep 1', MINE="one")
    assert add_result.returncode == 0, add_result.stderr
    gossip(tmp_path, "add", "--cores", "1", "--folder", "below", 'echo "$MINE in $PWD"', MINE="two")
    assert wait(tmp_path, 30.0) == {1: "done", 2: "done"}
    assert gossip(tmp_path, "log", "1").stdout == f"one in {tmp_path}\n"
    assert gossip(tmp_path, "log", "2").stdout == f"two in {tmp_path}/below\n"


def test_leftover_child_processes_end_with_the_job(tmp_path: Path) -> None:
    """One child keeps the output pipe open and one does not. Neither may use the next job's cores."""
    command = "sleep 600 & echo $! > held; sleep 600 > /dev/null 2>&1 & echo $! > silent; echo done"
    gossip(tmp_path, "add", command)
    assert wait(tmp_path, 30.0) == {1: "done"}
    pids = [int((tmp_path / name).read_text()) for name in ("held", "silent")]
    wait_until(lambda: not any(map(is_running, pids)), 10.0, "both have ended")


def test_cancelled_job_gets_time_to_save(tmp_path: Path) -> None:
    """The shell exits immediately and its child later. The job ends only when both have exited."""
    save_on_term = "trap 'sleep 1.5; echo saved >> log; exit' TERM; touch ready; while true; do sleep 0.1; done"
    gossip(tmp_path, "add", "--name", "two", f'sh -c "{save_on_term}" > /dev/null 2>&1; echo over')
    wait_until((tmp_path / "ready").exists, 30.0, "it runs")
    assert gossip(tmp_path, "cancel", "1").stdout == "job 1: cancelled\n"
    with Store(tmp_path / "queue.sqlite") as store:
        wait_until(lambda: store.job(1).pid == 0, 30.0, "it has ended")  # the pid is 0 once the command has exited
    assert read_if_exists(tmp_path / "log") == "saved\n"
    assert json.loads(read_if_exists(tmp_path / "runs/two/run.json"))["result"]["outcome"] == "cancelled"


def test_shutdown_interrupts_and_retries_the_job(tmp_path: Path) -> None:
    """A shutdown sends SIGTERM. The command can save its state, and is retried afterwards."""
    command = (
        "if [ -e saved ]; then exit; fi; trap 'touch saved; exit' TERM; touch ready; while true; do sleep 0.1; done"
    )
    gossip(tmp_path, "add", "--retry", "1", command)
    wait_until((tmp_path / "ready").exists, 30.0, "it runs")
    with Store(tmp_path / "queue.sqlite") as store:
        os.kill(store.job(1).pid, signal.SIGTERM)
        assert wait(tmp_path, 30.0) == {1: "done"}
        assert store.job(1).tries == 2 and (tmp_path / "saved").exists()


def test_start_failures_are_reported_with_a_reason(tmp_path: Path) -> None:
    """A job's deleted folder must not be recreated."""
    (tmp_path / "gone").mkdir()
    add_result = gossip(tmp_path, "add", "--cores", "1", "no-such-program", "--name", "is its own option")
    assert "there is no program 'no-such-program' here yet" in add_result.stderr
    assert gossip(tmp_path, "add", " ").stderr == "gossip: expected a command\n"
    gossip(tmp_path, "add", "--cores", "1", os.fsdecode(b"caf\xe9"))
    with Store(tmp_path / "queue.sqlite") as store:
        number = store.add(["true"], folder=str(tmp_path / "gone"), cores=1)
        (tmp_path / "gone").rmdir()
        gossip(tmp_path)
        assert set(wait(tmp_path, 30.0).values()) == {"failed"}
        assert store.job(2).why == "caf?: cannot be run (No such file or directory)"
        assert store.job(1).why == "no-such-program: cannot be run (No such file or directory)"
        assert store.job(number).why == f"it could not be started (No such file or directory: {tmp_path}/gone)"
    assert not (tmp_path / "gone").exists()
    assert "no such folder" in gossip(tmp_path, "add", "--folder", "gone", "true").stderr
    (tmp_path / os.fsdecode(b"caf\xe9")).mkdir()
    assert (
        "characters that cannot be printed"
        in gossip(tmp_path, "add", "--folder", os.fsdecode(b"caf\xe9"), "true").stderr
    )


NOISY_PROGRAM = r"""
import os, sys
for step in range(3000):
    os.write(1, b"\r%d%% step=%d loss=%f" % (step // 30, step, 1 / (step + 1)))
os.write(1, b"\n" + bytes(range(256)) * 20_000 + b"\nloss=nan\n")
os.write(2, b"last words")
sys.exit(3)
"""


def test_binary_and_high_volume_output_is_handled(tmp_path: Path) -> None:
    """The output has a progress bar, megabytes of binary data, and a last line without a newline."""
    gossip(tmp_path, "add", "--name", "noisy", "--", sys.executable, "-c", NOISY_PROGRAM)
    assert wait(tmp_path, 60.0) == {1: "failed"}
    with Store(tmp_path / "queue.sqlite") as store:
        assert store.job(1).why == "exit status 3: last words"
    log = (tmp_path / "runs/noisy/output.log").read_bytes()
    assert len(log) > 5_000_000 and log.endswith(b"\nloss=nan\nlast words")
    events = list(read_events(tmp_path / "runs/noisy/events.jsonl"))
    steps = [event["step"] for event in events if event["event"] == "metrics"]
    assert 1_000 <= len(steps) < 3_000 and steps[:3] == [0, 1, 2] and steps[-1] == 2999
    assert [event["kind"] for event in events if event["event"] == "finding"] == ["not finite"]


def test_concurrent_adds_each_run_once(tmp_path: Path) -> None:
    """Six commands race to create the queue's file and to start the scheduler."""
    with ThreadPoolExecutor(6) as pool:
        add_result = list(pool.map(lambda _: gossip(tmp_path, "add", "--cores", "1", "echo x >> ran"), range(6)))
    assert [result.stderr for result in add_result] == [""] * 6
    assert set(wait(tmp_path, 60.0).values()) == {"done"}
    assert (tmp_path / "ran").read_text() == "x\n" * 6


@pytest.mark.soak
def test_power_cuts_lose_no_job(tmp_path: Path) -> None:
    """With 20 jobs and 5 power cuts at random times, each job runs once or is marked as interrupted."""
    seed = 1
    rng = random.Random(seed)
    with Store(tmp_path / "queue.sqlite") as store:
        for number in range(1, 21):
            command = ["sh", "-c", f"echo {number} >> ran; sleep 0.05"]
            assert store.add(command, folder=str(tmp_path), cores=1, name="job") == number
    env = os.environ | {"GOSSIP_QUEUE": str(tmp_path / "queue.sqlite")}
    for _ in range(5):
        executions = read_if_exists(tmp_path / "ran")
        command = [sys.executable, "-m", "gossip", "queue", "run"]
        scheduler = subprocess.Popen(command, cwd=tmp_path, env=env, start_new_session=True)
        # Wait until a job has started before simulating the power cut.
        while read_if_exists(tmp_path / "ran") == executions and scheduler.poll() is None:
            time.sleep(0.01)
        time.sleep(rng.uniform(0.0, 0.6))
        simulate_power_cut(tmp_path)
        scheduler.wait()
    gossip(tmp_path, "run")
    states = wait(tmp_path, 120.0)
    executions = Counter(map(int, (tmp_path / "ran").read_text().split()))
    assert max(executions.values()) == 1, f"seed {seed}: {executions.most_common(3)} ran twice"
    for number, state in states.items():
        assert state in (DONE, INTERRUPTED), f"seed {seed}: job {number} is {state}"
        assert state == INTERRUPTED or executions[number] == 1, f"seed {seed}: job {number} is done, but never ran"


def simulate_power_cut(folder: Path) -> None:
    """Kill all of this queue's processes at once, as a power cut would."""
    queue_variable = f"GOSSIP_QUEUE={folder}".encode()
    for _ in range(3):  # a process may have just started another
        for process in psutil.process_iter():
            with contextlib.suppress(OSError, psutil.Error):
                if process.pid != os.getpid() and queue_variable in Path(f"/proc/{process.pid}/environ").read_bytes():
                    process.send_signal(signal.SIGKILL)


@pytest.mark.parametrize("is_made_again", [False, True])
def test_deleted_queue_leaves_no_process(tmp_path: Path, is_made_again: bool) -> None:
    """Any `gossip queue` recreates the file, but the running processes still have the deleted one open."""
    path = tmp_path / "state" / "queue.sqlite"
    gossip(tmp_path, "add", "until [ -e end ]; do sleep 0.1; done", GOSSIP_QUEUE=str(path))
    with Store(path) as store:
        wait_until(lambda: store.job(1).pid, 30.0, "the job runs")
        supervisor = psutil.Process(store.job(1).pid)
    processes = [supervisor, supervisor.parent()]
    assert "gossip.apps.queue.scheduler" in processes[1].cmdline()
    try:
        shutil.rmtree(path.parent)
        with Store(path) if is_made_again else contextlib.nullcontext():
            (tmp_path / "end").touch()
        wait_until(lambda: not any(is_running(process.pid) for process in processes), 10.0, "both processes have ended")
    finally:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


def test_job_added_right_after_the_file_was_deleted_runs(tmp_path: Path) -> None:
    """The deleted queue's scheduler still holds the lock, so it must start a new scheduler when it exits."""
    path = tmp_path / "state" / "queue.sqlite"
    gossip(tmp_path, "add", "until [ -e end ]; do sleep 0.1; done", GOSSIP_QUEUE=str(path))
    with Store(path) as store:
        wait_until(lambda: store.job(1).pid, 30.0, "the job runs")
        old_scheduler = psutil.Process(store.job(1).pid).parent()
    assert "gossip.apps.queue.scheduler" in old_scheduler.cmdline()
    old_scheduler.suspend()
    try:
        path.unlink()
        gossip(tmp_path, "add", "touch second", GOSSIP_QUEUE=str(path))
    finally:
        old_scheduler.resume()
        (tmp_path / "end").touch()
    wait_until((tmp_path / "second").exists, 30.0, "the new job has run")
