"""Tests that nodes survive a logout, even where logind kills all processes of a login."""

from __future__ import annotations

import contextlib
import os
import platform
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from processes import wait_until

from gossip.deploy.ssh.connection import HostError, Ssh
from gossip.deploy.ssh.hostfile import Host
from gossip.process import logout
from gossip.process.errors import MachineError

LOGIN = "9:name=systemd:/\n0::/user.slice/user-1000.slice/session-3.scope\n"
KILLS = "KillOnlyUsers=\nKillExcludeUsers=\nKillUserProcesses=yes\n"  # systemd 252's own default, as it prints it


@pytest.mark.parametrize(
    ("groups", "expected"),
    [
        (LOGIN, True),
        ("1:name=systemd:/user.slice/user-1000.slice/session-c1.scope\n0::/\n", True),
        ("0::/user.slice/user-1000.slice/user@1000.service/app.slice/run-r098e.scope\n", False),
        ("0::/system.slice/cron.service\n", False),
        ("0::/\n", False),
    ],
)
def test_only_what_a_login_has_started_ends_with_it(groups: str, expected: bool) -> None:
    """A logout does not affect processes in a service, a container or a scope of their own."""
    assert logout.is_in_a_login(groups) is expected


@pytest.mark.parametrize(
    ("settings", "user", "expected"),
    [
        (KILLS, "ada", True),
        (KILLS, "root", False),
        (KILLS.replace("=yes", "=no"), "ada", False),
        (KILLS.replace("KillExcludeUsers=", "KillExcludeUsers=root ada"), "ada", False),
        (KILLS.replace("KillOnlyUsers=", "KillOnlyUsers=bob eve"), "ada", False),
        (KILLS.replace("KillOnlyUsers=", "KillOnlyUsers=bob eve"), "eve", True),
        ("", "ada", False),  # no loginctl, or no logind that answers
    ],
)
def test_whose_processes_end_at_the_logout(settings: str, user: str, expected: bool) -> None:
    """The cases follow logind.conf(5)."""
    assert logout.are_ended_at_logout(settings, user) is expected


