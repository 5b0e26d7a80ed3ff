"""Opens, replaces and protects files in the same way on all systems, and knows which names all of them accept."""

from __future__ import annotations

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

# Stands for a missing folder: not even an administrator can read or write there.
NOWHERE = Path("\\|nowhere" if sys.platform == "win32" else "/dev/null/nowhere")
# Between attempts to replace a file that is open. Readers and virus scanners hold one for milliseconds.
RETRY_PAUSES_S = (0.001, 0.004, 0.015, 0.03, 0.05, 0.1, 0.1, 0.2, 0.5, 1.0)
PATH_MAX = 247  # characters of a folder's path that Windows accepts by default; a file's may have 12 more
_DEVICE = re.compile(r"^(con|prn|aux|nul|com[0-9]|lpt[0-9])(?=\.|$)", re.IGNORECASE)
_seeking = threading.Lock()


def open_descriptor(path: Path, flags: int, mode: int = 0o666) -> int:
    """`os.open` as POSIX has it, but without O_TRUNC. Raises OSError.

    Line ends are not translated, the open file can be renamed, and a new one with mode 0o600 is its owner's alone.
    """
    if sys.platform == "win32":
        return windows.open_file(long_path(path), flags, is_private=not mode & 0o077)
    return os.open(path, flags, mode)


def read_at(fd: int, size: int, offset: int) -> bytes:
    """`os.pread`: several threads may call it. On Windows it moves the file's position."""
    if sys.platform == "win32":
        with _seeking:
            os.lseek(fd, offset, os.SEEK_SET)
            return os.read(fd, size)
    return os.pread(fd, size, offset)


def read_file(path: Path) -> bytes:
    """`Path.read_bytes` for a file that may just be replaced: Windows denies access for that moment. Raises OSError."""
    for pause_s in RETRY_PAUSES_S if sys.platform == "win32" else ():
        try:
            return long_path(path).read_bytes()
        except PermissionError:
            time.sleep(pause_s)
    return path.read_bytes()


def replace_file(source: Path, target: Path) -> Path:
    """`Path.replace`. Windows refuses it while either file is open, so it is tried for 2 s. Raises OSError."""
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
    """The same path in a form that has no length limit. always: also a short one, for the sake of what is below it."""
    if sys.platform == "win32":
        whole = os.path.normpath(path.absolute())
        if (always or len(whole) > PATH_MAX) and not whole.startswith(("\\\\?\\", "\\\\.\\")):
            return Path("\\\\?\\UNC" + whole[1:] if whole.startswith("\\\\") else "\\\\?\\" + whole)
    return path


def portable_name(name: str) -> str:
    """A name of letters, digits and "._-", with "_" added where Windows reserves it: aux_, con_.v2, end._"""
    return _DEVICE.sub(r"\1_", name) + "_" * name.endswith(".")


def local_name(name: str) -> str:
    """`portable_name` on Windows only: for files that other systems already keep under the name itself."""
    return portable_name(name) if sys.platform == "win32" else name


def path_advice(path: str) -> str:
    """What to do about a path that this system does not accept; "" if its form is not the problem."""
    if sys.platform == "win32":
        for part in Path(os.path.splitdrive(path)[1]).parts:
            if _DEVICE.match(part) or re.search(r'[<>:"|?*]', part):
                return f"Windows does not allow the name {part}"
        if len(str(Path(path).absolute())) > PATH_MAX:
            return "Windows limits paths to 260 characters unless LongPathsEnabled is set"
    return ""


def is_private(path: Path) -> bool:
    """Whether only its owner, and administrators, can open a file. Raises OSError."""
    if sys.platform == "win32":
        return windows.is_owner_only(long_path(path))
    return not path.stat().st_mode & 0o077


def privacy_advice(path: Path) -> str:
    """How to keep other users from reading a secret file; "" if they cannot. Raises OSError.

    On Windows every copy of a file inherits its folder's access list, so that is corrected here, with a note.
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
