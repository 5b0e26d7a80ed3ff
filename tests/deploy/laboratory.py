"""A test laboratory for `gossip deploy`: hosts that each run an sshd, and a user's machine that deploys to them.

Each machine is a network namespace on this computer.
"""

import atexit
import contextlib
import functools
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from fork_server import ForkServer
from lab_site.short_waits import SHORT_WAITS
from namespaces import Machine, machines
from node_inputs import SMALL_MODEL, spec_text

from gossip.deploy.ssh.remote.folders import Home
from gossip.deploy.ssh.wheels import fingerprint, make_wheel
from gossip.kernels.compiling import sources_hash
from gossip.node.observe import read_events
from harness.live.processes import ONE_THREAD, scaled_timeout, wait_until

CHECKOUT = Path(__file__).parents[2]
SSHD = shutil.which("sshd", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
# Options that reuse the packages of this Python, because the hosts have no network to download them from.
OFFLINE = ("--system-site-packages", "--python", sys.executable)
SITE = Path(__file__).with_name("lab_site")  # for PYTHONPATH
NAME = "digits"  # name of the experiment, which also becomes the deployment's name


def write_spec(folder: Path, shards: int) -> Path:
    """Write the experiment file of an endless run with a checkpoint every second."""
    text = spec_text(data_shards=shards, train_warmup=0.0, node_checkpoint_every_s=1, node_threads=1, **SMALL_MODEL)
    path = folder / f"{NAME}.toml"
    path.write_text(text.replace('name = "test"', f'name = "{NAME}"'))
    return path


@functools.cache
def _installed_json() -> str:
    """Return the contents of installed.json after `up` with OFFLINE has installed this checkout on a host."""
    with tempfile.TemporaryDirectory() as folder:
        wheel = fingerprint(make_wheel(Path(folder)))
    return json.dumps({"wheel": wheel, "wheelhouse": [], "system_site_packages": True, "python": sys.executable})


@functools.cache
def _forks() -> ForkServer:
    """Return the server for the user's commands. Most of them would take longer to import gossip than to run."""
    server = ForkServer(os.environ | ONE_THREAD, SHORT_WAITS, modules=["gossip.commands.deploy"])
    atexit.register(server.close)
    return server


def preinstall(home: Path, label: str, name: str = NAME) -> None:
    """Fake an installation of gossip that uses this Python, since a real one takes seconds."""
    deployment = Home(str(home / ".gossip" / name / label))
    deployment.python.parent.mkdir(parents=True)
    deployment.python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n')
    deployment.python.chmod(0o755)
    deployment.stamp.write_text(_installed_json())


class LabMachine:
    """A host that runs sshd on port 22, with a separate home folder for `root`."""

    def __init__(
        self, machine: Machine, folder: Path, authorized_keys: Path, host_key: str = "", variables: str = ""
    ) -> None:
        """Start sshd.

        An empty `host_key` generates one. `variables` are space-separated NAME=VALUE pairs for logins.
        """
        self.machine = machine
        self.ip = machine.ip
        self.home = folder / "home"
        self._log = folder / "sshd.log"
        if host_key:
            (folder / "host_key").write_text(host_key)
            (folder / "host_key").chmod(0o600)
        else:
            make_key(folder / "host_key")
        config = folder / "sshd_config"
        config.write_text(
            f"HostKey {folder}/host_key\nPidFile none\nAuthorizedKeysFile {authorized_keys}\nStrictModes no\n"
            "PermitRootLogin prohibit-password\nPasswordAuthentication no\nKbdInteractiveAuthentication no\nUsePAM no\n"
            f"SetEnv HOME={self.home} {variables}\n"
        )
        assert SSHD is not None
        with self._log.open("wb") as log:
            self.sshd = subprocess.Popen([*machine.prefix, SSHD, "-D", "-e", "-f", config], stdout=log, stderr=log)

    def wait_for_sshd(self) -> None:
        def is_listening() -> bool:
            assert self.sshd.poll() is None, self._log.read_text()
            return "Server listening" in self._log.read_text()

        wait_until(is_listening, 10.0, f"sshd listens on {self.ip}")

    def end_sshd(self) -> None:
        """Kill sshd and its open connections, so that this machine can no longer be reached by ssh."""
        pids = subprocess.run(["ip", "netns", "pids", self.machine.name], check=True, capture_output=True, text=True)
        for pid in pids.stdout.split():
            with contextlib.suppress(OSError):  # it has just ended
                if Path(f"/proc/{pid}/comm").read_text().startswith("sshd"):
                    os.kill(int(pid), signal.SIGKILL)
        self.sshd.wait()

    def preinstall(self, name: str = NAME) -> None:
        preinstall(self.home, self.ip, name)

    def forget_tickets(self) -> None:
        """Remove the tickets from the nodes' logs, as if they had expired."""
        for log in self.home.glob(".gossip/*/*/nodes/*/run/node.log"):
            lines = log.read_text().splitlines(keepends=True)
            log.write_text("".join(line for line in lines if not line.startswith("gossip node --join ")))

    def node_pid(self, node: str) -> int:
        (file,) = self.home.glob(f".gossip/*/*/nodes/{node}/process.json")
        return json.loads(file.read_text())["pid"]

    def checkpoint_step(self, node: str) -> int:
        """Return the step of a node's newest checkpoint, or 0 if it has none."""
        (run,) = self.home.glob(f".gossip/*/*/nodes/{node}/run")
        return max((int(path.stem.partition("-")[2]) for path in run.glob("checkpoints/*.safetensors")), default=0)

    def events(self, node: str, name: str) -> list[dict[str, Any]]:
        """Return a node's events with this name, read directly from its log."""
        paths = self.home.glob(f".gossip/*/*/nodes/{node}/run/events.jsonl")
        return [event for path in paths for event in read_events(path, names=(name,))]

    def last_status(self, node: str) -> dict[str, Any]:
        """Return the last status event of a node's current process, or {}. Far cheaper than `gossip deploy status`."""
        starts = self.events(node, "started")
        reports = self.events(node, "status")
        return reports[-1] if starts and reports and reports[-1]["t"] >= starts[-1]["t"] else {}


def wait_for_members(**hosts_by_node: LabMachine) -> None:
    """Wait until each given node is training, and reports as many members as there are given nodes."""

    def is_one_swarm() -> bool:
        reports = [host.last_status(node) for node, host in hosts_by_node.items()]
        return all(
            (report.get("phase"), report.get("members")) == ("training", len(hosts_by_node)) for report in reports
        )

    poll(is_one_swarm, f"{', '.join(hosts_by_node)} are one swarm")


def poll(condition: Callable[[], Any], description: str) -> Any:
    """Wait for a condition that is expensive to check, because it reads whole logs or starts a process."""
    return wait_until(lambda: condition() or time.sleep(0.2), 90.0, description)


class Laboratory:
    """Holds the hosts, and runs deploy commands on the user's machine."""

    def __init__(self, user: Machine, hosts: list[LabMachine], folder: Path, key: Path) -> None:
        self.user = user
        self.hosts = hosts
        self.folder = folder
        self.working_folder = folder  # of the user's commands
        self.spare: list[Machine] = []  # extra machines, on which nothing runs
        # All machines share compiled kernels and prepared data.
        self.variables = f"NUMBA_CACHE_DIR={folder}/kernels GOSSIP_CACHE={folder}/cache PYTHONPATH={SITE}"
        self.environment: dict[str, str] = {}  # extra variables for the user's commands
        self._ssh_options = [
            f"IdentityFile={key}",
            "IdentitiesOnly=yes",
            f"UserKnownHostsFile={folder}/known_hosts",
            "GlobalKnownHostsFile=/dev/null",
            "User=root",
            "ConnectTimeout=20",
        ]

    def hostfile(self, *lines: str) -> Path:
        path = self.folder / "hosts"
        path.write_text("\n".join(lines) + "\n")
        return path

    def jump_host_option(self, jump: LabMachine, host: LabMachine) -> str:
        """Return an ssh option that connects every host name to `host`, through the jump host."""
        inner = shlex.join(["ssh", *(word for option in self._ssh_options for word in ("-o", option))])
        return f"ProxyCommand={inner} -o StrictHostKeyChecking=accept-new -W {host.ip}:22 {jump.ip}"

    def up_args(self, spec: Path, hostfile: Path, *more_options: str) -> list[str]:
        options = [word for option in (*self._ssh_options, *more_options) for word in ("--ssh-option", option)]
        return ["up", str(spec), "--hosts", str(hostfile), *OFFLINE, *options]

    def start(self, *args: str) -> subprocess.Popen[str]:
        """Start deploy/swarm.py on the user's machine, in a new interpreter and a new session."""
        return subprocess.Popen(
            self._command(args),
            cwd=self.working_folder,
            text=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=self._user_variables(),
            start_new_session=True,
        )

    def swarm(self, *args: str, status: int = 0) -> str:
        """Run deploy/swarm.py as a fork, assert its exit status, and return its output."""
        started_at = time.perf_counter()
        with tempfile.TemporaryFile("a+") as file:
            process = _forks().start(self._command(args), self.working_folder, file, file, self._user_variables())
            process.stdin.close()
            try:
                process.wait(scaled_timeout(240))
            finally:
                process.kill()
            file.seek(0)
            output = file.read()
        elapsed_s = time.perf_counter() - started_at
        print(f"$ swarm.py {' '.join(args[:2])} -> {process.returncode}, {elapsed_s:.1f} s\n{output}")
        assert process.returncode == status, output
        return output

    def _command(self, args: Sequence[str]) -> list[str]:
        return [*self.user.prefix, sys.executable, str(CHECKOUT / "deploy" / "swarm.py"), *args]

    def _user_variables(self) -> dict[str, str]:
        return (
            os.environ
            | ONE_THREAD
            | {"GOSSIP_DEPLOY_STATE": str(self.folder / "state"), "COLUMNS": "100"}
            | {"PYTHONPATH": f"{SITE}{os.pathsep}{CHECKOUT}"}
            | self.environment
        )

    def nodes(self, status: int = 0) -> dict[str, dict[str, Any]]:
        """Return each node's entry in `status --json`, by name."""
        output = self.swarm("status", "--json", status=status).split("\ngossip:")[0]
        hosts = json.loads(output.splitlines()[-1])["hosts"]
        return {node["node"]: node | {"host": host["host"]} for host in hosts for node in host["nodes"]}


def make_key(path: Path) -> Path:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True, stdin=subprocess.DEVNULL)
    return path


