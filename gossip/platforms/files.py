"""Portable file operations: opening, replacing and protecting files, and choosing names that Windows accepts."""

import contextlib
import errno
import os
import re
import sys
import threading
import time
from pathlib import Path

from gossip.platforms.shell import quote

if sys.platform == "win32":
    from gossip.platforms import windows

# A placeholder for a missing folder. Every access to this path fails, even for an administrator.
NOWHERE = Path("\\|nowhere" if sys.platform == "win32" else "/dev/null/nowhere")
# Pauses between attempts to replace an open file. Readers and virus scanners keep a file open for milliseconds.
RETRY_PAUSES_S = (0.001, 0.004, 0.015, 0.03, 0.05, 0.1, 0.1, 0.2, 0.5, 1.0)
PATH_MAX = 247  # longest folder path that Windows accepts by default; file paths may be 12 characters longer
_RESERVED_DEVICE_NAME = re.compile(r"^(con|prn|aux|nul|com[0-9]|lpt[0-9])(?=\.|$)", re.IGNORECASE)
_seek_lock = threading.Lock()


def open_descriptor(path: Path, flags: int, mode: int = 0o666) -> int:
    """Open a file like `os.open`, with POSIX behaviour on all systems.

    Line endings are not translated, and the open file can be renamed.

    Args:
        path: The file.
        flags: As for `os.open`, except that O_TRUNC is not supported.
        mode: Permissions of a new file. With 0o600 only its owner can open it.

    Returns:
        The file descriptor.

    Raises:
        OSError: If the file cannot be opened.
    """
    if sys.platform == "win32":
        return windows.open_file(long_path(path), flags, is_private=not mode & 0o077)
    return os.open(path, flags, mode)


def read_at(fd: int, size: int, offset: int) -> bytes:
    """Read `size` bytes at `offset`, like `os.pread`. Thread-safe, but moves the file position on Windows."""
    if sys.platform == "win32":
        with _seek_lock:
            os.lseek(fd, offset, os.SEEK_SET)
            return os.read(fd, size)
    return os.pread(fd, size, offset)


def read_file(path: Path) -> bytes:
    """Read a file, retrying while Windows denies access because the file is being replaced. Raises OSError."""
    for pause_s in RETRY_PAUSES_S if sys.platform == "win32" else ():
        try:
            return long_path(path).read_bytes()
        except PermissionError:
            time.sleep(pause_s)
    return path.read_bytes()


def replace_file(source: Path, target: Path) -> Path:
    """Rename `source` over `target`, like `Path.replace`, and return `target`.

    Windows refuses while either file is open, so the call is retried there for 2 s.

    Raises:
        OSError: If the file cannot be replaced.
    """
    if sys.platform == "win32":
        if target.is_dir():
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(target))
        for pause_s in RETRY_PAUSES_S:
            with contextlib.suppress(PermissionError):
                long_path(source).replace(long_path(target))
                return target
            time.sleep(pause_s)
        raise PermissionError(errno.EACCES, "it is open in another program, or read-only", str(target))
    return source.replace(target)


def long_path(path: Path, *, always: bool = False) -> Path:
    """Return the path in a form to which the length limit of Windows does not apply.

    Args:
        path: Any path. On other systems it is returned unchanged.
        always: Convert a short path too, because the paths below it may be long.
    """
    if sys.platform == "win32":
        absolute = os.path.normpath(path.absolute())
        if (always or len(absolute) > PATH_MAX) and not absolute.startswith(("\\\\?\\", "\\\\.\\")):
            return Path("\\\\?\\UNC" + absolute[1:] if absolute.startswith("\\\\") else "\\\\?\\" + absolute)
    return path


def portable_name(name: str) -> str:
    """Add "_" to a file name that Windows reserves: "aux" becomes "aux_", "con.v2" "con_.v2", and "end." "end._".

    The name must consist of letters, digits and "._-".
    """
    suffix = "_" if name.endswith(".") else ""
    return _RESERVED_DEVICE_NAME.sub(r"\1_", name) + suffix


def local_name(name: str) -> str:
    """Apply `portable_name` on Windows only, so that existing files on other systems keep their names."""
    return portable_name(name) if sys.platform == "win32" else name


def path_advice(path: str) -> str:
    """Explain why this system rejects a path, or return "" if its form is not the problem."""
    if sys.platform == "win32":
        for part in Path(os.path.splitdrive(path)[1]).parts:
            if _RESERVED_DEVICE_NAME.match(part) or re.search(r'[<>:"|?*]', part):
                return f"Windows does not allow the name {part}"
        if len(str(Path(path).absolute())) > PATH_MAX:
            return "Windows limits paths to 260 characters unless LongPathsEnabled is set"
    return ""


def is_private(path: Path) -> bool:
    """Return whether only its owner, and administrators, can open a file. Raises OSError."""
    if sys.platform == "win32":
        return windows.is_owner_only(long_path(path))
    return not path.stat().st_mode & 0o077


def file_permission_advice(path: Path) -> str:
    """Return advice on how to hide a secret file from other users, or "" if it is private. Raises OSError.

    On Windows a copied file inherits its folder's access list. So on Windows this function restricts the access list
    itself, and prints a notice.
    """
    if is_private(path):
        return ""
    if sys.platform == "win32":
        with contextlib.suppress(OSError):
            windows.restrict_to_owner(long_path(path))
        if not is_private(path):
            return "move it into your user folder"
        print(f"{path}: other users could read this secret; now only you can", file=sys.stderr)
        return ""
    return f"run: chmod 600 {quote(path)}"
