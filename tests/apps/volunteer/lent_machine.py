"""Fakes of a volunteer's machine for tests: /dev and /sys in a folder, and D-Bus with canned replies."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossip.apps.directory.entry import Entry, signed_entry_json
from gossip.swarm.identity.owner import OwnerKey


def missing_bus(*_: str) -> Any:
    """Fail like a D-Bus call on a machine without a bus."""
    raise FileNotFoundError


def fake_bus(**replies: Any) -> Callable[..., Any]:
    """Return a fake bus that looks up its replies by the name of the method or property."""

    def ask(service: str, path: str, method: str, *args: str) -> Any:
        name = (args or (method,))[-1].rpartition(".")[2]
        if name not in replies:
            raise OSError("org.freedesktop.DBus.Error.ServiceUnknown")
        return ("v", replies[name]) if args else replies[name]  # D-Bus returns a property as (signature, value)

    return ask


def type_at_terminal(root: Path, name: str, used_s_ago: float, now: float | None = None) -> None:
    """Simulate terminal input `used_s_ago` seconds ago, and program output just now, which must be ignored."""
    now = time.time() if now is None else now
    path = root / "dev" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    os.utime(path, (now - used_s_ago, now))


def add_power_supply(root: Path, name: str, **properties: str) -> None:
    """Create the sysfs files of a battery or charger."""
    folder = root / "sys/class/power_supply" / name
    folder.mkdir(parents=True, exist_ok=True)
    for key, value in properties.items():
        (folder / key).write_text(f"{value}\n")


def publish(directory: Path, ticket: str, **changes: Any) -> None:
    """Write a signed listing of a run into the folder `directory`. `ticket` is the invitation to join the run."""
    fields = {"id": "0" * 32, "title": "a run", "description": "", "ticket": ticket, "members": 3, "until": None}
    fields |= {"memory_bytes": 1, "disk_bytes": 2, "expires": time.time() + 3600} | changes
    key = OwnerKey.new()
    (directory / f"{key.public}.json").write_bytes(signed_entry_json(Entry(**fields), {}, key))