@contextlib.contextmanager
def laboratory(
    folder: Path,
    count: int,
    without_key: tuple[int, ...] = (),
    small_disks: tuple[int, ...] = (),
    spare: int = 0,
) -> Iterator[Laboratory]:
    """Run a laboratory while the context lasts. Skips the test if sshd is not installed.

    Args:
        folder: Holds the keys, the hosts' home folders and the deployment's state.
        count: The number of hosts. They are numbered from 1.
        without_key: The hosts that do not accept the user's key.
        small_disks: The hosts whose home folder holds only 10 MB: enough for the wheel, but not for an environment.
        spare: The number of extra machines, on which nothing runs.
    """
    if SSHD is None or shutil.which("ssh") is None:
        pytest.skip("needs sshd and ssh (openssh-server, openssh-client)")
    with contextlib.ExitStack() as stack:
        user, *others = stack.enter_context(machines(count + spare + 1))
        others, unused = others[:count], others[count:]
        Path("/run/sshd").mkdir(exist_ok=True)  # sshd needs this folder for privilege separation
        key = make_key(folder / "user_key")
        other_key = make_key(folder / "other_key")
        lab = Laboratory(user, [], folder, key)
        kernels = folder / "kernels"
        # Skip cache files that a concurrent test is still writing.
        half_written = shutil.ignore_patterns("*.tmp.*", "*.pyc.*")
        for sources in (CHECKOUT / "gossip/kernels", CHECKOUT / "gossip/builtin/kernels"):
            shutil.copytree(
                sources / "__pycache__", kernels / f"gossip-{sources_hash(sources)[:16]}", ignore=half_written
            )
        for number, machine in enumerate(others, 1):
            home = folder / f"lab{number}" / "home"
            home.mkdir(parents=True)
            if number in small_disks:
                stack.enter_context(_small_disk(home))
            authorized_key = other_key if number in without_key else key
            lab.hosts.append(
                LabMachine(machine, home.parent, authorized_key.with_suffix(".pub"), variables=lab.variables)
            )
        for host in lab.hosts:
            host.wait_for_sshd()
        lab.spare = unused
        yield lab


@contextlib.contextmanager
def _small_disk(folder: Path) -> Iterator[None]:
    """Mount a 10 MB file system on `folder`. Skips the test if that is not possible."""
    mount = ["mount", "-t", "tmpfs", "-o", "size=10m", "tmpfs", folder]
    result = subprocess.run(mount, check=False, capture_output=True, text=True)
    if result.returncode != 0:
        pytest.skip(f"needs to mount a tmpfs: {result.stderr.strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)
