"""Opens the record of a whole swarm: from one member's folder, or from a folder that holds those of several."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from gossip.errors import SpecError
from gossip.node.folder import RunFolder
from gossip.node.history import NodeHistory, RunHistory, older_files, result_accuracy
from gossip.node.merging import merged
from gossip.node.swarm_curves import SwarmCurves, value_of

# Where members' folders are: in a run on one machine, and in what `gossip deploy collect` has written.
MEMBER_FOLDERS = ("nodes/*", "n[0-9]*", "n[0-9]*/gossip-run", "n[0-9]*/run")
# Once this much is read, the other members' own logs are skipped: each log has all members, only less densely.
READ_BYTES_MAX = 12 << 20
# What `Record.members` has of each member's latest figures.
MEMBER_FIELDS = ("samples", "loss", "worth", "bytes_sent", "bytes_received", "exchanges", "exchanges_failed")


@dataclass(frozen=True)
class Record:
    """What is known of a run, which may still go on. `folders` are the run folders at and below `path`."""

    path: Path
    folders: tuple[RunFolder, ...]

    @classmethod
    def open(cls, path: str | Path) -> Record:
        """Find a run by its folder, or by its name under runs/. Raises SpecError if there is none."""
        for candidate in (Path(path), Path("runs") / path):
            if _holds_run(candidate):
                break
            if members := _member_folders(candidate):
                return cls(candidate, members)
        run = RunFolder.open(path)
        return cls(run.path, (run, *_member_folders(run.path)))

    @property
    def name(self) -> str:
        """The folder's name, such as "mnist", or "mnist/n0" for one member's folder in that run."""
        path = self.path.resolve()
        if path.parent.name == "nodes":
            return f"{path.parents[1].name}/{path.name}"
        return path.name

    @cached_property
    def notes(self) -> dict[str, Any]:
        """The content of the first run.json. Raises SpecError."""
        return self.folders[0].notes()

    @cached_property
    def history(self) -> RunHistory:
        """Every member's history, once. Raises GossipError if no log can be read."""
        logs = [folder for folder in self.folders if folder.events.exists()] or [self.folders[0]]
        logs.sort(key=lambda folder: (folder.path != self.path, -_log_bytes(folder)))
        histories, read_bytes = {}, 0
        for folder in logs:
            histories[folder] = folder.history()
            if (read_bytes := read_bytes + _log_bytes(folder)) > READ_BYTES_MAX:
                break
        read = [folder for folder in self.folders if folder in histories]
        labels = ["".join(folder.path.relative_to(self.path).parts[:1]) for folder in read]
        return merged([histories[folder] for folder in read], labels)

    @cached_property
    def curves(self) -> SwarmCurves:
        return SwarmCurves(self.history)

    def members(self) -> list[dict[str, Any]]:
        """Return a record for each member, with its latest figures. What is unknown is None."""
        return [
            {
                "id": node.name,
                "key": node.key,
                "end": node.end or None,
                "is_reported": node.is_reported,
                "steps": node.metrics.get("step"),
                "accuracy": node.metrics.get("accuracy"),
                "held_out_loss": next(_held_out_losses(node), None),
                "is_loss_finite": node.is_loss_finite,
                **{name: node.metrics.get(name) for name in MEMBER_FIELDS},
            }
            for node in self.history.nodes.values()
        ]

    @property
    def has_swarm_result(self) -> bool:
        """Whether a launcher or the simulator has stored a result that covers all nodes."""
        stored = self.notes.get("result")
        return isinstance(stored, dict) and "nodes" in stored

    def result(self) -> dict[str, Any]:
        """Return the result of the whole swarm: the stored one, or else the first member's with everybody's figures."""
        stored = self.notes.get("result")
        own = stored if isinstance(stored, dict) else {}
        if self.has_swarm_result:
            return own
        members = self.members()
        present = [member for member in members if member["end"] in (None, "finished", "cut off")] or members
        accuracies = [member["accuracy"] for member in present if member["accuracy"] is not None]
        losses = [member["held_out_loss"] for member in present if member["held_out_loss"] is not None]
        seconds = float(self.curves.seconds_at(self.history.last))
        return own | {
            "nodes": members,
            "seconds": round(seconds, 3),
            "samples": sum(member["samples"] or 0 for member in members),
            "bytes_sent": sum(member["bytes_sent"] or 0 for member in members),
            "bytes_received": sum(member["bytes_received"] or 0 for member in members),
            "accuracy_mean": sum(accuracies) / len(accuracies) if accuracies else result_accuracy(own),
            "accuracy_min": min(accuracies, default=result_accuracy(own)),
            "loss_mean": sum(losses) / len(losses) if losses else None,
        }


def unique_names(records: Sequence[Record]) -> list[str]:
    """Return the runs' names. Runs whose names collide are named by their paths."""
    names = [record.name for record in records]
    return [name if names.count(name) == 1 else str(record.path) for name, record in zip(names, records, strict=True)]


def _held_out_losses(node: NodeHistory) -> Iterator[float]:
    return (loss for point in reversed(node.points) if (loss := value_of("held_out_loss", point)) is not None)


def _holds_run(path: Path) -> bool:
    try:
        RunFolder.open(path.absolute())
    except SpecError:
        return False
    return True


def _member_folders(path: Path) -> tuple[RunFolder, ...]:
    try:
        found = [file.parent for pattern in MEMBER_FOLDERS for file in path.glob(f"{pattern}/run.json")]
    except OSError:  # the name is too long
        return ()
    return tuple(map(RunFolder, sorted(found, key=lambda folder: (len(str(folder)), folder))))


def _log_bytes(folder: RunFolder) -> int:
    return sum(file.stat().st_size for file in (folder.events, *older_files(folder.events)) if file.exists())
