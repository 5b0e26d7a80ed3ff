"""The runs that a volunteer may help: which are offered, which it has joined, and which it helps most."""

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
from gossip.errors import NetworkError, SpecError, writing_to
from gossip.net.tickets import parse_ticket
from gossip.observe import strict_json, write_atomically
from gossip.runs import RunFolder
from gossip.runs.listing import mark, marks

NAME_MAX = 255  # characters of a folder's name; tickets are often longer


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenRun:
    """A run that this machine may join.

    id: of its swarm, 16 hex digits. ticket: "" where only the folder here knows its members.
    """

    id: str
    title: str
    ticket: str = ""
    memory_bytes: int = 0
    disk_bytes: int = 0
    hours_saved: float = 0.0  # that this machine spares its members
    entry_id: str = ""  # in its directory
    experiment_sha256: str = ""  # as its owner has signed it there
    is_over: bool = False  # for this machine: it has ended, or its owner has banned us


def offered(
    address: str,
    key: str = "",
    say: Callable[[str], None] | None = None,
    on_received: Callable[[int], object] = lambda count: None,
) -> list[OpenRun]:
    """What a directory lists, or the one that a ticket names. Raises GossipError, one sentence.

    address: a directory's, or its folder, or a ticket. Runs to which each member brings data of its own are left
    out. say: is told of entries that cannot be trusted. on_received: as for `trainings`.
    """
    if not is_directory(address):
        swarm = parse_ticket(address).swarm_id.hex()
        return [OpenRun(id=swarm, title=f"swarm {swarm[:8]}", ticket=address)]
    found, now = [], time.time()
    for entry in trainings(address, key, say, on_received=on_received):
        saved = hours_saved(entry, now, HOURS)
        with contextlib.suppress(NetworkError):  # a damaged ticket: its owner's mistake, and no reason to stop here
            if not entry.needs_own_data:  # also one that is overdue: with fewer members it takes longer
                known = {name: getattr(entry, name) for name in ("title", "ticket", "memory_bytes", "disk_bytes")}
                swarm = parse_ticket(entry.ticket).swarm_id.hex()
                known |= {"entry_id": entry.id, "experiment_sha256": entry.experiment_sha256}
                found.append(OpenRun(id=swarm, hours_saved=saved, **known))
    return found


def is_directory(address: str) -> bool:
    """Whether this is a directory's address rather than a ticket."""
    return re.fullmatch(r"\S*[./:]\S*", address) is not None or (0 < len(address) < NAME_MAX and Path(address).is_dir())


def source_of(address: str) -> str:
    """Identifies where runs were found: a directory's address without its key, or a ticket's swarm id."""
    return address.partition("?")[0] if is_directory(address) else parse_ticket(address).swarm_id.hex()


def choose(ready: Iterable[OpenRun], begun: Iterable[OpenRun], memory: int, disk: int) -> OpenRun | None:
    """Of the runs that fit, one that this machine has joined before, or else the one that it helps most.

    memory, disk: free bytes.
    """
    earlier = {run.id for run in begun}
    fitting = [run for run in ready if run.memory_bytes <= memory and (run.disk_bytes <= disk or run.id in earlier)]
    return max(fitting, key=lambda run: (run.id in earlier, run.hours_saved), default=None)


def room_missing(runs: Iterable[OpenRun], memory: int, disk: int) -> str:
    """What the user has to free for the run that comes closest to fitting."""
    smallest = min(runs, key=lambda each: max(each.memory_bytes - memory, 0) + max(each.disk_bytes - disk, 0))
    lacks = {"memory": smallest.memory_bytes - memory, "disk space": smallest.disk_bytes - disk}
    return " and ".join(f"free {size / 1e9:.1f} GB of {what}" for what, size in lacks.items() if size > 0)


class RunStore:
    """A volunteer's runs on disk: ID/ with the node's own files, ID.json with what we know of it, and ID.log."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def path_of(self, run: OpenRun) -> Path:
        return self.path / run.id

    def show_title(self, run: OpenRun) -> None:
        """On the board, as the run's note: its name is only an id."""
        with contextlib.suppress(OSError):
            if not marks(self.path_of(run)).get("note"):
                mark(self.path_of(run), note=run.title)

    def forget_unless_trained(self, run: OpenRun) -> None:
        if not RunFolder(self.path_of(run)).checkpoints.paths():
            shutil.rmtree(self.path_of(run), ignore_errors=True)

    def forget_ways_in(self, run: OpenRun) -> None:
        """A node keeps --meet, --open-port and --listen over a restart, but only the volunteer's present ones count."""
        folder = RunFolder(self.path_of(run))
        with contextlib.suppress(SpecError):  # the node says itself what is wrong with its folder
            if self.has_joined(run) and (kept := folder.notes().get("node")):
                listen = kept.get("listen", "")  # others know this port
                listen = listen if listen.startswith("tcp://*:") else "tcp://*:0"
                folder.note(node=kept | {"meet": [], "open_port": None, "listen": listen})

    def has_joined(self, run: OpenRun) -> bool:
        return (self.path_of(run) / "run.json").is_file()

    def keep(self, run: OpenRun, source: str, *, is_over: bool = False) -> None:
        """Remember a run, without its ticket: that is a password, and the run's own folder replaces it.

        source: `source_of` the address where it was found. Raises SpecError.
        """
        known = asdict(run) | {"ticket": "", "is_over": is_over, "source": source}
        path = self.path / f"{run.id}.json"
        with writing_to(path, "make room there"):
            write_atomically(path, strict_json(known).encode(), mode=0o600)

    def begun(self, source: str) -> list[OpenRun]:
        """The runs from this source that this machine has joined before, the latest first."""
        found = []
        for path in sorted(self.path.glob("*.json"), key=lambda path: path.stat().st_mtime, reverse=True):
            with contextlib.suppress(OSError, ValueError, TypeError, LookupError, AttributeError):  # damaged
                known = json.loads(path.read_text(encoding="utf-8"))
                if known.pop("source") == source:
                    found.append(OpenRun(**known))
        return [run for run in found if self.has_joined(run)]
