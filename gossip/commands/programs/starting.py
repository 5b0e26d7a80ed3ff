"""Starts the program of `gossip run`, in a way that passes its output, signals and exit status through."""

import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from gossip.commands.programs.interpreters import plan_start
from gossip.commands.programs.startup import gossip_join_check as join_check
from gossip.errors import SpecError, cause
from gossip.loop.launch.environment import Launch
from gossip.loop.launch.trackers import STDERR_VARIABLE, unrecorded_stderr
from gossip.platforms import IS_WINDOWS
from gossip.platforms.processes import replace_process

STARTUP_FOLDER = Path(__file__).parent / "startup"


def start_program(command: Sequence[str], launch: Launch) -> NoReturn:
    """Replace this process by the command if that is Python, which checks itself. Any other gets a parent that does.

    Raises:
        SpecError: If the command cannot be started.
    """
    start = plan_start(find_command(command[0]), command)
    launch = replace(launch, pending_file=_new_pending_file(launch.local_folder or None))
    variables = {
        name: value for name, value in os.environ.items() if not (start.ignores_variables and name.startswith("PYTHON"))
    }
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, (str(STARTUP_FOLDER), variables.get("PYTHONPATH"))))
    variables |= {**launch.variables(), STDERR_VARIABLE: unrecorded_stderr(), join_check.PID_VARIABLE: str(os.getpid())}
    if not (start.is_python or IS_WINDOWS):
        parent = [sys.executable, "-IS", join_check.__file__]
        start = replace(start, path=sys.executable, words=[*parent, start.path, *start.words])
    try:
        replace_process(start.path, start.words, variables)
    except OSError as error:
        Path(launch.pending_file).unlink()
        raise SpecError(f"{command[0]} cannot be started: {error.strerror}") from error
    except SystemExit as ending:  # on Windows, this process is the parent
        if join_check.has_never_joined(launch.pending_file):
            ending = SystemExit(join_check.status_without_joining(int(ending.code or 0)))
        raise ending from None


def find_command(name: str) -> str:
    """Return the path of a command. Raises SpecError."""
    path = shutil.which(name)
    if path is None or (IS_WINDOWS and path.lower().endswith(".py")):
        remedy = "write python before it" if name.endswith(".py") else "check its name, and your environment"
        raise SpecError(f"{name}: there is no such command; {remedy}")
    return path


def _new_pending_file(folder: str | None) -> str:
    try:
        fd, path = tempfile.mkstemp(prefix="gossip-pending-", dir=folder)
    except OSError as error:
        raise SpecError(f"no temporary file can be made ({cause(error)}); set TMPDIR to a writable folder") from error
    os.close(fd)
    return path


if __name__ == "__main__":  # a member of `gossip run --nodes`, whose options have been checked
    try:
        start_program(sys.argv[1:], Launch.read(os.environ))
    except SpecError as failure:
        sys.exit(f"gossip: {failure}")
