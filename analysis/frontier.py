"""What does accuracy cost in bytes? Rows of bytes_to_accuracy.py as a table and a picture.

    python analysis/frontier.py ROWS.json ... [--out frontier.png] [--markdown]

Rows are compared within a world: the same model, data split, number of nodes and conditions. The picture has a panel
for each world in which several methods were played. A line joins the results of one family of methods, from frequent
exchanges to rare ones. The dashed line is the accuracy of nodes that send nothing; where it is far below, a note says
it. The column "times" says how many times fewer bytes a method sends than the one that sends most, which is all-reduce
where it was played.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lab import OUT, save, sheet
from script import Argument, ArgumentParser, Option, main_of, markdown, table

from gossip.errors import SpecError
from gossip.util.text import decode

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Row = dict[str, Any]
FAMILIES = {  # pattern of a method's name -> label
    r"gossip.*": "gossip",
    r"local-sgd4-H\d+": "local SGD, 4 bits",
    r"diloco4-H\d+": "DiLoCo, 4 bits",
    r"allreduce": "all-reduce, float32",
    r"choco-sign-H\d+": "CHOCO-SGD, signs",
    r"local-sgd-H\d+": "local SGD, float32",
    r"fp32-pairs-H\d+": "pairs, float32",
    r"fp32-pairs-H\d+-m": "pairs, with momentum",
}
PANELS = 3  # side by side
USUAL = {"delay_steps": 1.0, "loss": 0.0, "replaced": 0.0, "speed_spread": 4.0, "optimizer": "sgd"}


def read_rows(paths: Sequence[Path]) -> list[Row]:
    """The rows of all files. Raises SpecError for a file without rows."""
    rows: list[Row] = []
    for path in paths:
        try:
            found = json.loads(decode(path.read_bytes()))["rows"]
            rows += [row for row in found if name_of(row) and row not in rows]  # files may have rows in common
        except (OSError, ValueError, KeyError, TypeError) as error:
            what = f"{type(error).__name__}: {error}"
            raise SpecError(f"{path}: expected what bench/bytes_to_accuracy.py --json prints ({what})") from error
    return rows


def name_of(row: Row) -> str:
    """The method, with its exchange settings where they were fixed: "gossip H32 f0.5"."""
    pinned = f" H{row['every_steps']} f{row['blocks']}" if row.get("every_steps") not in (None, "auto") else ""
    return row["method"] + pinned


def worlds(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """Rows by world; its name says what they have in common."""
    found: dict[str, list[Row]] = {}
    for row in rows:
        unusual = [f"{name.replace('_', ' ')} {row[name]}" for name, usual in USUAL.items() if row[name] != usual]
        world = [row["model"], row["split"], f"{row['nodes']} nodes", f"{row['steps']:,} steps", *unusual]
        found.setdefault(", ".join(world), []).append(row)
    return found


def lines(rows: Sequence[Row]) -> Iterator[tuple[str, ...]]:
    """Table rows of one world; the method that sends most comes first."""
    most = max(row["bytes_per_node"] for row in rows)
    for row in sorted(rows, key=lambda row: -row["bytes_per_node"]):
        sent = row["bytes_per_node"]
        yield (
            name_of(row),
            f"{row['accuracy_mean']:.2%}",
            f"{row['accuracy_min']:.2%}",
            f"{row['accuracy_spread']:.2%}",
            f"{sent / 1e6:,.2f}",
            f"{most / sent:,.0f}" if sent else "-",
            str(row["learning_rate"]),
        )


def figure(by_world: dict[str, list[Row]]) -> Figure:
    """Accuracy over MB sent per node, a panel for each world."""
    found = {world: own for world, own in by_world.items() if len({name_of(row) for row in own}) > 1}
    if not found:
        raise SpecError("nothing to draw: expected rows of several methods in the same world")
    columns = min(PANELS, len(found))
    lines = -(-len(found) // columns)
    picture, panels = sheet(columns, lines, width=4.6 * columns, height=3.8 * lines)
    for panel in panels[len(found) :]:
        panel.remove()
    for panel, (world, own) in zip(panels, found.items(), strict=False):
        _draw(panel, own)
        panel.set_title(textwrap.fill(world, 60))
        panel.set_xlabel("MB sent per node")
    panels[0].set_ylabel("test accuracy, mean of all nodes, %")
    panels[0].legend(loc="center right")
    return picture


def _draw(panel: Axes, rows: Sequence[Row]) -> None:
    panel.set_xscale("log")
    panel.xaxis.set_major_formatter("{x:g}")
    alone = [100 * row["accuracy_mean"] for row in rows if row["method"] == "none"]
    reached = [100 * row["accuracy_mean"] for row in rows if row["method"] != "none"]
    for number, (family, label) in enumerate(FAMILIES.items()):
        own = sorted(
            (row["bytes_per_node"] / 1e6, 100 * row["accuracy_mean"])
            for row in rows
            if re.fullmatch(family, row["method"])
        )
        if own:
            megabytes, accuracies = zip(*own, strict=True)
            width = 2.4 if label == "gossip" else 1.2
            panel.plot(megabytes, accuracies, marker="o", color=f"C{number}", linewidth=width, label=label)
    low, high = min(reached), max(reached)
    if alone and alone[0] > low - (high - low):
        low = min(low, alone[0])
        panel.axhline(alone[0], linestyle="--", linewidth=1, color="0.5", label="alone")
    elif alone:
        panel.text(0.02, 0.02, f"alone: {alone[0]:.1f} %", transform=panel.transAxes, fontsize=8, color="0.5")
    panel.set_ylim(low - 0.15 * (high - low) - 0.1, high + 0.1 * (high - low) + 0.1)


def main() -> None:
    options = ArgumentParser(
        __doc__,
        rows=Argument(nargs="+", type=Path, metavar="ROWS.json"),
        out=OUT,
        markdown=Option(False, "print the tables as Markdown"),
    ).parse_args()
    found = worlds(read_rows(options.rows))
    columns = ("method", "accuracy", "worst node", "spread", "MB per node", "times", "rate")
    for world, own in found.items():
        print(f"\n{world}\n\n{(markdown if options.markdown else table)(columns, lines(own))}")
    if options.out:
        save(figure(found), options.out)


if __name__ == "__main__":
    main_of(main)
