"""Runs a program for `gossip plan` until it has recorded a look (loop/look.py), and leaves nothing of it behind."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import fields
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from gossip.commands.output import say
from gossip.commands.programs.private_files import PrivateFiles
from gossip.errors import GossipError
from gossip.loop.launch.environment import KEPT_FOR_THE_PROGRAM, PREFIX, Launch
from gossip.loop.look import Look, read_look
from gossip.platforms.child_guard import ChildGuard
from gossip.platforms.signals import hangup_signals, on_signals
from gossip.ui.formats import format_count

POLL_S = 0.1
POINTS_MIN = 2  # the time of a step is that between two of them
LINES_QUOTED, LINE_BYTES_MAX = 12, 4096  # of the program's last output, in an error
# The variables of `gossip run` that describe the program. The others could lead it to a real swarm or run.
KEPT_VARIABLES = (KEPT_FOR_THE_PROGRAM, f"{PREFIX}SCALING", f"{PREFIX}STEPS")

OnProgress = Callable[[Look | None, float], None]


def look_at(
    command: Sequence[str],
    seconds: float,
    timeout_s: float,
    steps: int | None = None,
    on_progress: OnProgress = lambda look, elapsed_s: None,
) -> Look:
    """Run a program as the only member of a swarm, and kill it once it has trained for a while.

    Args:
        command: The program's words.
        seconds: For how long it should train.
        timeout_s: The limit on its whole time. What it has recorded by then has to do.
        steps: As for `gossip run --steps`.
        on_progress: Gets the look so far, or None before the program has joined, and the seconds since its start.

    Raises:
        GossipError: If the program fails, never joins, or makes too few steps. Its last output is printed first.
    """
    with ExitStack() as stack:
        stack.enter_context(on_signals(_exit, signal.SIGINT, signal.SIGTERM, *hangup_signals()))
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="gossip-plan-")))
        files = stack.enter_context(PrivateFiles(command, shared=[folder]))
        launch = Launch(
            listen="127.0.0.1:0",
            run_dir=str(folder / "run"),
            steps=str(steps or ""),
            look_file=str(folder / "look.json"),
            look_seconds=str(seconds),
        )
        started_at, clock_started_at = time.time(), time.perf_counter()
        process = stack.enter_context(ChildGuard()).start(
            [sys.executable, "-P", "-m", "gossip", "run", "--", *command],
            keeps_output=True,
            cwd=files.cwd,
            env=_inherited_variables() | {"PYTHONUNBUFFERED": "1"} | files.variables | launch.variables(),
        )
        output: deque[bytes] = deque(maxlen=LINES_QUOTED)
        reader = threading.Thread(target=_read_output, args=(process, output), daemon=True)
        reader.start()
        try:
            while True:
                status, elapsed_s = process.poll(), time.perf_counter() - clock_started_at
                look = read_look(Path(launch.look_file))
                if status is not None or elapsed_s > timeout_s or (look and look.is_complete):
                    break
                on_progress(look, elapsed_s)
                time.sleep(POLL_S)
            memory_bytes = sum(map(_memory_bytes, _descendants(process)))
        finally:
            _kill(process)
        if look and len(look.points) >= POINTS_MIN and not status:
            look.start_s, look.memory_bytes = look.first_step_at - started_at, memory_bytes
            return look
        reader.join(1.0)
        text = files.real_paths(b"".join(list(output)).decode(errors="replace"))
        raise GossipError(_explain(look, status, timeout_s, text))


def _exit(number: int, frame: object) -> None:
    raise SystemExit(128 + number)  # unlike the default action, this deletes the temporary files


def _inherited_variables() -> dict[str, str]:
    dropped = {PREFIX + field.name.upper() for field in fields(Launch)}.difference(KEPT_VARIABLES)
    return {name: value for name, value in os.environ.items() if name not in dropped}


def _read_output(process: subprocess.Popen[bytes], lines: deque[bytes]) -> None:
    assert process.stdout is not None
    with process.stdout as stream:
        while line := stream.readline(LINE_BYTES_MAX):
            lines.append(line)


def _descendants(process: subprocess.Popen[bytes]) -> list[psutil.Process]:
    with suppress(psutil.Error):
        return psutil.Process(process.pid).children(recursive=True) if process.returncode is None else []
    return []


def _memory_bytes(process: psutil.Process) -> int:
    """Return a process's memory. Of a fork, such as a loader's worker, only the pages that it has changed count."""
    with suppress(psutil.Error):
        parent = process.parent()
        is_fork = parent is not None and parent.cmdline() == process.cmdline()
        return int(process.memory_full_info().uss if is_fork else process.memory_info().rss)
    return 0


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Kill the program without notice, or it would save. torchrun's ranks have left its process group."""
    descendants = _descendants(process)
    ChildGuard.kill_leftovers(process)
    for descendant in descendants:
        with suppress(psutil.Error):
            descendant.kill()
    process.wait()


def _explain(look: Look | None, status: int | None, timeout_s: float, output: str) -> str:
    """Show the program's last output, and return why there is no look. `status` is None if it had not ended."""
    lines = [line.rstrip().rpartition("\r")[2] for line in output.split("\n") if line.strip()]
    if status == 1 and lines and lines[-1].startswith("gossip: "):  # it has said why
        return lines[-1].removeprefix("gossip: ").replace("gossip run --steps", "gossip plan --steps")
    say(*lines, err=True)
    stage = "before it joined" if look is None else f"after {format_count(look.steps, 'step')}"
    if status:
        return f"the program has failed with status {status}, {stage}; mend it, and try again"
    if status is None and not (look and look.is_complete):
        raise GossipError(
            f"the program was stopped after {timeout_s:g} s, {stage}; if it needs longer, raise --timeout"
        )
    return f"the program's training has ended {stage}; expected {POINTS_MIN} or more, to time a step"
