"""What the scripts of this folder share: reading runs, plain tables, pictures, and errors in one line.

A run is the folder that `gossip train`, `gossip simulate` or `gossip node` leaves. Only pictures need matplotlib, so it
is imported when the first one is drawn.
"""

from __future__ import annotations

import os
import sys
from argparse import ArgumentTypeError
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossip.errors import GossipError, MissingExtraError
from gossip.history import accuracy_of
from gossip.observe import Event, read_events
from gossip.runs import RunFolder
from gossip.runs.timeline import Moment, moments_of
from gossip.ui import streams
from gossip.util.text import decode, parse_toml

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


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


# -- Output ------------------------------------------------------------------------------------------


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Aligned text: the first column to the left, all others to the right."""
    lines = [list(columns), *([str(cell) for cell in row] for row in rows)]
    widths = [max(map(len, cells)) for cells in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(
        "  ".join([line[0].ljust(widths[0]), *map(str.rjust, line[1:], widths[1:])]).rstrip() for line in lines
    )


def main_of(command: Callable[[], None]) -> None:
    """Run a script's command. Errors that the user can correct end it with one line instead of a traceback."""
    streams.prepare()
    try:
        command()
        sys.stdout.flush()
    except BrokenPipeError:  # the reader of a pipe has closed it, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except (GossipError, OSError) as error:
        sys.exit(str(error))


def sheet(columns: int = 1, rows: int = 1, *, width: float = 9.0, height: float = 3.4) -> tuple[Figure, list[Axes]]:
    """An empty picture of width x height inches, and its panels row by row. "C0", "C1" ... are its colours.

    Raises MissingExtraError where matplotlib is not installed.
    """
    try:
        from matplotlib import style
        from matplotlib.figure import Figure
    except ModuleNotFoundError as error:
        raise MissingExtraError(
            "pictures need matplotlib, which is not installed: pip install 'gossip-sgd[analysis]'"
        ) from error
    style.use("gossip.plots")
    figure = Figure(figsize=(width, height))
    return figure, list(figure.subplots(rows, columns, squeeze=False).flat)


def picture_file(text: str) -> Path:
    """The value of --out: a file name that says which kind of picture. Raises ArgumentTypeError."""
    if Path(text).suffix not in (".png", ".svg", ".pdf"):
        raise ArgumentTypeError(f"{text!r}: expected the name of a .png, .svg or .pdf")
    return Path(text)


def save(figure: Figure, path: Path) -> None:
    """As PNG, SVG or PDF, by the file's name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=150)
    print(path)
