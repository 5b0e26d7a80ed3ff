"""Tests the supervisor script that wraps a remote command, with the shells that different hosts have."""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gossip.platforms.process.remote_process import (
    HEARTBEAT_TIMEOUT_S,
    REMOTE_EXIT_WAIT_S,
    SIGTERM_GRACE_S,
    SSH_ERROR_STATUS,
    supervised_shell_line,
)
from harness.live.processes import is_running, wait_until

# Debian without bash has a shell without `read -t`; macOS has bash, and no setsid.
TOOLS = {"Linux": ("bash", "setsid"), "no bash": ("setsid",), "macOS": ("bash",)}


@pytest.fixture(params=["Linux", "no bash", "macOS"])
def tools(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A folder with only the programs that this kind of host has."""
    folder = tmp_path / "bin"
    folder.mkdir()
    for name in ("sh", "sleep", "touch", *TOOLS[request.param]):
        path = shutil.which(name)
        if path is None:
            pytest.skip(f"needs {name}")
        (folder / name).symlink_to(path)
    return folder


def start(tools: Path, command: str, silence_s: int = HEARTBEAT_TIMEOUT_S) -> subprocess.Popen[str]:
    """Start a supervised command through a login shell, as sshd does."""
    line = supervised_shell_line(shlex.quote(str(tools.parent)), shlex.join(["sh", "-c", command]))
    line = line.replace(f"-t {HEARTBEAT_TIMEOUT_S}", f"-t {silence_s}")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(["/bin/sh", "-c", line], env={"PATH": str(tools)}, text=True, **pipes)


def test_supervisor_forwards_output_and_status_and_kills_leftovers(tools: Path) -> None:
    """The command exits by itself, and leaves a background process behind."""
    process = start(tools, "sleep 600 & echo $! in $PWD; echo 'it''s' >&2; exit 7")
    assert process.stdin is not None and process.stdout is not None
    pid, _, cwd = process.stdout.readline().split()
    assert cwd == str(tools.parent) and process.stdout.read() == "its\n"
    assert process.wait(20) == 7
    wait_until(lambda: not is_running(int(pid)), 10.0, "nothing is left")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tools", "trigger"), [("Linux", "silence"), ("no bash", "message"), ("macOS", "hang-up")], indirect=["tools"]
)
def test_supervisor_stops_the_command_gracefully(tools: Path, trigger: str) -> None:
    """The trigger is an `end` message, or a closed or silent connection. The command's child can exit cleanly."""
    save_on_sigterm = "trap 'sleep 0.3; touch saved; exit' TERM; echo $$; while true; do sleep 0.1; done"
    process = start(tools, f"sh -c {shlex.quote(save_on_sigterm)}; echo over", 2 if trigger == "silence" else 600)
    assert process.stdin is not None and process.stdout is not None
    pid = int(process.stdout.readline())
    if trigger == "hang-up":
        process.stdin.close()
    elif trigger == "message":
        process.stdin.write("alive\nend\n")
        process.stdin.flush()
    assert process.wait(60) != 0
    assert (tools.parent / "saved").exists() and not is_running(pid)


def test_lost_connection_is_reported_only_once_the_host_has_ended_the_command() -> None:
    """Otherwise `gossip queue` could start another job on the host while the previous command is still running."""
    # The wait after a lost connection must cover the host's heartbeat timeout and its grace period.
    assert REMOTE_EXIT_WAIT_S > HEARTBEAT_TIMEOUT_S + SIGTERM_GRACE_S
    code = (
        "from gossip.platforms.process import remote_process as rp; rp.CONNECT_MAX_S, rp.REMOTE_EXIT_WAIT_S = 0, 0.3; "
    )
    code += "import time; began = time.perf_counter(); "
    code += f"print(rp.main(['sh', '-c', 'exit {SSH_ERROR_STATUS}']), time.perf_counter() - began >= 0.3)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == [str(SSH_ERROR_STATUS), "True"]
