"""Locates the user's folders for caches, settings and state. These folders may not exist yet.

Linux and macOS use ~/.cache, ~/.config and ~/.local/state. Windows uses %LOCALAPPDATA% for all three, because that
folder is not synchronised between machines: a node's key and the record of its spent privacy budget belong to one
machine. XDG_CONFIG_HOME and XDG_STATE_HOME are respected on all systems.
"""

import os
import stat
import sys
import tempfile
from pathlib import Path

FONTS = (
    ("~/AppData/Local/Microsoft/Windows/Fonts", os.environ.get("WINDIR", "C:/Windows") + "/Fonts")
    if sys.platform == "win32"
    else (
        *("/usr/share/fonts", "/usr/local/share/fonts", "~/.local/share/fonts", "~/.fonts"),
        *("/System/Library/Fonts", "/Library/Fonts", "~/Library/Fonts"),
    )
)


def user_cache() -> Path:
    """Return gossip's cache folder. Raises RuntimeError if the user has no home folder."""
    return _folder(None, ".cache", "cache")


def user_config() -> Path:
    """Return gossip's settings folder. Raises RuntimeError if the user has no home folder."""
    return _folder(os.environ.get("XDG_CONFIG_HOME"), ".config", "config")


def user_state() -> Path:
    """Return gossip's state folder. Raises RuntimeError if the user has no home folder."""
    return _folder(os.environ.get("XDG_STATE_HOME"), ".local/state", "state")


def _folder(override: str | None, posix_subfolder: str, windows_subfolder: str) -> Path:
    if sys.platform == "win32" and not override:
        return Path(os.environ.get("LOCALAPPDATA") or "~/AppData/Local", "gossip", windows_subfolder).expanduser()
    return Path(override or f"~/{posix_subfolder}", "gossip").expanduser()


def user_runtime() -> Path:
    """Return the folder with the sockets of a Linux desktop."""
    return Path(os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{_user_id()}")


def user_temporary(name: str) -> Path:
    """Return a path in the temporary folder that differs between users.

    Raises FileNotFoundError if the system has no usable temporary folder.
    """
    return Path(tempfile.gettempdir(), f"{name}-{_user_id()}")


def is_own_temporary(path: Path) -> bool:
    """Return whether a temporary folder belongs to this user, is private, and is no symlink. Raises OSError."""
    info = path.lstat()
    is_ours = sys.platform == "win32" or (info.st_uid == _user_id() and not info.st_mode & 0o077)
    return stat.S_ISDIR(info.st_mode) and is_ours


def _user_id() -> int:
    if sys.platform == "win32":  # no id is needed, because Windows gives each user a separate temporary folder
        return 0
    return os.geteuid()
