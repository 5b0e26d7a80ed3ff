"""Tells whoever has started a program why it has failed: by a reason code, and by its exit status.

deploy/supervisor/ names a file for the code in GOSSIP_REASON_FILE.
"""

import atexit
import enum
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from gossip.loop.launch import environment
from gossip.platforms.processes import set_exit_status
from gossip.util.atomic_files import write_atomically

NO_COMMON_MODEL_STATUS = 4


class Reason(enum.Enum):
    NOT_JOINED = "not-joined"  # the program trains by itself
    CANNOT_JOIN = "cannot-join"
    OTHER_RUN = "other-run"  # its folder holds a run that is over, or of another model
    NO_COMMON_MODEL = "no-common-model"


class Failure(msgspec.Struct, frozen=True):
    reason: Reason
    text: str  # for the user


def report(reason: Reason, text: str) -> None:
    """Record a failure. Under `gossip run`, NO_COMMON_MODEL also makes the program's exit status an error."""
    launch = environment.current()
    if launch.reason_file:
        with suppress(OSError):
            write_atomically(Path(launch.reason_file), msgspec.json.encode(Failure(reason, text)), durable=False)
    if launch.run and reason == Reason.NO_COMMON_MODEL:
        atexit.register(_fail_at_exit, os.getpid())


def withdraw() -> None:
    """Forget an earlier failure, because the program has joined again."""
    atexit.unregister(_fail_at_exit)
    if path := environment.current().reason_file:
        with suppress(OSError):
            Path(path).unlink()


def read_failure(path: Path) -> Failure | None:
    """Return the failure that a program has reported in this file, if any."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Failure)
    except FileNotFoundError:
        return None


def _fail_at_exit(pid: int) -> None:
    if os.getpid() == pid:
        set_exit_status(NO_COMMON_MODEL_STATUS)
