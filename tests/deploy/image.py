"""Builds the container image with buildah, and runs it isolated, with a read-only root and as the image's user.

No image registry is used: the base is built from Debian's packages. Container engines need control groups, which are
not available everywhere, so the image runs in plain namespaces.
"""

import json
import os
import platform
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

CHECKOUT = Path(__file__).parents[2]
TOOLS = {"buildah": "buildah", "mmdebstrap": "mmdebstrap", "ip": "iproute2"}  # command -> Debian's package
BASE_PACKAGES = "python3,python3-venv,libstdc++6,dash,coreutils,findutils,libc-bin"
# Sets up the container's mounts, and runs a command inside it. Its arguments are the root folder, the volume, the user,
# and the command, which becomes process 1 of the new namespaces.
ENTER_SCRIPT = """
mount --bind "$1" "$1"
mount --bind /dev "$1/dev"
mount -t proc proc "$1/proc"
mount --bind "$2" "$1/data"
mount -o remount,bind,ro "$1"
ip link set lo up
root=$1 user=$3
shift 3
exec setpriv --no-new-privs chroot --userspec="$user" --groups= "$root" "$@"
"""
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"


def skip_without_tools() -> None:
    if os.geteuid() != 0:
        pytest.skip("needs root")
    missing = [package for tool, package in TOOLS.items() if shutil.which(tool) is None]
    if missing:
        pytest.skip(f"needs {' and '.join(missing)}: apt-get install {' '.join(missing)}")


def call(*args: str | Path, **options: Any) -> str:
    """Run a command and return its output. Its errors are shown when a test fails."""
    result = subprocess.run([*map(str, args)], stdout=subprocess.PIPE, text=True, check=False, **options)
    assert result.returncode == 0, f"{args[0]} {args[1]}: exit status {result.returncode}"
    return result.stdout.strip()


class Store:
    """A temporary image store, so that nothing is left on the machine."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._buildah = ("buildah", "--root", folder / "images", "--runroot", folder / "run", "--storage-driver", "vfs")

    def buildah(self, *args: str | Path) -> str:
        return call(*self._buildah, *args)

    def make_base(self) -> str:
        """Build a small Debian image with Python.

        Packages are unpacked but not configured, which is ten times faster. Unless this Python is Debian's, it goes
        into /usr/local, where the official image has its own.
        """
        root = self.folder / "base.tar"
        # Use this machine's Debian release, because its signing keys are already installed.
        release = platform.freedesktop_os_release()["VERSION_CODENAME"]
        call("mmdebstrap", "--quiet", "--variant=extract", f"--include={BASE_PACKAGES}", release, root)
        container = self.buildah("from", "scratch")
        self.buildah("add", "--quiet", container, root, "/")
        root.unlink()
        if sys.base_prefix != "/usr":
            self.buildah("add", "--quiet", container, Path(sys.base_prefix).resolve(), "/usr/local")
        return self.buildah("commit", "--quiet", "--rm", container, "localhost/base")

    def build(self, base: str) -> Image:
        """Build the image as `podman build` would, with this machine's pip index."""
        pip = self.folder / "pip.conf"
        index_lines = [line for line in call("pip", "config", "list").splitlines() if ".index-url=" in line]
        index = index_lines[0].partition("=")[2].strip("'") if index_lines else ""
        pip.write_text(f"[global]\ncert = {CERTIFICATES}\n" + (f"index-url = {index}\n" if index else ""))
        mounts = [f"--volume={CERTIFICATES}:{CERTIFICATES}:ro", f"--volume={pip}:/etc/pip.conf:ro"]
        args = ("--isolation=chroot", f"--build-arg=BASE={base}", *mounts, "--file", CHECKOUT / "deploy/Containerfile")
        self.buildah("build", "--quiet", *args, "--tag", "gossip", CHECKOUT)
        container = self.buildah("from", "gossip")
        config = json.loads(self.buildah("inspect", container))["OCIv1"]["config"]
        return Image(Path(self.buildah("mount", container)), config)


@dataclass(frozen=True, slots=True)
class Image:
    root: Path
    config: dict[str, Any]  # the OCI image configuration: Entrypoint, Cmd, Env, User and so on
    containers: list[Container] = field(default_factory=list)  # every container started from this image

    def new_volume(self, folder: Path) -> Path:
        """Create a folder for /data with the owner that it has in the image, as a container engine does."""
        volume = folder / "data"
        volume.mkdir()
        owner = (self.root / "data").stat()
        os.chown(volume, owner.st_uid, owner.st_gid)
        return volume

    def start(self, volume: Path, *args: str) -> Container:
        """Start a container with these arguments, or with the image's default command."""
        variables = ["env", "--ignore-environment", f"--chdir={self.config['WorkingDir']}", *self.config["Env"]]
        program = [*self.config["Entrypoint"], *(args or self.config["Cmd"])]
        namespaces = [f"--{kind}" for kind in ("mount", "pid", "net", "ipc", "uts")]
        enter_command = ["sh", "-ec", ENTER_SCRIPT, "enter", self.root, volume, self.config["User"]]
        command = ["unshare", *namespaces, "--fork", "--kill-child", *enter_command, *variables, *program]
        container = Container(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.containers.append(container)
        return container


@dataclass(frozen=True, slots=True)
class Container:
    process: subprocess.Popen[str]  # unshare: its only child is the container's process 1

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Send the signal `number` to process 1, as `podman stop` does. The kernel drops it if there is no handler."""
        pid = self.process.pid
        (child,) = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        os.kill(int(child), number)

    def next_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().rstrip("\n")

    def wait(self, timeout_s: float) -> tuple[int, str]:
        """Wait for the container to exit, and return its exit status and output."""
        output, _ = self.process.communicate(timeout=timeout_s)
        return self.process.returncode, output
