"""The trainings that a guest may help: which are offered, which it has begun, and which it helps most."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

from gossip.apps.directory.choosing import HOURS, hours_saved
from gossip.apps.directory.client import trainings
from gossip.errors import NetworkError, SpecError
from gossip.net.tickets import parse_ticket
from gossip.observe import strict_json, write_atomically
from gossip.runs import RunFolder
from gossip.runs.listing import mark, marks

NAME_MAX = 255  # characters of a folder's name; tickets are often longer


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """id: of its swarm, 16 hex digits. ticket: "" where only the folder here knows its members."""

    id: str
    title: str
    ticket: str = ""
    memory_bytes: int = 0
    disk_bytes: int = 0
    hours_saved: float = 0.0  # that this machine spares its members
    entry_id: str = ""  # in its directory
    experiment_sha256: str = ""  # as its owner has signed it there
    is_over: bool = False  # for this machine: it has ended, or its owner has banned us


def offered(address: str, key: str = "", say: Callable[[str], None] | None = None) -> list[Training]:
    """What a directory lists, or the one that a ticket names. Raises GossipError, one sentence.

    address: a directory's, or its folder, or a ticket. Trainings to which each member brings data of its own are left
    out. say: is told of entries that cannot be trusted.
    """
    if not is_directory(address):
        swarm = parse_ticket(address).swarm_id.hex()
        return [Training(id=swarm, title=f"swarm {swarm[:8]}", ticket=address)]
    found, now = [], time.time()
    for entry in trainings(address, key, say):
        saved = hours_saved(entry, now, HOURS)
        with contextlib.suppress(NetworkError):  # a damaged ticket: its owner's mistake, and no reason to stop here
            if not entry.needs_own_data:  # also one that is overdue: with fewer members it takes longer
                known = {name: getattr(entry, name) for name in ("title", "ticket", "memory_bytes", "disk_bytes")}
                swarm = parse_ticket(entry.ticket).swarm_id.hex()
                known |= {"entry_id": entry.id, "experiment_sha256": entry.experiment_sha256}
                found.append(Training(id=swarm, hours_saved=saved, **known))
    return found


def is_directory(address: str) -> bool:
    """Whether it is meant for a directory's, and not for a ticket."""
    return re.fullmatch(r"\S*[./:]\S*", address) is not None or (0 < len(address) < NAME_MAX and Path(address).is_dir())


def source_of(address: str) -> str:
    """What tells the trainings of one address from others: without a key, and for a ticket its swarm."""
    return address.partition("?")[0] if is_directory(address) else parse_ticket(address).swarm_id.hex()


def choose(ready: Iterable[Training], begun: Iterable[Training], memory: int, disk: int) -> Training | None:
    """The one that this machine has begun, else of those for which it has room the one that it helps most.

    memory, disk: free bytes.
    """
    earlier = {training.id for training in begun}
    fitting = [
        training
        for training in ready
        if training.memory_bytes <= memory and (training.disk_bytes <= disk or training.id in earlier)
    ]
    return max(fitting, key=lambda training: (training.id in earlier, training.hours_saved), default=None)


def room_missing(trainings: Iterable[Training], memory: int, disk: int) -> str:
    """What to free for the one that lacks least, in words."""
    smallest = min(trainings, key=lambda each: max(each.memory_bytes - memory, 0) + max(each.disk_bytes - disk, 0))
    lacks = {"memory": smallest.memory_bytes - memory, "disk space": smallest.disk_bytes - disk}
    return " and ".join(f"free {size / 1e9:.1f} GB of {what}" for what, size in lacks.items() if size > 0)


class Folder:
    """Where guests keep their runs: ID/ with the node's own files, ID.json with what we know of it, and ID.log."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def run(self, training: Training) -> Path:
        return self.path / training.id

    def show_title(self, training: Training) -> None:
        """On the board, as the run's note: its name is only an id."""
        with contextlib.suppress(OSError):
            if not marks(self.run(training)).get("note"):
                mark(self.run(training), note=training.title)

    def forget_unless_trained(self, training: Training) -> None:
        if not RunFolder(self.run(training)).checkpoints.paths():
            shutil.rmtree(self.run(training), ignore_errors=True)

    def has_joined(self, training: Training) -> bool:
        return (self.run(training) / "run.json").is_file()

    def keep(self, training: Training, source: str, *, is_over: bool = False) -> None:
        """Remember a training, without its ticket: that is a password, and the run's own folder replaces it.

        source: `source_of` the address where it was found. Raises SpecError.
        """
        known = asdict(training) | {"ticket": "", "is_over": is_over, "source": source}
        path = self.path / f"{training.id}.json"
        try:
            write_atomically(path, strict_json(known).encode(), mode=0o600)
        except OSError as error:
            raise SpecError(f"{path}: cannot be written ({error.strerror}); make room there") from error

    def begun(self, source: str) -> list[Training]:
        """Those of this source that this machine has joined before, the latest first."""
        found = []
        for path in sorted(self.path.glob("*.json"), key=lambda path: path.stat().st_mtime, reverse=True):
            with contextlib.suppress(OSError, ValueError, TypeError, LookupError, AttributeError):  # damaged
                known = json.loads(path.read_text(encoding="utf-8"))
                if known.pop("source") == source:
                    found.append(Training(**known))
        return [training for training in found if self.has_joined(training)]
