"""Builds directory entries for tests, signed with fixed keys."""

import json
from functools import cache
from pathlib import Path
from typing import Any

from gossip.apps.directory.entry import DataFile, Entry, signed_entry_json
from gossip.builtin.spec import load
from gossip.swarm.identity.owner import OwnerKey

NOW = 1_800_000_000.0
HOUR = 3600.0
KEY = OwnerKey(b"o" * 32)
OTHER_KEY = OwnerKey(b"x" * 32)


@cache
def experiment() -> str:
    return load("mnist-mlp").canonical().decode()


def entry(now: float = NOW, **changes: Any) -> Entry:
    """Return an entry that is created at `now` and valid for an hour. `changes` override its fields."""
    defaults: dict[str, Any] = {
        "id": "", "title": "Camera traps", "description": "Foxes & hares", "ticket": "ABC", "memory_bytes": 10**9,
        "disk_bytes": 10**8, "members": 3, "until": None, "swarm": "ab" * 8, "made": now, "expires": now + HOUR,
        "accuracy": 0.5, "curve": ((0, 0.1), (60, 0.5)), "parameters": 1000, "samples": 500, "classes": 10,
        "dataset": (DataFile(url="", file_name="traps.zip", dataset_name="traps", size=99),),
    }  # fmt: skip
    return Entry(**defaults | changes)


def signed_dict(unsigned_entry: Entry, key: OwnerKey = KEY) -> dict[str, Any]:
    """Sign an entry and return it as a decoded JSON object."""
    return json.loads(signed_bytes(unsigned_entry, key))


def signed_bytes(unsigned_entry: Entry, key: OwnerKey = KEY) -> bytes:
    return signed_entry_json(unsigned_entry, json.loads(experiment()), key)


def write_entries(folder: Path, *entries: Entry) -> None:
    """Sign the entries and write each to a file in the folder."""
    for number, unsigned_entry in enumerate(entries):
        (folder / f"{number}.json").write_bytes(signed_bytes(unsigned_entry))
