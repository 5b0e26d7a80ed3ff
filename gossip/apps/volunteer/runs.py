"""Lists the runs that a volunteer can join, chooses one, and remembers the ones it has joined."""

import contextlib
import json
import re
import shutil
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

from gossip.apps.directory.choosing import DEFAULT_HELP_HOURS, hours_saved
from gossip.apps.directory.client import trainings
from gossip.errors import NetworkError, SpecError, writing_to
from gossip.node.folder import RunFolder
from gossip.node.listing import mark, marks
from gossip.swarm.net.tickets import parse_ticket
from gossip.util.atomic_files import write_atomically
from gossip.util.strict_json import strict_json
from gossip.util.units import format_bytes

NAME_MAX = 255  # the longest possible folder name; tickets are often longer


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenRun:
    """A run that this machine may join.

    Attributes:
        id: The swarm's id, 16 hex digits.
        ticket: The ticket to join with, or "" to resume with the members saved in the run's local folder.
    """

    id: str
    title: str
    ticket: str = ""
    memory_bytes: int = 0
    disk_bytes: int = 0
    hours_saved: float = 0.0  # how much earlier the run ends with this machine's help
    entry_id: str = ""  # the id of its directory entry
    experiment_sha256: str = ""  # the hash of the experiment that the owner signed
    is_over: bool = False  # the run has ended, or its owner has banned this machine


def available_runs(
    address: str,
    key: str = "",
    say: Callable[[str], None] | None = None,
    on_received: Callable[[int], object] = lambda count: None,
) -> list[OpenRun]:
    """Return the runs that a directory lists, or the single run of a ticket.

    Runs that require members to bring their own data are omitted.

    Args:
        address: A directory's URL or folder, or a ticket.
        key: The directory's access key.
        say: Called with a message for each rejected entry.
        on_received: Called with the size in bytes of each part of the download.

    Raises:
        GossipError: If the directory cannot be read, or the ticket is invalid.
    """
    if not is_directory(address):
        swarm = parse_ticket(address).swarm_id.hex()
        return [OpenRun(id=swarm, title=f"swarm {swarm[:8]}", ticket=address)]
    runs = []
    now = time.time()
    for entry in trainings(address, key, say, on_received=on_received):
        saving = hours_saved(entry, now, DEFAULT_HELP_HOURS)
        with contextlib.suppress(NetworkError):  # skip an entry with a damaged ticket
            if not entry.needs_own_data:  # overdue runs are included, since losing members can delay a run
                metadata = {name: getattr(entry, name) for name in ("title", "ticket", "memory_bytes", "disk_bytes")}
                swarm = parse_ticket(entry.ticket).swarm_id.hex()
                metadata |= {"entry_id": entry.id, "experiment_sha256": entry.experiment_sha256}
                runs.append(OpenRun(id=swarm, hours_saved=saving, **metadata))
    return runs


def is_directory(address: str) -> bool:
    """Whether this is a directory's address rather than a ticket."""
    return re.fullmatch(r"\S*[./:]\S*", address) is not None or (0 < len(address) < NAME_MAX and Path(address).is_dir())


def run_source_id(address: str) -> str:
    """Identify a source of runs without revealing secrets: a directory's address, or a ticket's swarm id."""
    return address.partition("?")[0] if is_directory(address) else parse_ticket(address).swarm_id.hex()


def choose(candidates: Iterable[OpenRun], joined_runs: Iterable[OpenRun], memory: int, disk: int) -> OpenRun | None:
    """Choose a run that fits this machine. Prefers a run joined before, then the run that would be shortened most.

    Args:
        candidates: The runs that can be joined now.
        joined_runs: The runs that this machine has joined before.
        memory: Free memory in bytes.
        disk: Free disk space in bytes.
    """
    joined_ids = {run.id for run in joined_runs}
    fitting = [
        run for run in candidates if run.memory_bytes <= memory and (run.disk_bytes <= disk or run.id in joined_ids)
    ]
    return max(fitting, key=lambda run: (run.id in joined_ids, run.hours_saved), default=None)


def describe_shortfall(runs: Iterable[OpenRun], memory: int, disk: int) -> str:
    """Return advice on how much memory or disk space to free for the run that comes closest to fitting."""
    smallest = min(runs, key=lambda run: max(run.memory_bytes - memory, 0) + max(run.disk_bytes - disk, 0))
    shortfalls = {"memory": smallest.memory_bytes - memory, "disk space": smallest.disk_bytes - disk}
    return " and ".join(f"free {format_bytes(size)} of {resource}" for resource, size in shortfalls.items() if size > 0)


class RunStore:
    """A volunteer's runs on disk. Each has the node's folder ID/, its metadata in ID.json, and ID.log."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def run_path(self, run: OpenRun) -> Path:
        return self.path / run.id

    def save_title_as_note(self, run: OpenRun) -> None:
        """Save the run's title as its note in the web dashboard, which would otherwise show only the run's id."""
        with contextlib.suppress(OSError):
            if not marks(self.run_path(run)).get("note"):
                mark(self.run_path(run), note=run.title)

    def delete_if_no_checkpoint(self, run: OpenRun) -> None:
        if not RunFolder(self.run_path(run)).checkpoints.paths():
            shutil.rmtree(self.run_path(run), ignore_errors=True)

    def reset_network_options(self, run: OpenRun) -> None:
        """Clear the node's saved --meet, --open-port and --listen, so that the volunteer's current options apply."""
        folder = RunFolder(self.run_path(run))
        with contextlib.suppress(SpecError):  # the node reports a damaged folder itself
            if self.has_joined(run) and (node_options := folder.notes().get("node")):
                # Keep an address on all interfaces, because peers know its port. Port 0 selects any free port.
                listen = node_options.get("listen", "")
                listen = listen if listen.startswith("tcp://*:") else "tcp://*:0"
                folder.note(node=node_options | {"meet": [], "open_port": None, "listen": listen})

    def has_joined(self, run: OpenRun) -> bool:
        return (self.run_path(run) / "run.json").is_file()

    def save(self, run: OpenRun, source: str, *, is_over: bool = False) -> None:
        """Save a run's metadata. The ticket is omitted: it is a secret, and resuming needs only the run's folder.

        Args:
            run: The run.
            source: The `run_source_id` of the address where it was found.
            is_over: Whether the run has ended, or its owner has banned this machine.

        Raises:
            SpecError: If the file cannot be written.
        """
        metadata = asdict(run) | {"ticket": "", "is_over": is_over, "source": source}
        path = self.path / f"{run.id}.json"
        with writing_to(path, "make room there"):
            write_atomically(path, strict_json(metadata).encode(), mode=0o600)

    def joined_runs(self, source: str) -> list[OpenRun]:
        """Return the runs from this source that this machine has joined before, latest first."""
        runs = []
        for path in sorted(self.path.glob("*.json"), key=lambda path: path.stat().st_mtime, reverse=True):
            with contextlib.suppress(OSError, ValueError, TypeError, LookupError, AttributeError):  # skip damaged files
                metadata = json.loads(path.read_text(encoding="utf-8"))
                if metadata.pop("source") == source:
                    runs.append(OpenRun(**metadata))
        return [run for run in runs if self.has_joined(run)]
