"""A machine as a volunteer sees it: files in a folder, and buses that answer what a test says."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossip.apps.directory.entry import Entry, signed
from gossip.identity.owner import OwnerKey


def nobody(*_: str) -> Any:
    """A machine without D-Bus."""
    raise FileNotFoundError


def bus(**answers: Any) -> Callable[..., Any]:
    """A bus that replies by the name of the method or property."""

    def ask(service: str, path: str, method: str, *texts: str) -> Any:
        name = (texts or (method,))[-1].rpartition(".")[2]
        if name not in answers:
            raise OSError("org.freedesktop.DBus.Error.ServiceUnknown")
        return ("v", answers[name]) if texts else answers[name]  # a property comes with its signature

    return ask


def terminal(root: Path, name: str, used_s_ago: float, now: float | None = None) -> None:
    """Somebody has typed there; what programs print says nothing of a person."""
    now = time.time() if now is None else now
    path = root / "dev" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    os.utime(path, (now - used_s_ago, now))


def supply(root: Path, name: str, **properties: str) -> None:
    """A battery or a charger, as sysfs describes it."""
    folder = root / "sys/class/power_supply" / name
    folder.mkdir(parents=True, exist_ok=True)
    for key, value in properties.items():
        (folder / key).write_text(f"{value}\n")


def publish(directory: Path, ticket: str, **changes: Any) -> None:
    """Add a run to a directory, as an owner signs it."""
    known = {"id": "0" * 32, "title": "a run", "description": "", "ticket": ticket, "members": 3, "until": None}
    known |= {"memory_bytes": 1, "disk_bytes": 2, "expires": time.time() + 3600} | changes
    key = OwnerKey.new()
    (directory / f"{key.public}.json").write_bytes(signed(Entry(**known), {}, key))
