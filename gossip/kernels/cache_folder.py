"""Finds the folder in which compiled kernels are kept.

Numba uses the first writable folder among $NUMBA_CACHE_DIR, __pycache__ next to the source, and the user's cache
folder. If no folder is writable (in a read-only container, or for a user without a home), Numba refuses to compile.
`find_folder` then creates a temporary folder, which child processes also use.
"""

import contextlib
import os
import sys
import tempfile
from functools import cache
from pathlib import Path

from numba.core.caching import FunctionCache
from numba.core.config import reload_config

from gossip.errors import GossipError
from gossip.platforms.folders import is_own_temporary, user_temporary

TEMPORARY_NAME = "gossip-kernels"
NAME_ATTEMPTS_MAX = 100  # numeric suffixes to try, since other users may have taken some of the names
REMEDY = "set NUMBA_CACHE_DIR to a permanent folder that you can write to"


def find_folder() -> Path:
    """Return the cache folder for compiled kernels. Call this before the first kernel is declared.

    Raises:
        GossipError: If no writable folder can be found or created.
    """
    try:
        Path.home()
    except RuntimeError:
        # The user has no home folder, so Numba would create a folder named "~" in the working directory.
        os.environ["HOME"] = "/"  # as Docker does
    try:  # ask Numba where it would cache a function of this folder; any such function will do
        return Path(FunctionCache(find_folder).cache_path)
    except RuntimeError:  # "no locator available"
        os.environ["NUMBA_CACHE_DIR"] = str(_temporary_folder())
        reload_config()
        return Path(FunctionCache(find_folder).cache_path)


def shared_folder(sources: str) -> Path | None:
    """Return a cache folder that all installations of the same sources share.

    By default, Numba uses a separate folder for each installation path.

    Args:
        sources: The hexadecimal SHA-256 of the kernels' sources.

    Returns:
        A folder in $NUMBA_CACHE_DIR, or None if that variable is unset or the folder cannot be created.
    """
    if not os.environ.get("NUMBA_CACHE_DIR"):
        return None
    folder = _configured_folder() / f"gossip-{sources[:16]}"
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError:
        return None
    return folder


def is_temporary() -> bool:
    """Return whether compiled kernels are kept in a temporary folder."""
    return _configured_folder().name.startswith(f"{TEMPORARY_NAME}-")


@cache
def warn_if_cache_is_temporary() -> None:
    """Warn once per process if the cache folder is temporary. Call this after compiling a kernel."""
    if is_temporary():
        print(
            f"compiled kernels are kept in {_configured_folder()}; "
            "if that folder is deleted, the next start takes half a minute longer: "
            f"to avoid it, {REMEDY}",
            file=sys.stderr,
        )


def _configured_folder() -> Path:
    return Path(os.environ.get("NUMBA_CACHE_DIR", ""))


def _temporary_folder() -> Path:
    """Return a temporary folder that only this user can write to, since the code in it is executed.

    Any user can create folders in /tmp. So an existing folder is skipped if another user owns it or has access to it.
    """
    with contextlib.suppress(OSError):
        for number in range(NAME_ATTEMPTS_MAX):
            path = Path(f"{user_temporary(TEMPORARY_NAME)}-{number}")
            with contextlib.suppress(FileExistsError):
                path.mkdir(mode=0o700)
            if is_own_temporary(path):
                return path
    raise GossipError(f"there is no folder for compiled kernels, not even in {tempfile.gettempdir()}: {REMEDY}")
