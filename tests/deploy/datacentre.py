"""A mock Amazon EC2: moto answers the real aws program, and each instance is a network namespace with an sshd.

The namespaces come from laboratory.py. An instance's sshd uses the host key and the authorized key from its first-boot
script. Its public address is the one that moto assigned.
"""

import contextlib
import importlib.util
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import aws_server
import pytest
from fake_cloud import PROGRAM
from laboratory import LabMachine, Laboratory, preinstall

from harness.live.netlab import Machine, ip
from harness.live.processes import wait_until

# An ssh wrapper that logs in as root, the only user on the test machines.
SSH = """\
#!/bin/sh
for word; do shift; [ "$word" = User=gossip ] && word=User=root; set -- "$@" "$word"; done
exec {ssh} "$@"
"""


class Datacentre:
    """Boots and kills test machines as instances are launched and terminated. `machines` is keyed by instance id."""

    def __init__(self, lab: Laboratory, folder: Path) -> None:
        self._lab = lab
        self._folder = folder
        self.machines: dict[str, LabMachine] = {}
        self._free_machines = list(lab.spare)
        self._stop_watching = threading.Event()

    def watch(self) -> None:
        """Poll the files in which aws_server.py records launches and terminations, and apply each change.

        An instance never boots if no spare machine is left.
        """
        while not self._stop_watching.wait(0.05):
            for spool_file in sorted(self._folder.glob("spool/i-*")):
                name = spool_file.name.removesuffix(".ended")
                if spool_file.suffix == ".ended":
                    if name in self.machines:
                        self._terminate(name)
                elif (
                    self._free_machines
                    and name not in self.machines
                    and not spool_file.with_name(f"{name}.ended").exists()
                ):
                    with contextlib.suppress(ValueError):  # the file is still being written; retry on the next poll
                        self._boot(name, json.loads(spool_file.read_text()))

    def _boot(self, name: str, launch: dict[str, str]) -> None:
        machine = self._free_machines.pop(0)
        home = self._folder / name / "home"
        home.mkdir(parents=True)
        ip("-n", machine.name, "addr", "add", f"{launch['address']}/32", "dev", machine.name)
        embedded_files = re.findall(r"<<'END_OF_FILE'\n(.*?)\nEND_OF_FILE", launch["script"], re.DOTALL)
        host_key = next(text for text in embedded_files if "OPENSSH PRIVATE KEY" in text)
        authorized = home.parent / "authorized_keys"
        authorized.write_text(embedded_files[-1] + "\n")
        preinstall(home, "aws-eu-central-1-0")
        self.machines[name] = LabMachine(machine, home.parent, authorized, host_key + "\n", self._lab.variables)

    def _terminate(self, name: str) -> None:
        """Kill the instance's processes without warning."""
        machine = self.machines.pop(name).machine
        kill_all(machine)

    def instance_count(self) -> int:
        """Return the number of billable instances that the cloud lists."""
        states = "Name=instance-state-name,Values=pending,running,stopping,stopped"
        args = ["ec2", "describe-instances", "--region", "eu-central-1", "--output", "json", "--filters", states]
        return sum(len(group["Instances"]) for group in json.loads(self.aws(*args))["Reservations"])

    def aws(self, *args: str) -> str:
        """Run the real aws program and return its output."""
        environment = os.environ | self._lab.environment
        command = [*self._lab.user.prefix, str(self._folder / "bin" / "aws"), *args]
        return subprocess.run(command, check=True, capture_output=True, text=True, env=environment).stdout

    def close(self) -> None:
        self._stop_watching.set()


def kill_all(machine: Machine) -> None:
    """Kill every process on the machine."""
    pids = subprocess.run(["ip", "netns", "pids", machine.name], check=True, capture_output=True, text=True).stdout
    for pid in pids.split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


@contextlib.contextmanager
def datacentre(lab: Laboratory) -> Iterator[Datacentre]:
    """Run a mock cloud on the laboratory's spare machines. Skips the test if moto or aws is missing."""
    if not all(map(importlib.util.find_spec, ("awscli", "moto"))):
        pytest.skip("needs moto and awscli: pip install -e '.[clouds]'")
    folder = lab.folder / "cloud"
    for name in ("spool", "bin"):
        (folder / name).mkdir(parents=True)
    texts = {
        "aws": PROGRAM.format(name="aws", port=aws_server.AWS_PORT),
        "ssh": SSH.format(ssh=shutil.which("ssh")),
    }
    for name, text in texts.items():
        (folder / "bin" / name).write_text(text)
        (folder / "bin" / name).chmod(0o755)
    lab.environment = {
        "PATH": f"{folder / 'bin'}{os.pathsep}{os.environ['PATH']}",
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{aws_server.MOTO_PORT}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_ACCESS_KEY_ID": "nobody",
        "AWS_SECRET_ACCESS_KEY": "nothing",
    }
    with (folder / "moto.log").open("wb") as log:
        command = [*lab.user.prefix, sys.executable, aws_server.__file__, str(folder / "spool")]
        moto = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | lab.environment)
    centre = Datacentre(lab, folder)
    thread = threading.Thread(target=centre.watch)
    thread.start()
    try:
        wait_until(lambda: b"ready\n" in (folder / "moto.log").read_bytes(), 60.0, "moto listens")
        yield centre
    finally:
        centre.close()
        thread.join()
        moto.kill()
        moto.wait()
