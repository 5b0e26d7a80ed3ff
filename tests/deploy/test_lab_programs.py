"""End-to-end tests of `gossip deploy` with a user's program, on real sshd servers and a real Slurm cluster."""

import json
import os
import shutil
import signal
import time
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import psutil
import pytest
from cluster import slurm
from datacentre import datacentre
from laboratory import LabMachine, Laboratory, laboratory, poll, wait_for_members

pytestmark = [pytest.mark.root, pytest.mark.soak, pytest.mark.timeout(900)]
needs_transformers = pytest.mark.skipif(find_spec("transformers") is None, reason="needs transformers")
ODD_ARGUMENTS = ["two words", 'it\'s "$HOME"', "--", "", "*"]
TOKEN = "hub-token-0123456789"


def up_args(lab: Laboratory, hosts: list[str], *command: str) -> list[str]:
    """Create a project with user_program.py as train.py, and return the arguments that deploy it."""
    lab.working_folder = lab.folder / "my project"
    lab.working_folder.mkdir(exist_ok=True)
    shutil.copy(Path(__file__).with_name("user_program.py"), lab.working_folder / "train.py")
    lab.environment["HUB_TOKEN"] = TOKEN
    arguments = lab.up_args(Path("--env=HUB_TOKEN"), lab.hostfile(*hosts))
    return [*arguments, "--", *(command or ("python", "train.py", str(lab.folder / "hurry"), *ODD_ARGUMENTS))]


def kill_program(host: LabMachine, node: str) -> None:
    starts = len(host.events(node, "started"))
    (program,) = psutil.Process(host.node_pid(node)).children()
    os.kill(program.pid, signal.SIGKILL)
    poll(lambda: len(host.events(node, "started")) > starts, f"{node} is started again")


def finish_and_collect(lab: Laboratory, members: int) -> None:
    """Let the run end, and check that `collect` brings the program's own file, with the right weights, once."""
    from safetensors.numpy import load_file

    (lab.folder / "hurry").touch()
    assert f"0 of {members} nodes running, the run has ended" in lab.swarm("status", "--watch")
    assert {node["state"] for node in lab.nodes().values()} == {"finished"}
    assert f"the same on {'both' if members == 2 else f'all {members}'} members" in lab.swarm("collect", "results")
    results = lab.working_folder / "results"
    files = list(results.glob("n*/out/final/model.safetensors"))
    assert len(files) == members and len({file.stat().st_ino for file in files}) == 1
    assert load_file(files[0])["layer.weight"].ravel().tolist() == pytest.approx([1, 2, 3, 4], abs=0.3)
    assert not [*results.glob("*/train.py"), *results.rglob("*.key")]


@needs_transformers
def test_program_trains_on_three_hosts_through_a_crash_and_a_stop(tmp_path: Path) -> None:
    with laboratory(tmp_path, 3) as lab:
        first, second, third = lab.hosts
        up = up_args(lab, [first.ip, second.ip])
        (lab.working_folder / "requirements.txt").write_text("transformers\n")
        assert "sending 2 files" in lab.swarm(*up)
        lab.swarm("add", third.ip)
        wait_for_members(n0=first, n1=second, n2=third)
        log = lab.swarm("logs", "n2", "-n", "100")
        assert f"{json.dumps(ODD_ARGUMENTS)[1:]} token ***" in log
        texts = [path.read_bytes() for path in tmp_path.rglob("*") if path.suffix in (".log", ".json", ".jsonl")]
        assert sum(TOKEN.encode() in text for text in texts) == 3  # each host's variables.json

        step = first.last_status("n0")["step"]
        kill_program(first, "n0")
        wait_for_members(n0=first, n1=second, n2=third)
        assert "pause: known to all 3 living members" in lab.swarm("pause")
        lab.swarm("resume")

        progress = second.last_status("n1")["progress"]
        assert "n1 left the swarm" in lab.swarm("down") and step > 0 and progress > 0
        (lab.working_folder / "notes.txt").write_text("new")
        output = lab.swarm(*up)
        assert output.count("sending 1 file of") == 3 and "installing" not in output
        wait_for_members(n0=first, n1=second, n2=third)
        assert second.last_status("n1")["progress"] >= progress and "continuing at" in lab.swarm("logs", "n1")
        finish_and_collect(lab, 3)
        assert "not sent (environments and results): results" in lab.swarm(*up)


def test_each_failing_host_gets_one_error_and_a_failing_program_shows_its_last_lines(tmp_path: Path) -> None:
    with laboratory(tmp_path, 3, small_disks=(2,)) as lab:
        healthy, full_disk, no_data = lab.hosts
        hosts = [healthy.ip, full_disk.ip, f"{no_data.ip} data=~/scans"]
        up = up_args(lab, hosts, "python", "-c", "print('loading'); 1 / 0")
        (lab.working_folder / "weights.bin").write_bytes(bytes(11_000_000))
        output = lab.swarm(*up, status=1)
        assert f"{full_disk.ip}  failed: its disk is full" in output and "data=~/scans: there is no" in output
        assert "has failed 3 times in a row," in output and "| ZeroDivisionError" in output
        assert lab.nodes()["n0"]["state"] == "failed"

        (lab.working_folder / "requirements.txt").write_text("--no-index\nno-such-package\n")
        assert "No matching distribution found for no-such-package" in lab.swarm(*up, status=1)


