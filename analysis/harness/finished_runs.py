"""Reads the folders of finished runs, and draws pictures. Only pictures need matplotlib."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from gossip.errors import GossipError
from gossip.history import accuracy_of
from gossip.observe import Event, read_events
from gossip.runs import RunFolder
from gossip.runs.timeline import Moment, moments_of
from gossip.util.text import decode, parse_toml
from harness.cli import Argument


@dataclass(frozen=True, slots=True)
class Run:
    """A run that has ended. spec: the values of its experiment file. result: what `--json` printed."""

    name: str
    folder: Path
    spec: dict[str, Any]
    result: dict[str, Any]
    events: list[Event] = field(repr=False)

    @property
    def moments(self) -> list[Moment]:
        return moments_of(self.events)

    @property
    def outcomes(self) -> list[Event]:
        """The `finished` event of each node; the last one of a node that was started again."""
        return list({event["node"]: event for event in self.events if event["event"] == "finished"}.values())


def read_run(path: str | Path, name: str = "") -> Run:
    """A run by its folder, or by its name under runs/. Raises GossipError where there is none, or no result yet."""
    folder = RunFolder.open(path)
    result = folder.notes().get("result")
    if not isinstance(result, dict):
        raise GossipError(f"{folder.path}: this run has no result: it goes on, or was cut short")
    spec = parse_toml(decode((folder.path / "spec.toml").read_bytes()))
    events = list(read_events(folder.events))
    if "nodes" not in result:
        result = _as_of_a_swarm(result, events)
    own = folder.path.resolve().name  # of a launcher's node: n0, say
    return Run(name or (own if own == folder.name else f"{folder.name}/{own}"), folder.path, spec, result, events)


def read_runs(paths: Sequence[str]) -> list[Run]:
    """Several runs. Those that would have the same name are named by their paths. Raises as `read_run` does."""
    runs = [read_run(path) for path in paths]
    names = [run.name for run in runs]
    return [
        run if names.count(run.name) == 1 else replace(run, name=path) for path, run in zip(paths, runs, strict=True)
    ]


def _as_of_a_swarm(result: dict[str, Any], events: Iterable[Event]) -> dict[str, Any]:
    """The result of `gossip node`, which knows one node only, with the keys that a swarm's result has."""
    accuracy = accuracy_of(result)
    moments = moments_of(events)
    whole = {"accuracy_min": accuracy, "accuracy_mean": accuracy, "accuracy_of_mean_model": None}
    return result | whole | {"nodes": [result], "seconds": moments[-1].seconds if moments else 0.0}


RUNS = Argument(text="a run's folder, or its name under runs/", nargs="+", metavar="RUN")
