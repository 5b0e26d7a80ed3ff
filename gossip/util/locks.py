"""Locks on files, for one process at a time. The kernel releases a lock however its holder ends.

Some shared and network file systems have no locks (flock(2), fcntl(2): ENOLCK from NFS without a lock server). On Linux
an abstract socket (unix(7)) takes the place of the lock there, named after the file's device and inode. It keeps apart
the processes of this machine, but not those of another one that has the same file system mounted.
"""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import sys

NO_LOCKS = (errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)


class Lock:
    """A lock that is held until `release`."""

    def __init__(self, fd: int, *, wait: bool = False) -> None:
        """Take the lock. Raises BlockingIOError where another process has it, and OSError.

        fd: open for reading and writing; the lock closes it. wait: wait for the lock, which `is_locked` in another
        process holds for a moment.
        """
        self._fd = fd
        self._name = _socket()
        try:
            if not _flock(fd, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB)):
                _bind_name(self._name, fd)
        except OSError:
            self.release()
            raise

    def release(self) -> None:
        self._name.close()
        os.close(self._fd)


def is_locked(fd: int) -> bool:
    """Does another process hold the lock? fd: open for reading, and closed by the caller. Raises OSError."""
    try:
        if _flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB):
            return False
    except BlockingIOError:
        return True
    with _socket() as client:
        return client.connect_ex(_name_of(fd)) == 0  # else ECONNREFUSED: no process has bound that name


def _flock(fd: int, operation: int) -> bool:
    """False where the file system has no locks. Raises OSError."""
    try:
        fcntl.flock(fd, operation)
    except OSError as error:
        if error.errno not in NO_LOCKS:
            raise
        return False
    return True


def _bind_name(name: socket.socket, fd: int) -> None:
    if sys.platform != "linux":  # no abstract sockets: nothing is locked
        return
    try:
        name.bind(_name_of(fd))
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise BlockingIOError(errno.EWOULDBLOCK, "another process holds the lock") from error
        raise


def _socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)


def _name_of(fd: int) -> str:
    file = os.fstat(fd)
    return f"\0gossip-lock-{file.st_dev}-{file.st_ino}"
