"""Tests that nodes survive a logout, even if logind kills all processes of a login."""

import contextlib
import os
import platform
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gossip.deploy.ssh.connection import HostError, Ssh
from gossip.deploy.ssh.hostfile import Host
from gossip.platforms.process import logout
from gossip.platforms.process.errors import MachineError
from harness.live.processes import wait_until

LOGIN_SESSION_CGROUPS = "9:name=systemd:/\n0::/user.slice/user-1000.slice/session-3.scope\n"
# The default settings of systemd 252, as loginctl prints them.
KILLING_SETTINGS = "KillOnlyUsers=\nKillExcludeUsers=\nKillUserProcesses=yes\n"


@pytest.mark.parametrize(
    ("groups", "expected"),
    [
        (LOGIN_SESSION_CGROUPS, True),
        ("1:name=systemd:/user.slice/user-1000.slice/session-c1.scope\n0::/\n", True),
        ("0::/user.slice/user-1000.slice/user@1000.service/app.slice/run-r098e.scope\n", False),
        ("0::/system.slice/cron.service\n", False),
        ("0::/\n", False),
    ],
)
def test_login_session_is_detected_from_cgroups(groups: str, expected: bool) -> None:
    """A logout does not affect processes in a service, a container or a scope of their own."""
    assert logout.is_in_login_session(groups) is expected


@pytest.mark.parametrize(
    ("settings", "user", "expected"),
    [
        (KILLING_SETTINGS, "ada", True),
        (KILLING_SETTINGS, "root", False),
        (KILLING_SETTINGS.replace("=yes", "=no"), "ada", False),
        (KILLING_SETTINGS.replace("KillExcludeUsers=", "KillExcludeUsers=root ada"), "ada", False),
        (KILLING_SETTINGS.replace("KillOnlyUsers=", "KillOnlyUsers=bob eve"), "ada", False),
        (KILLING_SETTINGS.replace("KillOnlyUsers=", "KillOnlyUsers=bob eve"), "eve", True),
        ("", "ada", False),  # no loginctl, or no logind that answers
    ],
)
def test_logind_settings_decide_whose_processes_are_killed(settings: str, user: str, expected: bool) -> None:
    """The cases follow logind.conf(5)."""
    assert logout.logout_kills_processes(settings, user) is expected