NUMPY_LOOP = """
import os, sys, time, numpy as np, gossip.arrays
with gossip.arrays.join(np.zeros(4, np.float32), steps=600) as swarm:
    weights = swarm.params
    while not swarm.is_over:
        weights = swarm.step(weights + 1)
        time.sleep(0.01 if os.path.exists(sys.argv[1]) else 0.1)
os.path.exists("corrected") or sys.exit("a mistake after the run")
np.save("weights.npy", swarm.params)
"""


def test_run_and_results_outlive_rented_machines(tmp_path: Path) -> None:
    """Each step adds 1 to the weights, so their final value shows that no step was lost with a machine.

    The program fails after its training, until it is corrected.
    """
    with laboratory(tmp_path, 0, spare=2) as lab, datacentre(lab) as cloud:
        rental = "aws:eu-central-1 type=c7a.large hours=2 price=0.04"
        up = up_args(lab, [rental], "python", "-c", NUMPY_LOOP, str(tmp_path / "hurry"))
        up.insert(1, "--yes")
        dry_run = lab.swarm("up", "--dry-run", *up[1:])
        assert all(text in dry_run for text in ("aws ec2 run-instances", "  train.py  ", "program: python -c"))
        assert cloud.instance_count() == 0 and TOKEN not in dry_run
        lab.swarm(*up)
        assert not [path for path in tmp_path.glob("cloud/spool/*") if TOKEN in path.read_text()]
        lab.swarm("down")
        assert cloud.instance_count() == 0
        lab.swarm(*up)
        assert "from the model saved in" in lab.swarm("logs")
        (tmp_path / "hurry").touch()
        poll(lambda: "| a mistake after the run" in lab.swarm("status"), "the run is over")
        (lab.working_folder / "corrected").touch()
        lab.swarm(*up)
        poll(lambda: "run collect or down now" in lab.swarm("status"), "the program has written its file")
        steps = lab.nodes()["n0"]["step"]
        lab.swarm("down")
        lab.swarm("collect", "results")
        assert np.load(lab.working_folder / "results/n0/weights.npy")[0] == pytest.approx(steps, abs=3)


@needs_transformers
def test_program_trains_as_slurm_jobs(tmp_path: Path) -> None:
    with laboratory(tmp_path, 1, spare=2) as lab, slurm(tmp_path / "slurm", lab.hosts[0].machine, lab.spare) as cluster:
        (login,) = lab.hosts
        login.home.joinpath(".bashrc").write_text(f"export SLURM_CONF={cluster.configuration}\n")
        try:
            lab.swarm(*up_args(lab, [f"slurm:{login.ip} count=1"]))
            wait_for_members(n0=login)
            lab.swarm("add", f"slurm:{login.ip}", "count=2")
            wait_for_members(n0=login, n1=login)
            kill_program(login, "n1")
            wait_for_members(n0=login, n1=login)
            finish_and_collect(lab, 2)
        except BaseException:
            for log in login.home.glob(".gossip/*/*/nodes/*/*.log"):
                print(f"--- {log.relative_to(login.home)}\n{log.read_text(errors='replace')[-2000:]}")
            raise


@pytest.mark.skipif(find_spec("torch") is None, reason="needs torch")
def test_host_whose_pytorch_cannot_use_its_gpu_fails_before_the_program_starts(tmp_path: Path) -> None:
    with laboratory(tmp_path, 1) as lab:
        (host,) = lab.hosts
        (host.home / "nvidia-smi").write_text("#!/bin/sh\necho 535\n")
        (host.home / "nvidia-smi").chmod(0o755)
        (host.home / ".bashrc").write_text("export PATH=$HOME:$PATH CUDA_VISIBLE_DEVICES=99\n")
        output = lab.swarm(*up_args(lab, [host.ip]), status=1)
        assert "PyTorch cannot use the GPU with driver 535" in " ".join(output.split())
        assert "arguments" not in lab.swarm("logs")


def test_member_saves_when_all_its_processes_get_sigterm_as_in_a_preempted_job(tmp_path: Path) -> None:
    with laboratory(tmp_path, 1) as lab:
        (host,) = lab.hosts
        lab.swarm(*up_args(lab, [host.ip], "python", "-c", NUMPY_LOOP, str(tmp_path / "hurry")))
        supervisor, signalled_at = psutil.Process(host.node_pid("n0")), time.time()
        for process in (supervisor, *supervisor.children(recursive=True)):
            process.terminate()
        poll(lambda: lab.nodes()["n0"]["state"] == "left", "the member has left")
        (saved,) = host.home.glob(".gossip/*/*/nodes/n0/run/member.json")
        assert saved.stat().st_mtime > signalled_at - 0.02  # file times are coarse
