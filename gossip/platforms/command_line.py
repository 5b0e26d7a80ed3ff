"""Takes secret arguments out of this process's command line, which every user of the machine can read with `ps`."""

import contextlib
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path

if sys.platform == "win32":
    from gossip.platforms import windows

# Carries the arguments across the restart. Other users cannot read a process's environment.
VARIABLE = "GOSSIP_HIDDEN_ARGUMENTS"
PLACEHOLDER = "HIDDEN"


def hide_arguments(is_secret: Callable[[str, str], bool]) -> None:
    """Hide arguments from the list of processes, while `sys.argv` keeps them. Call it before anything else is done.

    On POSIX the program starts again, under the same process id, and this call returns in the new one.

    Args:
        is_secret: Takes the previous argument and an argument.
    """
    if carried := os.environ.pop(VARIABLE, ""):
        sys.argv[1:] = json.loads(carried)
        return
    arguments = sys.argv[1:]
    secrets = {word for previous, word in zip(sys.argv, arguments, strict=False) if is_secret(previous, word)}
    if not secrets or sys.orig_argv[-len(arguments) :] != arguments:  # a caller has made up `sys.argv`
        return
    if sys.platform == "win32":
        windows.erase_from_command_line(secrets)
    else:
        shown = [PLACEHOLDER if word in secrets else word for word in arguments]
        command = [*_program(sys.orig_argv[1 : -len(arguments)]), *shown]
        with contextlib.suppress(OSError):  # an embedded interpreter may have no executable
            os.execve(command[0], command, os.environ | {VARIABLE: json.dumps(arguments)})


def _program(python_arguments: list[str]) -> list[str]:
    """Return the words that start this program. An installed script is started itself, so `pgrep` finds its name."""
    script = Path(sys.argv[0])
    is_installed = python_arguments == sys.argv[:1] and script.parent == Path(sys.executable).parent
    return sys.argv[:1] if is_installed and os.access(script, os.X_OK) else [sys.executable, *python_arguments]
