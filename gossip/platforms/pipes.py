"""Pipes that can be polled together with sockets, and written without blocking.

Windows pipes support neither, so on Windows a thread copies between the pipe and a socket pair.
"""

import contextlib
import errno
import functools
import os
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any

READ_BYTES = 65_536

if sys.platform == "win32":
    import msvcrt
    import subprocess

    class PipeReader:
        def __init__(self, fd: int) -> None:
            self._socket, _ = _start_copy_thread(_copy_pipe_to_socket, fd)

        def fileno(self) -> int:
            return self._socket.fileno()

        def read(self) -> bytes:
            return self._socket.recv(READ_BYTES)

        def close(self) -> None:
            self._socket.close()

    class PipeWriter:
        def __init__(self, fd: int) -> None:
            self._socket, self._thread = _start_copy_thread(_copy_socket_to_pipe, fd)
            self._socket.setblocking(False)

        def write(self, data: bytes | bytearray) -> int:
            return self._socket.send(data)

        def finish(self, rest: bytes | bytearray) -> None:
            with self._socket, contextlib.suppress(ConnectionError):
                self._socket.setblocking(True)
                self._socket.sendall(rest)
            self._thread.join()

    def _start_copy_thread(
        copy: Callable[[int, socket.socket], None], fd: int
    ) -> tuple[socket.socket, threading.Thread]:
        caller_end, thread_end = socket.socketpair()
        pipe = os.dup(fd)  # use a duplicate, since closing `fd` would block while the thread is using it

        def run() -> None:
            with thread_end, contextlib.suppress(OSError):
                copy(pipe, thread_end)
            os.close(pipe)

        thread = threading.Thread(target=run, name="pipe", daemon=True)
        thread.start()
        return caller_end, thread

    def _copy_pipe_to_socket(pipe: int, end: socket.socket) -> None:
        while data := os.read(pipe, READ_BYTES):
            end.sendall(data)

    def _copy_socket_to_pipe(pipe: int, end: socket.socket) -> None:
        while data := end.recv(READ_BYTES):
            os.write(pipe, data)

else:

    class PipeReader:
        """The reading end of a pipe, for `select` and ZeroMQ's poller."""

        def __init__(self, fd: int) -> None:
            """Duplicate `fd`. The caller must still close the original."""
            self._fd = os.dup(fd)

        def fileno(self) -> int:
            return self._fd

        def read(self) -> bytes:
            """Return the available bytes, blocking until there are some. Return b"" at end of file."""
            return os.read(self._fd, READ_BYTES)

        def close(self) -> None:
            os.close(self._fd)

    class PipeWriter:
        """The writing end of a pipe, which does not block until `finish`."""

        def __init__(self, fd: int) -> None:
            """Make `fd` non-blocking. The caller must still close it."""
            self._fd = fd
            os.set_blocking(fd, False)

        def write(self, data: bytes | bytearray) -> int:
            """Write without blocking, and return the number of bytes written.

            Raises:
                BlockingIOError: If the pipe is full.
                ConnectionError: If the reader has closed the pipe.
            """
            return os.write(self._fd, data)

        def finish(self, rest: bytes | bytearray) -> None:
            """Write the last bytes, and wait until all are in the pipe or its reader has gone."""
            os.set_blocking(self._fd, True)
            with contextlib.suppress(ConnectionError):
                while rest:
                    rest = rest[self.write(rest) :]


def take_standard_input() -> int:
    """Move standard input to a new descriptor and return it. Descriptor 0 is redirected to the null device.

    A thread can then safely block on the new descriptor. On Windows, loading a DLL inspects descriptor 0, and hangs
    while another thread is reading from it.
    """
    fd = os.dup(0)
    redirect_to_null(0)
    return fd


@functools.cache
def standard_input() -> PipeReader:
    return PipeReader(take_standard_input())


def redirect_to_null(fd: int) -> None:
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, fd)
    os.close(null)


def is_broken_pipe(error: OSError) -> bool:
    """Return whether a write has failed because nobody reads any more."""
    return error.errno == errno.EPIPE or (sys.platform == "win32" and error.errno == errno.EINVAL)


def pass_to_child(fd: int) -> tuple[int, dict[str, Any]]:
    """Prepare a descriptor to be inherited by a child process.

    Returns:
        The number that the child passes to `from_parent`, and the Popen options that let it inherit `fd`.
    """
    if sys.platform == "win32":
        os.set_inheritable(fd, True)
        handle = msvcrt.get_osfhandle(fd)
        return handle, {"startupinfo": subprocess.STARTUPINFO(lpAttributeList={"handle_list": [handle]})}
    return fd, {"pass_fds": (fd,)}


def from_parent(number: int) -> int:
    """Return, in the child, the descriptor for a number from `pass_to_child`. -1 is returned unchanged."""
    if sys.platform == "win32" and number >= 0:
        return msvcrt.open_osfhandle(number, os.O_NOINHERIT)
    return number
