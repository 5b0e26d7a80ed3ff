"""Inter-process file locks. The kernel releases a lock when its holder exits, even after a crash.

Some shared and network file systems have no locks (flock(2), fcntl(2): ENOLCK from NFS without a lock server). On
Linux, the fallback is to bind an abstract socket (unix(7)) that is named after the file's device and inode. This
excludes other processes on this machine, but not processes on other machines that mount the same file system.

The filelock package is not used because it has no such fallback, and cannot lock a file that other processes read, such
as node.pid.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
import tempfile
from pathlib import Path

from gossip.platforms.forks import close_in_forks

if sys.platform == "win32":
    from gossip.platforms import windows
else:
    import fcntl

LOCKS_UNSUPPORTED_ERRNOS = (errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)


class Lock:
    """A lock that is held until `release`. Forked processes do not inherit it."""

    def __init__(self, fd: int, *, wait: bool = False) -> None:
        """Acquire the lock.

        Args:
            fd: A descriptor open for reading and writing. The lock takes ownership and closes it.
            wait: Block until the lock is free. Without it, acquiring can fail merely because another process is in
                `is_locked`, which takes the lock briefly.

        Raises:
            BlockingIOError: If another process holds the lock.
            OSError: If locking fails for another reason.
        """
        self._fd = fd
        self._fallback_socket: socket.socket | None = None
        try:
            if not lock_file(fd, wait=wait) and sys.platform == "linux":
                self._fallback_socket = _socket()
                _bind_name(self._fallback_socket, fd)
        except OSError:
            self.release()
            raise
        close_in_forks(self)

    def descriptor(self) -> int:
        """Return the descriptor that holds the lock, or -1 after `release`."""
        return self._fd if self._fallback_socket is None else self._fallback_socket.fileno()

    def release(self) -> None:
        if self._fallback_socket is not None:
            self._fallback_socket.close()
        fd, self._fd = self._fd, -1
        os.close(fd)


def is_locked(fd: int) -> bool:
    """Return whether another process holds the lock on `fd`, which the caller opens and closes. Raises OSError."""
    try:
        if lock_file(fd, is_shared=True) or sys.platform != "linux":
            return False
    except BlockingIOError:
        return True
    with _socket() as client:
        return client.connect_ex(_socket_name(fd)) == 0  # else ECONNREFUSED: no process has bound that name


def open_folder_lock(folder: Path) -> int:
    """Return a descriptor through which `lock_file` locks a folder. Raises OSError."""
    # Windows cannot lock folders, so use a lock file, which is deleted when the last process closes it.
    if sys.platform == "win32":
        return os.open(folder / ".lock", os.O_RDWR | os.O_CREAT | os.O_TEMPORARY)
    return os.open(folder, os.O_RDONLY)


def lock_file(fd: int, *, is_shared: bool = False, wait: bool = False) -> bool:
    """Lock a file until `fd` is closed.

    Args:
        fd: The open file.
        is_shared: Take a shared lock instead of an exclusive one.
        wait: Block until the lock is free.

    Returns:
        True, or False if the file system does not support locks.

    Raises:
        BlockingIOError: If another process holds the lock.
        OSError: If locking fails for another reason.
    """
    try:
        if sys.platform == "win32":
            windows.lock(fd, is_shared=is_shared, wait=wait)
        else:
            fcntl.flock(fd, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))
    except OSError as error:
        if error.errno not in LOCKS_UNSUPPORTED_ERRNOS:
            raise
        return False
    return True


def has_record_locks(folder: Path) -> bool:
    """Return whether the folder's file system supports the locks that SQLite needs. Raises OSError."""
    if sys.platform == "win32":
        return True
    with tempfile.TemporaryFile(dir=folder) as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in LOCKS_UNSUPPORTED_ERRNOS:
                raise
            return False
    return True


def _bind_name(sock: socket.socket, fd: int) -> None:
    try:
        sock.bind(_socket_name(fd))
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise BlockingIOError(errno.EWOULDBLOCK, "another process holds the lock") from error
        raise


def _socket() -> socket.socket:
    assert sys.platform == "linux"
    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)


def _socket_name(fd: int) -> str:
    file = os.fstat(fd)
    return f"\0gossip-lock-{file.st_dev}-{file.st_ino}"
