"""What runs on a host beside a job's command, in the shells that hosts have."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from processes import is_running, wait_until

from gossip.process.remote_process import line_above

# Debian without bash has a shell without `read -t`; macOS has bash, and no setsid.
TOOLS = {"Linux": ("bash", "setsid"), "no bash": ("setsid",), "macOS": ("bash",)}


@pytest.fixture(params=["Linux", "no bash", pytest.param("macOS", marks=pytest.mark.slow)])
def tools(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A folder with the programs of such a host."""
    folder = tmp_path / "bin"
    folder.mkdir()
    for name in ("sh", "sleep", "touch", *TOOLS[request.param]):
        found = shutil.which(name)
        if found is None:
            pytest.skip(f"needs {name}")
        (folder / name).symlink_to(found)
    return folder


def start(tools: Path, command: str) -> subprocess.Popen[str]:
    """As sshd does, by the user's login shell."""
    line = line_above(shlex.quote(str(tools.parent)), shlex.join(["sh", "-c", command]))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(["/bin/sh", "-c", line], env={"PATH": str(tools)}, text=True, **pipes)


def test_it_ends_as_it_likes(tools: Path) -> None:
    """Its output and its status arrive, and what it has left running is gone."""
    process = start(tools, "sleep 600 & echo $! in $PWD; echo 'it''s' >&2; exit 7")
    assert process.stdin is not None and process.stdout is not None
    pid, _, place = process.stdout.readline().split()
    assert place == str(tools.parent) and process.stdout.read() == "its\n"
    assert process.wait(20) == 7
    wait_until(lambda: not is_running(int(pid)), 10.0, "nothing is left")


@pytest.mark.parametrize("word", ["end\n", ""])
def test_it_is_told_to_end(tools: Path, word: str) -> None:
    """By a word, or because nobody listens any more. A child of its shell has time to save something."""
    saves = "trap 'sleep 1; touch saved; exit' TERM; echo $$; while true; do sleep 0.1; done"
    process = start(tools, f"sh -c {shlex.quote(saves)}; echo over")
    assert process.stdin is not None and process.stdout is not None
    pid = int(process.stdout.readline())
    process.stdin.write("alive\n" + word)
    process.stdin.flush()
    if not word:
        process.stdin.close()
    assert process.wait(20) != 0
    assert (tools.parent / "saved").exists() and not is_running(pid)
