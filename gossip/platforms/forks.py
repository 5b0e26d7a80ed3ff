"""Keeps a node's sockets and locks out of forked processes, such as the workers of PyTorch's DataLoader.

Close-on-exec does not help, since such workers never call exec. A worker that outlived the node would keep the node's
port bound, its connections open and its run folder locked.
"""

import contextlib
import os
import sys
import weakref
from typing import Protocol


class Owner(Protocol):
    """An object that owns a file descriptor."""

    def descriptor(self) -> int:
        """Return the open file descriptor, or -1 if it is closed."""


_owners: weakref.WeakSet[Owner] = weakref.WeakSet()


def close_in_forks(owner: Owner) -> None:
    """Make every forked process close this owner's descriptor. Does not keep the owner alive."""
    _owners.add(owner)


def _after_fork() -> None:
    """Point each registered descriptor at the null device.

    Closing it would be unsafe, because inherited objects may close the same number later.
    """
    for owner in list(_owners):
        if (fd := owner.descriptor()) >= 0:
            with contextlib.suppress(OSError):
                null = os.open(os.devnull, os.O_RDWR)
                os.dup2(null, fd, inheritable=False)
                os.close(null)
    _owners.clear()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_after_fork)
