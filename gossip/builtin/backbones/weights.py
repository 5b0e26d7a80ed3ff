"""Finds a backbone's weights on this machine, or downloads them from the Hugging Face hub.

A file is identified by its size and checksum, and is verified whenever it is read. Downloads and copies are kept in
the folder "backbones" of gossip's cache, or of the temporary folder if the cache has no room.
"""

import errno
import hashlib
import json
import os
import shutil
import socket
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.backbones import hub
from gossip.builtin.backbones.catalog import BACKBONES, NONE, Backbone, find_backbone
from gossip.builtin.backbones.hub import FILE
from gossip.data.store import NOWHERE, SET_CACHE_COMMAND, cache_folder, fallback_cache_folder
from gossip.errors import DataError, SpecError, cause
from gossip.platforms.files import replace_file
from gossip.platforms.locks import lock_file, open_folder_lock
from gossip.util.atomic_files import write_atomically
from gossip.util.units import format_bytes

LFS_POINTER = b"version https://git-lfs.github.com/spec/"
# Names a download's temporary folder. It includes the host, because locks on NFS may cover only one machine.
DOWNLOAD_PREFIX = f".download-{socket.gethostname()}-"
# Checksum -> a file that the user has named, and that could not be copied to the cache.
_UNCACHED_FILES: dict[str, Path] = {}


class WeightsError(DataError):
    """A backbone's weights are not on this machine, and cannot be downloaded."""


class _VerifiedFile(NamedTuple):
    path: Path
    content: bytes  # the file's bytes, whose checksum has been verified


def resolve_backbone(text: str) -> Backbone | None:
    """Resolve the user's choice of backbone.

    Args:
        text: A backbone's name, "none", or a file or folder with weights. A folder may be a clone of the repository, or
            all or part of a Hugging Face cache. Its weights are copied to gossip's cache, where later commands find
            them by name. A name takes precedence over an unrelated folder of that name.

    Returns:
        The backbone, or None for "none".

    Raises:
        SpecError: If the text is neither a known name nor the path of known weights.
    """
    if text.strip().lower() == NONE:
        return None
    location = Path(text)
    with suppress(RuntimeError):  # ~ of an unknown user
        location = location.expanduser()
    try:
        backbone = find_backbone(text)
    except SpecError:
        if not text or not os.path.lexists(location):
            raise
        for backbone in BACKBONES.values():
            if _import_weights(location, backbone):
                return backbone
        raise SpecError(f"{text}: {_describe_invalid_weights(location)}") from None
    _import_weights(location, backbone)
    return backbone


def is_available_locally(backbone: Backbone) -> bool:
    """Return whether a local file has the weights' size, so that `fetch` probably needs no network."""
    return any(_size(path) == backbone.bytes for path in _local_files(backbone))


def fetch(backbone: Backbone) -> Path:
    """Return the verified weights file. If it is missing or damaged, download it, with progress on standard error.

    Raises:
        WeightsError: If the download fails.
    """
    return _find_or_download(backbone).path