def test_node_starts_with_a_warning_if_it_cannot_survive_logout(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A user who stays logged in is not affected, so this is not an error."""

    def refuse() -> list[str]:
        raise MachineError("logout", "it ends all; sudo loginctl enable-linger ada")

    monkeypatch.setattr(logout, "survive_logout_prefix", refuse)
    assert logout.survive_logout_prefix_or_warn("this node") == []
    assert "not keep running when you log out of this machine: it ends all; sudo loginctl" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("unit", "linger", "gets_a_scope", "is_warned"),
    [
        ("app.slice/app-org.gnome.Terminal.slice/vte-spawn-1f.scope", "no", True, True),
        ("app.slice/app-org.kde.konsole@1f.service/main.scope", "yes", True, False),
        ("app.slice/run-r098e.scope", "no", False, True),
        ("app.slice/gossip-queue.service", "yes", False, False),
    ],
)
def test_desktop_process_gets_its_own_scope(
    unit: str,
    linger: str,
    gets_a_scope: bool,
    is_warned: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """A process started from a desktop terminal must leave the terminal's unit, which is stopped at logout.

    A process that already has its own scope stays there. So does a job in gossip-queue.service, so that the service can
    stop it at shutdown. In every case, the user is warned unless lingering is enabled.
    """
    for name, script in (("loginctl", f"echo Linger={linger}"), ("systemd-run", "true")):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "cgroup").write_text(f"0::/user.slice/user-1000.slice/user@1000.service/{unit}\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(logout, "CGROUP_FILE", tmp_path / "cgroup")
    assert logout.survive_logout_prefix_or_warn("this node") == (list(logout.USER_SCOPE_PREFIX) if gets_a_scope else [])
    assert ("loginctl enable-linger" in capsys.readouterr().err) == is_warned


# -- In a container with the real systemd ----------------------------------------------------------------

PACKAGES = "systemd,dbus-user-session,libpam-systemd,polkitd,openssh-server,python3"
# Speed up the installation by skipping apt, documentation and fsync calls.
MINIMAL_INSTALL_OPTIONS = (
    "--variant=essential",
    "--dpkgopt=force-unsafe-io",
    *(f"--dpkgopt=path-exclude=/usr/share/{folder}/*" for folder in ("doc", "info", "locale", "man")),
)
BOOT = """
mount --bind "$1" "$1" && cd "$1" || exit 1
mount -t proc proc proc && mount -t sysfs -o ro sysfs sys && mount -t cgroup2 cgroup2 sys/fs/cgroup || exit 1
for folder in run tmp dev; do mount -t tmpfs tmpfs $folder || exit 1; done
for device in null zero full random urandom tty; do touch dev/$device; mount --bind /dev/$device dev/$device; done
mkdir dev/pts dev/shm && mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts && ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
ip link set lo up
export container=lxc
exec chroot . /lib/systemd/systemd
"""
# A fake node: it reads its input, prints the line that tells that it is ready, and keeps running.
NODE = '#!/bin/sh\ncat > /dev/null\necho "gossip node --join TICKET"\nexec sleep 600\n'


class SystemdContainer:
    """A Debian container in which logind kills a login's processes at logout. The user ada can log in."""

    def __init__(self, folder: Path, root: Path, boot: subprocess.Popen[bytes]) -> None:
        self._boot = boot
        self.home = root / "home" / "ada" / ".gossip" / "test" / "lab1"
        self._ssh = folder / "ssh"
        options = "-o HostName=127.0.0.1 -o User=ada -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
        network = f"nsenter --target {self.systemd()} --net"
        self._ssh.write_text(f'#!/bin/sh\nexec {network} ssh -i {folder}/key -o LogLevel=ERROR {options} "$@"\n')
        self._ssh.chmod(0o755)

    def systemd(self) -> int:
        """Return the process id of the container's systemd, as seen from outside the container."""
        children = Path(f"/proc/{self._boot.pid}/task/{self._boot.pid}/children")
        wait_until(lambda: children.read_text().split() != [], 10.0, "its first process is there")
        return int(children.read_text().split()[0])

    def run(self, *args: str) -> str:
        argv = ["nsenter", f"--target={self.systemd()}", "--all", "--root", "--wd", *args]
        return subprocess.run(argv, capture_output=True, text=True, check=False).stdout

    def call(self, action: str, **fields: Any) -> dict[str, Any]:
        """Run one remote action as `gossip deploy` does, and wait until ada has logged out."""
        ssh = Ssh(command=str(self._ssh))
        lab = Host(target="lab1")
        try:
            request = {"action": action, "root": "~/.gossip/test/lab1", **fields}
            return ssh.call(lab, "python3", request, on_data=lambda message, read: None)
        finally:
            ssh.hang_up([lab])
            ssh.close()
            wait_until(lambda: "ada" not in self.run("loginctl", "list-sessions"), 30.0, "ada has logged out")


@pytest.fixture
def container(tmp_path: Path) -> Iterator[SystemdContainer]:
    """Boot the container. Skips the test if namespaces or Debian's packages are unavailable."""
    for program in ("mmdebstrap", "unshare", "nsenter", "ssh", "ip"):
        if shutil.which(program) is None:
            pytest.skip(f"needs {program}")
    groups = next((path for path in map(Path, ("/sys/fs/cgroup/unified", "/sys/fs/cgroup")) if is_unified(path)), None)
    if groups is None:
        pytest.skip("needs control groups, version 2")
    root = tmp_path / "root"
    group = groups / f"gossip-test-{os.getpid()}"
    # Use this machine's Debian release, because its signing keys are already installed.
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    bootstrap = ["mmdebstrap", "--quiet", *MINIMAL_INSTALL_OPTIONS, f"--include={PACKAGES}", release, str(root)]
    result = subprocess.run(bootstrap, capture_output=True, text=True, check=False)
    if result.returncode:
        pytest.skip(f"cannot install Debian: {result.stderr.splitlines()[-1]}")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    prepare(root, (tmp_path / "key.pub").read_text())
    group.mkdir()
    enter = f"echo $$ > {group}/cgroup.procs; exec unshare --mount --uts --ipc --net --pid --cgroup --fork --kill-child"
    with (tmp_path / "boot.log").open("wb") as log:
        argv = ["sh", "-c", f'{enter} sh -c "$0" boot "$1"', BOOT, str(root)]
        boot = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    try:
        machine = SystemdContainer(tmp_path, root, boot)
        wait_until(lambda: machine.run("systemctl", "is-active", "ssh").strip() == "active", 60.0, "its sshd runs")
        yield machine
    finally:
        boot.kill()
        boot.wait()
        wait_until(lambda: try_remove_cgroup(group), 30.0, "its control groups are empty")


def is_unified(path: Path) -> bool:
    """Return whether `path` is the root of a cgroup v2 ("unified") hierarchy."""
    return (path / "cgroup.procs").exists() and (path / "cgroup.subtree_control").exists()


def try_remove_cgroup(group: Path) -> bool:
    for path in sorted([group, *group.rglob("*/")], reverse=True):
        with contextlib.suppress(OSError):
            path.rmdir()
    return not group.exists()


def prepare(root: Path, key: str) -> None:
    """Create the user ada with her ssh key and a fake node, and restore logind's upstream default."""
    subprocess.run(["chroot", root, "useradd", "--create-home", "--shell", "/bin/bash", "ada"], check=True)
    home = root / "home" / "ada"
    (home / ".ssh").mkdir(mode=0o700)
    (home / ".ssh" / "authorized_keys").write_text(key)
    python = home / ".gossip/test/lab1/env/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text(NODE)
    python.chmod(0o755)
    subprocess.run(["chroot", root, "chown", "-R", "ada:", home.relative_to(root)], check=True)
    (root / "etc/systemd/logind.conf.d").mkdir()
    (root / "etc/systemd/logind.conf.d/upstream.conf").write_text("[Login]\nKillUserProcesses=yes\n")


@pytest.mark.root
@pytest.mark.soak
@pytest.mark.timeout(1_800)  # installing Debian takes most of this time
def test_node_survives_logout(container: SystemdContainer) -> None:
    """Starting a node enables lingering, with which systemd keeps a user's processes after logout.

    If the user may not enable lingering, the error names the command for an administrator.
    """
    nodes = {"n0": {"port": 7700, "shard": 0, "advertise": ""}}
    start = {"nodes": nodes, "ticket": "T", "ready_within_s": 30.0, "files": {}, "data_dir": ""}
    (node,) = container.call("start", **start)["nodes"]
    assert node["pid"] and container.call("status")["nodes"][0]["pid"] == node["pid"]
    assert container.call("stop", goodbye_s=10.0, purge=False)["stopped"] == ["n0"]

    container.run("loginctl", "disable-linger", "ada")
    container.run("systemctl", "mask", "--runtime", "--now", "polkit")
    with pytest.raises(HostError, match=r"KillUserProcesses=yes.* sudo loginctl enable-linger ada$"):
        container.call("start", **start)
