"""Finds out where this process's file descriptors lead, and reaches its terminal without them."""

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path

if sys.platform != "win32":
    import fcntl

STDERR = 2


def identity(fd: int) -> str:
    """Return a text that is equal for all descriptors of a file, pipe or terminal, or "" if there is none."""
    try:
        status = os.fstat(fd)
    except OSError:
        return ""
    if status.st_ino:
        return f"{status.st_dev}:{status.st_ino}"
    return "console" if os.isatty(fd) else ""  # Windows numbers neither its consoles nor its pipes


def find_writer(wanted: str) -> int | None:
    """Return a descriptor that writes to the file with this `identity`, if there is one. Standard error comes first."""
    return next((fd for fd in _descriptors_of(wanted) if not _is_read_only(fd)), None)


def leads_outside(fd: int) -> bool:
    """Return whether it is certain that this process does not itself receive what it writes to a descriptor."""
    try:
        mode = os.fstat(fd).st_mode
    except OSError:
        return False
    if stat.S_ISFIFO(mode):  # only Linux gives both ends of a pipe the same identity
        return sys.platform == "linux" and not any(map(_is_read_only, _descriptors_of(identity(fd))))
    return stat.S_ISREG(mode) or is_own_terminal(fd)


def is_own_terminal(fd: int) -> bool:
    """Return whether a descriptor is this session's terminal, and not one that a program has made to capture output."""
    if sys.platform == "win32":
        return os.isatty(fd)
    try:
        os.tcgetpgrp(fd)
    except OSError:
        return False
    return True


def write_text(fd: int, text: str) -> bool:
    """Write to a descriptor, bypassing `sys.stderr` and its like. Return whether that has worked."""
    with suppress(OSError):
        with open(fd, "w", encoding=os.device_encoding(fd) or "utf-8", errors="replace", closefd=False) as file:
            file.write(text)
        return True
    return False


def write_to_terminal(text: str) -> None:
    """Write to this session's terminal, if it has one, wherever the standard streams lead."""
    with suppress(OSError):
        fd = os.open("CONOUT$" if sys.platform == "win32" else "/dev/tty", os.O_WRONLY)
        write_text(fd, text)
        os.close(fd)


def _descriptors_of(wanted: str) -> list[int]:
    descriptors = [STDERR]
    with suppress(OSError):  # Windows has no such folder
        descriptors += sorted(int(path.name) for path in Path("/dev/fd").iterdir())
    return [fd for fd in descriptors if wanted and identity(fd) == wanted]


def _is_read_only(fd: int) -> bool:
    if sys.platform == "win32":
        return False
    try:
        return fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
    except OSError:  # another thread has closed it
        return True
