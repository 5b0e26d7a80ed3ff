"""Writes files that are either complete or absent, even after a crash or when several processes write the same one."""

from __future__ import annotations

import errno
import os
import re
import secrets
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import BinaryIO

from gossip.platforms.files import long_path, open_descriptor, replace_file

# Errors of fsync(2) where a file system does not support it. Some shared and network file systems support it for files
# only (EINVAL; BSDs: EBADF). EIO, ENOSPC and EDQUOT are not in this list, because then data may be lost.
NO_SYNC = (errno.EINVAL, errno.EBADF, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)


def write_atomically(path: Path, data: bytes | bytearray, mode: int = 0o666, *, durable: bool = True) -> None:
    """Replace a file in one step, and create its folder if needed. Raises OSError, and leaves no temporary file behind.

    mode: permissions, less the process's umask. durable: wait until the file is on the disk, so that a power failure
    leaves the old one or the new one. A file that can be made again, such as a cache entry, need not wait.
    """
    write_parts_atomically(path, (data,), mode=mode, durable=durable)


def write_parts_atomically(
    path: Path,
    parts: Iterable[bytes | bytearray | memoryview],
    beginning: Callable[[], bytes] | None = None,
    mode: int = 0o666,
    *,
    durable: bool = True,
) -> None:
    """`write_atomically` for a file of several parts, none of which is copied.

    beginning: called once they are written; its result overwrites the first bytes of the file.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    # A random number, because containers that share a folder can have the same process id. Not mkstemp, because no
    # other user could read its file.
    temporary = long_path(path.with_name(f".{path.name}.{secrets.randbits(48)}"))
    try:
        with open_new(temporary, mode) as file:
            for part in parts:
                file.write(part)
            if beginning is not None:
                file.seek(0)
                file.write(beginning())
            file.flush()
            if durable:
                sync(file.fileno())
        replace_file(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
    if durable:
        _sync_folder(path.parent)


def is_temporary(path: Path) -> bool:
    """Whether this is the name of a file that is being written, or whose writer was killed."""
    return re.fullmatch(r"\..+\.\d+", path.name) is not None


def open_new(path: Path, mode: int) -> BinaryIO:
    """Create a file that has these permissions from the start, so that nobody can open it before a chmod."""
    path.unlink(missing_ok=True)
    return os.fdopen(open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb")


def sync(fd: int) -> None:
    """Wait until a file or a folder is on the disk, if its file system supports that. Raises OSError."""
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in NO_SYNC:
            raise


def _sync_folder(path: Path) -> None:
    try:
        folder = open_descriptor(path, os.O_RDONLY)
    except PermissionError:  # a folder may be writable and not readable, and Windows opens none
        return
    try:
        sync(folder)
    finally:
        os.close(folder)