def test_a_node_in_the_background_starts_all_the_same(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A user who stays logged in is not affected, so this is not an error."""

    def refuse() -> list[str]:
        raise MachineError("logout", "it ends all; sudo loginctl enable-linger ada")

    monkeypatch.setattr(logout, "words_to_outlive_the_login", refuse)
    assert logout.outliving("this node") == []
    assert "not go on when you log out of this machine: it ends all; sudo loginctl" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("unit", "linger", "gets_a_scope", "is_warned"),
    [
        ("app.slice/app-org.gnome.Terminal.slice/vte-spawn-1f.scope", "no", True, True),
        ("app.slice/app-org.kde.konsole@1f.service/main.scope", "yes", True, False),
        ("app.slice/run-r098e.scope", "no", False, True),
        ("app.slice/gossip-queue.service", "yes", False, False),
    ],
)
def test_a_desktop_ends_its_programs_at_the_logout(
    unit: str,
    linger: str,
    gets_a_scope: bool,
    is_warned: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Desktop programs are in no login's scope. Queue jobs stay in the queue's unit, which stops them at shutdown."""
    for name, script in (("loginctl", f"echo Linger={linger}"), ("systemd-run", "true")):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "cgroup").write_text(f"0::/user.slice/user-1000.slice/user@1000.service/{unit}\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(logout, "OWN_GROUPS", tmp_path / "cgroup")
    assert logout.outliving("this node") == (list(logout.OUTLIVING) if gets_a_scope else [])
    assert ("loginctl enable-linger" in capsys.readouterr().err) == is_warned


# -- In a container with the real systemd ----------------------------------------------------------------

PACKAGES = "systemd,dbus-user-session,libpam-systemd,polkitd,openssh-server,python3"
# No apt, no manuals, and no waiting for the disk.
LEAN = (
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
NODE = '#!/bin/sh\ncat > /dev/null\necho "gossip node --join TICKET"\nexec sleep 600\n'


class Box:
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
        children = Path(f"/proc/{self._boot.pid}/task/{self._boot.pid}/children")
        wait_until(lambda: children.read_text().split() != [], 10.0, "its first process is there")
        return int(children.read_text().split()[0])

    def run(self, *words: str) -> str:
        line = ["nsenter", f"--target={self.systemd()}", "--all", "--root", "--wd", *words]
        return subprocess.run(line, capture_output=True, text=True, check=False).stdout

    def call(self, action: str, **more: Any) -> dict[str, Any]:
        """Run one remote action as `gossip deploy` does, and wait until ada has logged out."""
        ssh = Ssh(command=str(self._ssh))
        lab = Host(target="lab1")
        try:
            request = {"action": action, "root": "~/.gossip/test/lab1", **more}
            return ssh.call(lab, "python3", request, on_piece=lambda message, read: None)
        finally:
            ssh.hang_up([lab])
            ssh.close()
            wait_until(lambda: "ada" not in self.run("loginctl", "list-sessions"), 30.0, "ada has logged out")


@pytest.fixture
def box(tmp_path: Path) -> Iterator[Box]:
    """Boot the container. Skips the test if namespaces or Debian's packages are unavailable."""
    for program in ("mmdebstrap", "unshare", "nsenter", "ssh", "ip"):
        if shutil.which(program) is None:
            pytest.skip(f"needs {program}")
    groups = next((path for path in map(Path, ("/sys/fs/cgroup/unified", "/sys/fs/cgroup")) if is_unified(path)), None)
    if groups is None:
        pytest.skip("needs control groups, version 2")
    root = tmp_path / "root"
    group = groups / f"gossip-test-{os.getpid()}"
    # This machine has the signing keys for its own release.
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    made = ["mmdebstrap", "--quiet", *LEAN, f"--include={PACKAGES}", release, str(root)]
    done = subprocess.run(made, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"cannot install Debian: {done.stderr.splitlines()[-1]}")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    prepare(root, (tmp_path / "key.pub").read_text())
    group.mkdir()
    enter = f"echo $$ > {group}/cgroup.procs; exec unshare --mount --uts --ipc --net --pid --cgroup --fork --kill-child"
    with (tmp_path / "boot.log").open("wb") as log:
        line = ["sh", "-c", f'{enter} sh -c "$0" boot "$1"', BOOT, str(root)]
        boot = subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    try:
        there = Box(tmp_path, root, boot)
        wait_until(lambda: there.run("systemctl", "is-active", "ssh").strip() == "active", 60.0, "its sshd runs")
        yield there
    finally:
        boot.kill()
        boot.wait()
        wait_until(lambda: is_removed(group), 30.0, "its control groups are empty")


def is_unified(path: Path) -> bool:
    return (path / "cgroup.procs").exists() and (path / "cgroup.subtree_control").exists()


def is_removed(group: Path) -> bool:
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
@pytest.mark.slow
@pytest.mark.timeout(1_800)  # most of it for installing Debian
def test_a_node_goes_on_after_the_logout(box: Box) -> None:
    """If the user may not enable lingering, the error names the command for an administrator."""
    nodes = {"n0": {"port": 7700, "shard": 0, "advertise": ""}}
    start = {"nodes": nodes, "ticket": "T", "ready_within_s": 30.0, "files": {}, "data_dir": ""}
    (node,) = box.call("start", **start)["nodes"]
    assert node["pid"] and box.call("status")["nodes"][0]["pid"] == node["pid"]
    assert box.call("stop", goodbye_s=10.0, purge=False)["stopped"] == ["n0"]

    box.run("loginctl", "disable-linger", "ada")
    box.run("systemctl", "mask", "--runtime", "--now", "polkit")
    with pytest.raises(HostError, match=r"KillUserProcesses=yes.* sudo loginctl enable-linger ada$"):
        box.call("start", **start)
