"""Reads the folders of finished training runs."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from typing import Any

from gossip.errors import GossipError
from gossip.node.history import Event
from gossip.node.observe import read_events
from gossip.node.record import Record
from gossip.node.swarm_curves import SwarmCurves
from gossip.node.timeline import Moment, moments_of
from gossip.swarm.description import RunDescription
from gossip.util.text import decode
from gossip.util.toml import parse_toml
from harness.cli import Argument


@dataclass(frozen=True, slots=True)
class Run:
    """A finished run of the built-in trainer, or of a user's program.

    `spec` holds the values of its experiment file, or else the table "program" with what the program's run recorded.
    `result` is the summary that `--json` prints. The run of a member's folder or of a collected deployment has a
    `record` of all members, and only their results in `events`.
    """

    name: str
    folder: Path
    spec: dict[str, Any]
    result: dict[str, Any]
    events: list[Event] = field(repr=False)
    curves: SwarmCurves = field(repr=False)  # read at once, since a simulation's folder may be temporary
    record: Record | None = field(default=None, repr=False)

    @property
    def is_program(self) -> bool:
        return "program" in self.spec

    @property
    def unit(self) -> str:
        """What the `samples` of its events and moments count: a program knows only its optimizer's steps."""
        return "steps" if self.is_program else "samples"

    @property
    def moments(self) -> list[Moment]:
        """The learning curve: accuracy, samples, seconds and bytes after each round of evaluations."""
        return self.curve("accuracy")

    def curve(self, metric: str) -> list[Moment]:
        """Return the curve of "accuracy", "held_out_loss" or "loss". Each point's `accuracy_mean` holds the mean."""
        if self.record is None and metric != "loss":
            return moments_of(self.events, metric)
        curves = self.curves
        seconds = curves.times(metric)
        totals = ([round(total) for total in curves.total(counter, seconds)] for counter in ("samples", "bytes_sent"))
        points = zip(
            seconds.tolist(), *totals, curves.mean(metric, seconds), curves.lowest(metric, seconds), strict=True
        )
        return [Moment(*point) for point in points if point[-1] is not None]

    @property
    def names(self) -> dict[str, str]:
        """The nodes' names, by the key prefixes under which their peers know them."""
        if self.record is not None:
            return {node.key: node.name for node in self.record.history.nodes.values()}
        return {event["key"]: event["node"] for event in self.events if "key" in event}

    @property
    def outcomes(self) -> list[Event]:
        """The latest `finished` event of each node. A restarted node has written several."""
        return list({event["node"]: event for event in self.events if event["event"] == "finished"}.values())


def read_run(path: str | Path, name: str = "") -> Run:
    """Load a finished run.

    Args:
        path: As for `gossip.open_run`.
        name: The name to show. By default it is derived from the folder.

    Raises:
        GossipError: If there is no such run, or it has neither a result nor a curve yet.
    """
    record = Record.open(path)
    folder, notes = record.folders[0], record.notes
    if "result" not in notes and not (folder.events.exists() and record.curves.moments()):
        raise GossipError(f"{record.path}: this run has no result: it is still running, or was interrupted")
    description = folder.description()
    if description.is_program:  # up to version 0.8.0 it also has a spec.toml, of defaults that it did not use
        spec = {"program": _program_settings(description) | notes.get("program", {})}
    else:
        spec = parse_toml(decode((folder.path / "spec.toml").read_bytes()))
    if record.has_swarm_result:
        events = list(read_events(folder.events))
        return Run(name or record.name, folder.path, spec, record.result(), events, record.curves)
    results = [node.result | {"node": node.name} for node in record.history.nodes.values() if node.result]
    result = _with_traffic(record.result(), results)
    return Run(name or record.name, folder.path, spec, result, results, record.curves, record)


def read_runs(paths: Sequence[str]) -> list[Run]:
    """Load several runs with `read_run`. Runs whose names collide are named by their paths."""
    runs = [read_run(path) for path in paths]
    names = [run.name for run in runs]
    return [
        run if names.count(run.name) == 1 else replace(run, name=path) for path, run in zip(paths, runs, strict=True)
    ]


def _program_settings(description: RunDescription) -> dict[str, Any]:
    """Return what all members of a program's run share. The model is named by a digest of its tensors' shapes."""
    digest = sha256("\n".join(description.layout).encode()).hexdigest()[:6]
    return {"steps": description.length, "scaling": description.scaling, "model": digest}


def _with_traffic(result: dict[str, Any], own_results: Sequence[Event]) -> dict[str, Any]:
    """Add up the breakdowns that members have written at their ends. Of the others, only the total is known."""
    totals: dict[str, dict[str, Counter[str]]] = {}
    for key in ("bytes_by_kind", "lz4_gain_by_kind"):
        totals[key] = defaultdict(Counter)
        for own in own_results:
            for kind, counts in own.get(key, {}).items():
                totals[key][kind].update(counts)
    kinds = totals["bytes_by_kind"]
    rest = {way: result[f"bytes_{way}"] - sum(counts[way] for counts in kinds.values()) for way in ("sent", "received")}
    if rest["sent"] > 0:
        kinds["unsorted"] = Counter(rest)
    return result | {key: {kind: dict(counts) for kind, counts in sums.items()} for key, sums in totals.items()}


RUNS_ARGUMENT = Argument(
    text="a run's folder, its name under runs/, or a collected deployment", nargs="+", metavar="RUN"
)
