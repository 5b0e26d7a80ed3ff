"""Reads and verifies the directory entries in a folder, and follows changes to its files. Thread-safe.

A *.json file holds one entry. A file named `list` holds many, in the format that directory servers return.
"""

import contextlib
import os
import threading
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from gossip.apps.directory.entry import ENTRY_BYTES_MAX, Entry, as_json, read_entry, refuse_expired
from gossip.errors import PeerError, SpecError, cause
from gossip.util.atomic_files import write_atomically

LIST_FILE_NAME = "list"
LIST_BYTES_MAX = 256 << 20  # 10,000 entries take about 40 MB
FILES_MAX = 20_000  # anybody may submit entries to an open directory, so limit its disk use


class SignedEntry(NamedTuple):
    """A verified entry and its signed JSON, which is served to clients."""

    entry: Entry
    text: bytes


Entries = dict[str, SignedEntry]  # by id
FileVersion = tuple[int, int]  # a file's modification time in ns, and its size


class EntryStore:
    """The entries in a directory's folder, cached in memory."""

    def __init__(self, folder: Path) -> None:
        """Open the store. Raises SpecError if the folder does not exist."""
        if not folder.is_dir():
            raise SpecError(
                f"{folder}: no such folder; expected an empty folder, or one with entries written by gossip publish"
            )
        self.folder = folder
        self.entries: Entries = {}  # includes expired entries; replaced as a whole, never mutated
        self._files: dict[str, tuple[FileVersion, Entries]] = {}
        self._lock = threading.Lock()

    def rescan(self, now: float) -> list[str]:
        """Read the changed files, and return a message for each rejected entry.

        Raises:
            SpecError: If the folder cannot be read.
        """
        rejections: list[str] = []
        with self._lock:
            files: dict[str, tuple[FileVersion, Entries]] = {}
            try:
                for file in os.scandir(self.folder):
                    with contextlib.suppress(FileNotFoundError):  # deleted just now
                        if _may_hold_entries(file):
                            files[file.name] = self._read(file, now, rejections)
            except OSError as error:
                raise SpecError(f"{self.folder}: cannot be read ({cause(error)})") from error
            if files != self._files:
                self._files = files
                latest = Entries()
                for _, entries in files.values():
                    add_latest(latest, entries)
                self.entries = latest
        return rejections

    def _read(self, file: os.DirEntry[str], now: float, rejections: list[str]) -> tuple[FileVersion, Entries]:
        """Return a file's entries, from the cache if the file is unchanged."""
        stat = file.stat()
        version = stat.st_mtime_ns, stat.st_size
        cached = self._files.get(file.name)
        if cached is not None and cached[0] == version:
            return cached
        max_bytes = LIST_BYTES_MAX if file.name == LIST_FILE_NAME else ENTRY_BYTES_MAX
        try:
            if stat.st_size > max_bytes:
                raise ValueError(f"{stat.st_size:,} bytes, expected {max_bytes:,} at most")
            document = msgspec.json.decode(Path(file.path).read_bytes(), type=list[dict[str, Any]] | dict[str, Any])
        except (PermissionError, ValueError, RecursionError) as error:
            rejections.append(f"{file.name}: unreadable: {cause(error)}")
            return version, {}
        return version, verify_entries(
            document if isinstance(document, list) else [document], now, rejections, file.name
        )

    def add(self, document: dict[str, Any], now: float) -> Entry:
        """Verify and store a submitted entry.

        Raises:
            PeerError: If the entry is invalid, expired or superseded.
            SpecError: If the directory is full or not writable.
        """
        entry = read_entry(document, now)
        refuse_expired(entry, now)
        with self._lock:
            existing = self.entries.get(entry.id)
            if existing is not None and existing.entry.made > entry.made:
                raise PeerError("old", "a later entry for this run already exists")
            name = f"{entry.id}.json"
            if name not in self._files and len(self._files) >= FILES_MAX:
                raise SpecError(f"this directory is full: it has {FILES_MAX:,} entries")
            signed_entry = SignedEntry(entry, as_json(document))
            try:
                write_atomically(self.folder / name, signed_entry.text)
                stat = (self.folder / name).stat()
            except OSError as error:
                raise SpecError(f"this directory cannot keep entries now ({cause(error)})") from error
            self._files[name] = (stat.st_mtime_ns, stat.st_size), {entry.id: signed_entry}
            self.entries = self.entries | {entry.id: signed_entry}
        return entry


def _may_hold_entries(file: os.DirEntry[str]) -> bool:
    has_entry_name = file.name == LIST_FILE_NAME or (file.name.endswith(".json") and not file.name.startswith("."))
    return has_entry_name and file.is_file()


def verify_entries(documents: list[dict[str, Any]], now: float, rejections: list[str], source: str = "") -> Entries:
    """Return the correctly signed entries, keeping the latest of each run.

    Expired entries are included, so that an older but still valid entry cannot replace them.

    Args:
        documents: The decoded JSON objects.
        now: The Unix time.
        rejections: A list that receives a message for each invalid or expired entry.
        source: The name of the file that they came from, for those messages.
    """
    entries = Entries()
    for document in documents:
        try:
            entry = read_entry(document, now)
            add_latest(entries, {entry.id: SignedEntry(entry, as_json(document))})
            refuse_expired(entry, now)
        except PeerError as error:
            name = source if len(documents) == 1 and source else str(document.get("id"))[:32]
            rejections.append(f"{name}: {error}")
    return entries


def open_entries_json(entries: Entries, now: float) -> bytes:
    """Return the entries that have not expired, as a JSON list."""
    return (
        b"["
        + b",".join(signed_entry.text for signed_entry in entries.values() if signed_entry.entry.expires > now)
        + b"]"
    )


def add_latest(latest: Entries, new_entries: Entries) -> None:
    """Merge `new_entries` into `latest` in place, keeping the newer entry of each run."""
    for name, signed_entry in new_entries.items():
        if name not in latest or signed_entry.entry.made > latest[name].entry.made:
            latest[name] = signed_entry
