"""Exports a directory of runs as a static website: an HTML page, a JSON list, and each run's settings."""

from pathlib import Path

import msgspec

from gossip.apps.directory.page import page
from gossip.apps.directory.store import LIST_FILE_NAME, Entries, open_entries_json
from gossip.errors import writing_to
from gossip.util.atomic_files import write_atomically
from gossip.util.strict_json import strict_json


def write(entries: Entries, folder: Path, now: float) -> int:
    """Write the directory as a static site, and return the number of open runs.

    The files have the same paths as a directory server's routes, so clients can read either.

    Raises:
        SpecError: If the folder is not writable.
    """
    open_entries = {name: signed_entry for name, signed_entry in entries.items() if signed_entry.entry.expires > now}
    files = {
        f"configuration/{name}.json": extract_experiment(signed_entry.text)
        for name, signed_entry in open_entries.items()
    }
    files[LIST_FILE_NAME] = open_entries_json(open_entries, now)
    files["index.html"] = page((signed_entry.entry for signed_entry in open_entries.values()), now).encode()
    for name, content in files.items():
        path = folder / name
        with writing_to(path, "choose another folder"):
            if not path.is_file() or path.read_bytes() != content:  # avoids rewriting thousands of unchanged files
                write_atomically(path, content)
    return len(open_entries)


def extract_experiment(entry: bytes) -> bytes:
    """Extract the experiment from an entry's JSON."""
    return strict_json(msgspec.json.decode(entry, type=dict)["experiment"]).encode()
