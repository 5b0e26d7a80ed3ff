"""Lets members write to one output folder, as in a cluster's shared home, without spoiling each other's files.

The names of our own files begin with an underscore, which keeps Hugging Face's Trainer from uploading them.
"""

import itertools
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from gossip.platforms.files import open_descriptor, replace_file
from gossip.platforms.locks import Lock

TURN_TIMEOUT_S = 600.0  # a member that is suspended while it saves must not stop the others for ever
POLL_S = 0.05


@contextmanager
def own_folder(folder: Path) -> Iterator[Path]:
    """Reserve `folder`, or if another member has it, the first free one of its subfolders _member-2, _member-3, ..."""
    for number in itertools.count(1):
        path = folder / f"_member-{number}" if number > 1 else folder
        if (lock := _try_lock(path / "_gossip-owner.lock")) is not None:
            break
    with lock or ExitStack():
        yield path
    if path != folder:
        with suppress(OSError):  # unless it is empty
            path.rmdir()


@contextmanager
def taking_turns(folder: Path) -> Iterator[None]:
    """Wait until no other member is in this context for the same folder."""
    deadline = time.perf_counter() + TURN_TIMEOUT_S
    while (lock := _try_lock(folder / "_gossip-turn.lock")) is None and time.perf_counter() < deadline:
        time.sleep(POLL_S)
    with lock or ExitStack():
        yield


@contextmanager
def staged(folder: Path) -> Iterator[Path]:
    """Yield an empty folder, and then rename its files into `folder`, so that nobody sees half of one."""
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="_gossip-", dir=folder) as stage:
        yield Path(stage)
        for file in [path for path in Path(stage).rglob("*") if not path.is_dir()]:
            target = folder / file.relative_to(stage)
            target.parent.mkdir(parents=True, exist_ok=True)
            replace_file(file, target)


def _try_lock(path: Path) -> ExitStack | None:
    """Return what unlocks and deletes this file, or None if it is locked. NFS would not share a folder's lock."""
    release = ExitStack()
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        descriptor = open_descriptor(path, os.O_RDWR | os.O_CREAT)
        opened = os.fstat(descriptor)
        release.callback(Lock(descriptor).release)
    except BlockingIOError:
        return None
    except OSError:  # if the folder cannot be written, the trainer says so when it saves
        return release
    with suppress(FileNotFoundError):
        if os.path.samestat(opened, path.stat()):
            release.callback(_delete, path)
            return release
    release.close()  # its last holder has deleted the file that we opened
    return _try_lock(path)


def _delete(path: Path) -> None:
    with suppress(OSError):  # Windows keeps an open file
        path.unlink()
