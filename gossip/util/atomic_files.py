"""Writes files that are either complete or absent, even after a crash or with several concurrent writers."""

import errno
import os
import re
import secrets
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import BinaryIO

from gossip.platforms.files import long_path, open_descriptor, replace_file

# The errors that fsync(2) returns if a file system does not support it. Some shared and network file systems can sync
# files but not folders, and return EINVAL (EBADF on BSD). EIO, ENOSPC and EDQUOT are not listed, because they mean that
# data may have been lost.
SYNC_UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.EBADF, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)


def write_atomically(path: Path, data: bytes | bytearray, mode: int = 0o666, *, durable: bool = True) -> None:
    """Replace a file atomically, creating its folder if needed.

    Args:
        path: The file to write.
        data: Its new content.
        mode: Its permissions, before the umask is applied.
        durable: Sync to disk, so that a power failure leaves either the old or the new file. Files that can be
            regenerated, such as cache entries, do not need this.

    Raises:
        OSError: If writing fails. No temporary file is left behind.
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
    """Write several buffers to a file atomically, without joining them in memory.

    Args:
        path: The file to write.
        parts: The buffers, in order.
        beginning: Called after the parts are written. It returns a header that overwrites the file's first bytes.
        mode: See `write_atomically`.
        durable: See `write_atomically`.

    Raises:
        OSError: If writing fails.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    # The suffix is random because containers that share a folder can have the same process id. mkstemp is avoided
    # because other users could not read its file.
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
    """Return whether the path names a temporary file of an unfinished or interrupted atomic write."""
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
        if error.errno not in SYNC_UNSUPPORTED_ERRNOS:
            raise


def _sync_folder(path: Path) -> None:
    try:
        folder = open_descriptor(path, os.O_RDONLY)
    except PermissionError:  # a folder may be writable but not readable, and Windows cannot open folders
        return
    try:
        sync(folder)
    finally:
        os.close(folder)
