"""Keeps tickets from experiment trackers, which record a program's output and environment for all who see the run.

A tracker captures the output by wrapping `sys.stderr`, or by pointing its descriptor at a pipe of its own while it
keeps a copy of the old one. So a ticket is written straight to the file that standard error was at the start.
"""

import atexit
import os
import re
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from gossip.errors import SpecError, cause
from gossip.platforms import descriptors
from gossip.platforms.descriptors import STDERR

# The trackers' packages. programs/startup/sitecustomize.py lists them too.
TRACKERS = ("wandb", "clearml", "comet_ml", "neptune", "neptune_scale", "mlflow", "aim", "sacred", "swanlab")
# These are set for the children of a process that may record their output. W&B's holds that process's id.
PARENT_VARIABLES = ("WANDB_SERVICE", "CLEARML_TASK_ID")
STDERR_VARIABLE = "GOSSIP_STDERR"  # the identity of the standard error of `gossip run`
FILE_PREFIX = "file:"  # in GOSSIP_JOIN, before the path of a file that holds the ticket


def _is_imported() -> bool:
    return any(name in sys.modules for name in TRACKERS)


def _has_tracking_parent() -> bool:
    values = filter(None, map(os.environ.get, PARENT_VARIABLES))
    return any(str(os.getpid()) not in re.split(r"\W", value) for value in values)


def unrecorded_stderr() -> str:
    """Return the identity of standard error, or "" if a tracker may be reading that descriptor."""
    if _has_tracking_parent():
        is_safe = descriptors.is_own_terminal(STDERR)
    else:
        is_safe = not _is_imported() or descriptors.leads_outside(STDERR)
    return descriptors.identity(STDERR) if is_safe else ""


_stderr_at_import = unrecorded_stderr()


def print_unrecorded(text: str, substitute: str) -> None:
    """Print a secret on standard error, where no tracker gets it.

    If that is impossible, print `substitute` there, and the secret only on the terminal, if there is one.
    """
    at_start = os.environ.get(STDERR_VARIABLE, "")
    is_tracked = _is_imported() or _has_tracking_parent()
    # A notebook's descriptors lead to its server's log, which the user does not see.
    if (is_tracked or at_start) and "ipykernel" not in sys.modules:
        with suppress(AttributeError, OSError, ValueError):  # the stream is missing or closed
            sys.stderr.flush()
        for fd in map(descriptors.find_writer, (at_start, _stderr_at_import)):
            if fd is not None and descriptors.write_text(fd, f"{text}\n"):
                return
        if is_tracked:
            descriptors.write_to_terminal(f"{text}\n")
    print(substitute if is_tracked else text, file=sys.stderr)


def move_ticket_to_file() -> None:
    """Replace the ticket in GOSSIP_JOIN by the name of a private file, which lasts as long as this process.

    The variable cannot just be removed, because the program may be a launcher whose children join.
    """
    ticket = os.environ.get("GOSSIP_JOIN", "")
    if not ticket or ticket.startswith(FILE_PREFIX) or os.environ.get("GOSSIP_SECRET_FILE"):
        return
    with suppress(OSError):  # without a folder for temporary files, the program must still be able to join
        fd, path = tempfile.mkstemp(prefix="gossip-ticket-")
        atexit.register(_remove_file, Path(path), os.getpid())
        with os.fdopen(fd, "w", encoding="utf-8") as file:
            file.write(ticket)
        os.environ["GOSSIP_JOIN"] = FILE_PREFIX + path


def _remove_file(path: Path, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # not a forked child
        path.unlink(missing_ok=True)


def resolve_ticket(value: str) -> str:
    """Return the ticket that a value of GOSSIP_JOIN stands for. Raises SpecError if its file is gone."""
    if not value.startswith(FILE_PREFIX):
        return value
    try:
        return Path(value.removeprefix(FILE_PREFIX)).read_text(encoding="utf-8", errors="replace").strip()
    except OSError as error:
        raise SpecError(
            f"GOSSIP_JOIN={value}: cannot be read ({cause(error)}); start this process with gossip run --join TICKET"
        ) from error