def tensors(backbone: Backbone) -> dict[str, NDArray[np.float32]]:
    """Return the float32 weights, read-only and aligned, by their names in the file. Raises WeightsError."""
    content = _find_or_download(backbone).content
    # A safetensors file holds an 8-byte header length, a JSON header, and then the tensors' data.
    start = 8 + int.from_bytes(content[:8], "little")
    arrays = {}
    for name, entry in json.loads(content[8:start]).items():
        if entry.get("dtype") == "F32":
            first, end = entry["data_offsets"]
            # Copy the array: a header of odd length misaligns the floats, and a view would keep the file in memory.
            arrays[name] = (
                np.frombuffer(content, "<f4", (end - first) // 4, start + first).reshape(entry["shape"]).copy()
            )
            arrays[name].flags.writeable = False
    return arrays


def cache_file(backbone: Backbone) -> Path:
    """Return the weights' path in the cache. The file may not exist."""
    return cache_folder() / "backbones" / f"{backbone.name}-{backbone.sha256[:8]}.safetensors"


# -- Files on this machine ------------------------------------------------------------------------------------


def _cache_paths(backbone: Backbone) -> tuple[Path, Path]:
    """Return the weights' path in the cache, and the fallback path in the temporary folder."""
    return cache_file(backbone), fallback_cache_folder() / "backbones" / cache_file(backbone).name


def _local_files(backbone: Backbone) -> Iterator[Path]:
    yield from _cache_paths(backbone)
    yield from _safetensors_in(cache_file(backbone).parent)  # files that the user has copied into the cache
    if backbone.sha256 in _UNCACHED_FILES:
        yield _UNCACHED_FILES[backbone.sha256]
    yield from hub.cached_files(backbone)


def _safetensors_in(folder: Path) -> list[Path]:
    try:
        return sorted(path for path in folder.iterdir() if path.suffix == ".safetensors")
    except OSError, ValueError:
        return []


def _size(path: Path) -> int | None:
    """Return a regular file's size, or None for any other path."""
    try:
        return path.stat().st_size if path.is_file() else None
    except OSError:
        return None


def _first_intact(paths: Iterable[Path], backbone: Backbone) -> _VerifiedFile | None:
    """Return the first file with the backbone's checksum. Only files of the right size are read."""
    for path in paths:
        if _size(path) == backbone.bytes:
            with suppress(OSError):
                content = path.read_bytes()
                if hashlib.sha256(content).hexdigest() == backbone.sha256:
                    return _VerifiedFile(path, content)
    return None


def _import_weights(location: Path, backbone: Backbone) -> bool:
    """Copy the weights from a file or folder to the cache. Return whether they were found there."""
    verified = _first_intact([location, *_safetensors_in(location), *hub.snapshot_files(location, backbone)], backbone)
    if verified and not _first_intact(_cache_paths(backbone), backbone):
        try:
            _store_in_cache(backbone, verified.content)
        except OSError:
            _UNCACHED_FILES[backbone.sha256] = verified.path.absolute()
    return verified is not None


def _describe_invalid_weights(location: Path) -> str:
    """Explain why a file or folder holds no known backbone's weights."""
    expected = " or ".join(f"{backbone.repository} ({backbone.bytes:,} bytes)" for backbone in BACKBONES.values())
    in_cache = (path for backbone in BACKBONES.values() for path in hub.snapshot_files(location, backbone))
    for path in (location, location / FILE, *_safetensors_in(location), *in_cache):
        if (size := _size(path)) is None:
            continue
        name = "the file" if path == location else str(path.relative_to(location))
        try:
            with path.open("rb") as file:
                is_pointer = file.read(len(LFS_POINTER)) == LFS_POINTER
        except OSError as error:
            return f"{name} cannot be read ({cause(error)}); check its permissions"
        if is_pointer:
            return f"{name} is a Git LFS pointer, not the weights; run git lfs pull in the clone"
        for backbone in BACKBONES.values():
            if size == backbone.bytes:
                return f"{name} has the size of {backbone.name}'s weights, but another checksum; copy it again"
        return (
            f"{name} ({size:,} bytes) is incomplete, or not a known backbone's weights; expected {FILE} of {expected}"
        )
    return f"no weights found there; expected the file {FILE} of {expected}"


def _store_in_cache(backbone: Backbone, content: bytes) -> Path:
    """Write the weights to the cache, or else to the fallback path. If both fail, raise the first OSError."""
    primary, fallback = _cache_paths(backbone)
    try:
        write_atomically(primary, content, durable=False)
        return primary
    except OSError:
        with suppress(OSError):
            write_atomically(fallback, content, durable=False)
            return fallback
        raise


# -- Downloads ------------------------------------------------------------------------------------------------


def _find_or_download(backbone: Backbone) -> _VerifiedFile:
    if verified := _first_intact(_local_files(backbone), backbone):
        return verified
    try:
        endpoint = hub.endpoint()
        destination = _writable_destination(backbone)
        with _download_lock(destination.parent):
            return _first_intact(_cache_paths(backbone), backbone) or _download(backbone, endpoint, destination)
    except hub.HubError as error:
        raise _missing_weights_error(backbone, error) from error
    except OSError as error:
        raise WeightsError(
            f"the weights of {backbone.name} need {format_bytes(backbone.bytes)}, but {cache_folder()} cannot be "
            f"written ({cause(error)}); make room, or choose another folder with {SET_CACHE_COMMAND}"
        ) from error


def _writable_destination(backbone: Backbone) -> Path:
    """Return the first writable path with enough space, and create its folder. Else raise the first OSError."""
    errors = []
    for destination in _cache_paths(backbone):
        try:
            destination.parent.mkdir(parents=True, exist_ok=True)
            if not os.access(destination.parent, os.W_OK):
                raise OSError(errno.EACCES, os.strerror(errno.EACCES))
            disk = shutil.disk_usage(destination.parent)  # some network file systems report a total of 0
            if disk.total and disk.free < backbone.bytes:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return destination
        except OSError as error:
            errors.append(error)
    raise errors[0]


@contextmanager
def _download_lock(folder: Path) -> Iterator[None]:
    """Wait until no other process downloads into this folder. Without locks, each process downloads for itself."""
    with ExitStack() as stack:
        with suppress(OSError):
            descriptor = open_folder_lock(folder)
            stack.callback(os.close, descriptor)
            try:
                has_lock = lock_file(descriptor)
            except BlockingIOError:
                print(f"waiting for another process that downloads weights to {folder}", file=sys.stderr)
                has_lock = lock_file(descriptor, wait=True)
            if has_lock:
                for leftover in folder.glob(f"{DOWNLOAD_PREFIX}*"):  # left by a killed process on this machine
                    shutil.rmtree(leftover, ignore_errors=True)
        yield


def _download(backbone: Backbone, endpoint: str, destination: Path) -> _VerifiedFile:
    """Download and verify the weights, and move them into place. Raises HubError, or OSError on a failed write."""
    host = urlsplit(endpoint).hostname
    when = f"again, because {destination} is damaged" if destination.exists() else f"once, to {destination.parent}"
    size = format_bytes(backbone.bytes)
    line = f"downloading the weights of {backbone.name} ({size}, {backbone.licence}) from {host} {when}"
    with tempfile.TemporaryDirectory(
        prefix=DOWNLOAD_PREFIX, dir=destination.parent, ignore_cleanup_errors=True
    ) as folder:
        path = hub.download(backbone, endpoint, Path(folder), lambda: print(line, file=sys.stderr))
        if not (verified := _first_intact([path], backbone)):
            raise hub.HubError(f"{host} sent a truncated or altered file", "run the command again")
        verified = _VerifiedFile(replace_file(path, destination), verified.content)
    if verified.path != cache_file(backbone):
        print(
            f"{cache_folder()} cannot be written, so the weights are kept in {verified.path.parent}, until that is "
            f"emptied; to keep them elsewhere: {SET_CACHE_COMMAND}",
            file=sys.stderr,
        )
    return verified


def _missing_weights_error(backbone: Backbone, error: hub.HubError) -> WeightsError:
    """Build the error for a failed download, with instructions for copying the weights by hand."""
    path = cache_file(backbone)
    state = "are not on this machine"
    if _size(path) is not None:
        state = f"in {path} {'are damaged' if os.access(path, os.R_OK) else 'cannot be read'}"
    folder = "$GOSSIP_CACHE/backbones" if cache_folder() == NOWHERE else path.parent
    return WeightsError(
        f"the weights of {backbone.name} {state}, and {error.reason}; {error.remedy}, or download "
        f"{hub.weights_url(backbone)} elsewhere and copy it into {folder} (gossip train and gossip node also take "
        "--backbone FOLDER)"
    )
