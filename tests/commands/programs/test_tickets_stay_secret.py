"""A ticket reaches the user, but neither a tracker nor the list of processes."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import psutil
import pytest

from gossip.commands.programs.starting import STARTUP_FOLDER
from gossip.swarm.net.tickets import Ticket

pytestmark = pytest.mark.skipif(os.name != "posix", reason="uses descriptors and terminals")
CHECKOUT = Path(__file__).parents[3]
TICKET = Ticket(b"s" * 8, b"t" * 8, b"k" * 32, 2**32 - 1, (("127.0.0.1:1", b"p" * 32),)).text()
RUN = sys.executable, "-m", "gossip", "run"
INVITE = f"""
from pathlib import Path
from gossip.loop.launch import environment, invitation
invitation.invite_to_program({TICKET[:80]!r} + {TICKET[80:]!r}, environment.claim(), Path("run"))
"""
# Stand-ins for a tracker. Each leaves what it has captured in tracked.txt.
WRAPS = "import sys; sys.stderr = open('tracked.txt', 'w', buffering=1)"
REDIRECTS = """
import atexit, os
reader, writer = os.openpty()
kept = os.dup(2)
os.dup2(writer, 2)
atexit.register(lambda: (os.write(2, b"."), open("tracked.txt", "wb").write(os.read(reader, 9999))))
"""


def run(folder: Path, *command: str, variables: Any = None, **options: Any) -> str:
    """Run a command without a terminal, and return its standard error."""
    variables = os.environ | {"PYTHONPATH": str(CHECKOUT)} | (variables or {})
    options = {"stderr": subprocess.PIPE, "start_new_session": True} | options
    return subprocess.run(command, cwd=folder, env=variables, text=True, timeout=120, check=True, **options).stderr


def program(folder: Path, tracker: str, code: str = INVITE) -> tuple[str, ...]:
    (folder / "comet_ml.py").write_text(tracker)
    (folder / "train.py").write_text(f"import comet_ml\n{code}")
    return sys.executable, "train.py"


@pytest.mark.parametrize("tracker", [WRAPS, REDIRECTS], ids=["wraps", "redirects"])
@pytest.mark.parametrize("output", ["pipe", "file"])
def test_invitation_bypasses_tracker(tmp_path: Path, tracker: str, output: str) -> None:
    with (tmp_path / "log").open("w+") as file:
        options = {"stderr": file} if output == "file" else {}
        shown = run(tmp_path, *RUN, "--", *program(tmp_path, tracker), "--hub_token", "abc", **options)
    shown = shown or (tmp_path / "log").read_text()
    assert f"gossip run --join {TICKET} -- " in shown and shown.endswith("--hub_token YOUR_HUB_TOKEN\n")
    assert TICKET not in (tmp_path / "tracked.txt").read_text()


def test_terminal_shows_invitation_when_tracker_was_there_first(tmp_path: Path) -> None:
    reader, writer = os.openpty()
    take_terminal = "import fcntl, termios; fcntl.ioctl(2, termios.TIOCSCTTY, 0)\n"
    run(tmp_path, *program(tmp_path, take_terminal + REDIRECTS), stderr=writer)
    os.write(writer, b".")
    assert TICKET.encode() in os.read(reader, 9999)
    os.close(reader), os.close(writer)
    tracked = (tmp_path / "tracked.txt").read_text()
    assert TICKET not in tracked and "gossip ticket " in tracked


def test_output_that_a_parent_tracks_gets_no_ticket(tmp_path: Path) -> None:
    shown = run(tmp_path, *RUN, "--", *program(tmp_path, ""), variables={"CLEARML_TASK_ID": "a"})
    assert TICKET not in shown and "gossip ticket " in shown


@pytest.mark.soak_except("wrap")
@pytest.mark.slow
@pytest.mark.skipif(not find_spec("wandb"), reason="needs W&B")
@pytest.mark.parametrize("console", ["wrap", "redirect"])
def test_wandb_records_no_ticket(tmp_path: Path, console: str) -> None:
    settings = f"wandb.Settings(console={console!r}, x_disable_stats=True, x_disable_meta=True)"
    (tmp_path / "train.py").write_text(f"import wandb\nrun = wandb.init(settings={settings})\n{INVITE}\nrun.finish()")
    variables = {f"WANDB_{name}_DIR": str(tmp_path / "wandb") for name in ("CONFIG", "CACHE", "DATA")}
    variables |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
    assert TICKET in run(tmp_path, *RUN, "--", sys.executable, "train.py", variables=variables)
    files = [path for path in (tmp_path / "wandb").rglob("*") if path.is_file()]
    assert files and not [path for path in files if TICKET.encode() in path.read_bytes()]


def test_tracker_finds_no_ticket_in_environment_but_children_still_join(tmp_path: Path) -> None:
    child = "import sys; from gossip.loop.launch.environment import claim; print(claim().join, file=sys.stderr)"
    code = f"import os, subprocess, sys; open('seen', 'w').write(repr(os.environ)); subprocess.run([sys.executable, '-c', {child!r}])"  # noqa: E501
    shown = run(
        tmp_path, *RUN, "--join", TICKET, "--", *program(tmp_path, "", code), variables={"TMPDIR": str(tmp_path)}
    )
    assert shown.strip() == TICKET
    assert TICKET not in (tmp_path / "seen").read_text()
    assert not list(tmp_path.glob("gossip-ticket-*"))


def test_startup_file_knows_all_trackers() -> None:
    from gossip.loop.launch.trackers import TRACKERS

    assert repr(TRACKERS).replace("'", '"') in (STARTUP_FOLDER / "sitecustomize.py").read_text()


@pytest.mark.parametrize("arguments", [("node", "--join", TICKET), ("node", f"--join={TICKET}"), ("status", TICKET)])
def test_process_list_shows_no_ticket(arguments: tuple[str, ...]) -> None:
    """The command is replaced by one that prints what it got, and waits."""
    code = (
        "import os, sys, gossip.__main__ as entry\n"
        "entry._run = lambda: (print(*sys.argv[1:], sys.argv[-1] in repr(os.environ)), input())\n"
        "entry.main()"
    )
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code, *arguments], cwd=CHECKOUT, text=True, **pipes) as process:
        received = process.stdout.readline()
        listed = psutil.Process(process.pid).cmdline()
        process.communicate("\n")
    assert received.split() == [*arguments, "False"]
    assert arguments[0] in listed and TICKET not in " ".join(listed)
