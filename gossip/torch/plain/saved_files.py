"""Knows the files that a loop has saved with `torch.save` or safetensors, and rewrites them.

A file counts by its content, so that copies and renamed files are found, and another process's never are.
"""

import functools
import hashlib
import importlib
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from gossip.loop.callbacks.shared_folder import staged

TAIL_BYTES = 1 << 16  # the end of PyTorch's archive lists a checksum of each tensor

_watchers: weakref.WeakSet[SavedFiles] = weakref.WeakSet()


class SavedFiles:
    """The files that the calling thread saves from now on, for as long as this object lives. Each calls `on_save`."""

    def __init__(self, on_save: Callable[[], None] = lambda: None) -> None:
        self._on_save = on_save
        self._thread = threading.get_ident()
        self._folders = {Path.cwd()}
        self._is_safetensors: dict[tuple[int, bytes], bool] = {}  # by `_identity`
        _watch_writers()
        _watchers.add(self)

    def on_saved(self, path: Path, is_safetensors: bool) -> None:
        if threading.get_ident() == self._thread:
            self._is_safetensors[_identity(path)] = is_safetensors
            self._folders.add(path.absolute().parent)
            self._on_save()

    def paths(self) -> list[Path]:
        """Return those that still exist, oldest first."""
        sizes, found = {size for size, _ in self._is_safetensors}, {}
        for folder in self._folders if sizes else ():
            for path in folder.glob("*"):
                with suppress(OSError):
                    if (stat := path.stat()).st_size in sizes and _identity(path) in self._is_safetensors:
                        found[path.resolve()] = stat.st_mtime
        return sorted(found, key=found.__getitem__)

    def open(self, path: Path) -> tuple[Any, Callable[[], None]]:
        """Return the content of one of `paths`, and a function that replaces the file by that content."""
        if self._is_safetensors[_identity(path)]:
            with safetensors.safe_open(path, "pt") as file:
                write = functools.partial(safetensors.torch.save_file, metadata=file.metadata())
            content = {name: tensor.clone() for name, tensor in safetensors.torch.load_file(path).items()}
        else:
            content, write = torch.load(path, weights_only=False), torch.save  # this process has pickled it

        def replace() -> None:
            with staged(path.parent) as stage:
                write(content, stage / path.name)

        return content, replace


def _identity(path: Path) -> tuple[int, bytes]:
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - TAIL_BYTES))
        return size, hashlib.sha256(file.read()).digest()


@functools.cache
def _watch_writers() -> None:
    # `save_file` is usually imported by name, so the function that it calls is wrapped.
    for package, name, argument in ("torch", "save", "f"), ("safetensors.torch", "serialize_file", "filename"):
        module = importlib.import_module(package)
        setattr(module, name, _watched(getattr(module, name), argument, is_safetensors=package != "torch"))


def _watched(write: Callable[..., Any], argument: str, *, is_safetensors: bool) -> Callable[..., Any]:
    @functools.wraps(write)
    def write_and_note(*args: Any, **kwargs: Any) -> Any:
        result = write(*args, **kwargs)
        target: Any = args[1] if len(args) > 1 else kwargs.get(argument)
        with suppress(AttributeError, OSError, TypeError):  # a buffer in memory
            if not isinstance(target, str | os.PathLike):
                target.flush()
                target = target.name
            for watcher in list(_watchers) if Path(target).is_file() else ():
                watcher.on_saved(Path(target), is_safetensors)
        return result

    return write_and_note
