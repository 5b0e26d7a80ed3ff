"""What does accuracy cost in bytes? Rows of bytes_to_accuracy.py as a table and a picture.

    python analysis/frontier.py analysis/results/iid.json analysis/results/dirichlet.json [--out frontier.png]
        [--markdown]

Rows are compared within a world: the same model, data split, number of nodes and conditions. The picture has a panel
for each world in which several methods were played. A line joins the results of one family of methods, from frequent
exchanges to rare ones. The dashed line is the accuracy of nodes that send nothing; where it is far below, a note says
it. The column "times" says how many times fewer bytes a method sends than the one that sends most, which is all-reduce
where it was played.
"""

from __future__ import annotations

import argparse
import json
import re
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lab import main_of, picture_file, save, sheet, table

from gossip.errors import SpecError
from gossip.util.text import decode

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Row = dict[str, Any]
FAMILIES = {  # pattern of a method's name -> label
    r"gossip": "gossip",
    r"local-sgd-H\d+": "local SGD",
    r"fp32-pairs-H\d+": "pairs, fp32",
    r"allreduce": "all-reduce",
    r"choco-sign-H\d+": "CHOCO-SGD, signs",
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
    pinned = f" H{row['every_steps']} f{row['blocks']}" if row["every_steps"] not in (None, "auto") else ""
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


def in_words(row: Row) -> str:
    """The method in words: "fp32 pairs, H = 8, with momentum"."""
    if row["method"] == "gossip":
        pinned = row["every_steps"] != "auto"
        how = (
            f"{100 * row['blocks']:g} % of the model every {row['every_steps']} steps" if pinned else "default settings"
        )
        return f"**gossip, {how}**"
    family, _, rest = str(row["method"]).partition("-H")
    every, _, momentum = rest.partition("-")
    words = {
        "allreduce": "all-reduce, every step",
        "none": "nothing sent",
        "local-sgd": "local SGD",
        "fp32-pairs": "fp32 pairs",
        "choco-sign": "CHOCO-SGD, signs",
    }
    return words.get(family, family) + (f", H = {every}" if every else "") + (", with momentum" if momentum else "")


def markdown(world: str, rows: Sequence[Row]) -> str:
    """A table for a document; the most accurate method comes first."""
    most = max(row["bytes_per_node"] for row in rows)
    found = [f"| {world} | accuracy | worst node | MB per node | times fewer bytes |", "|---|---|---|---|---|"]
    for row in sorted(rows, key=lambda row: -row["accuracy_mean"]):
        megabytes, strong = row["bytes_per_node"] / 1e6, "**" if row["method"] == "gossip" else ""
        times = f"{most / megabytes / 1e6:,.0f}" if megabytes else ""
        mean, worst = (f"{100 * row[f'accuracy_{of}']:.2f} %" for of in ("mean", "min"))
        sent = f"{megabytes:,.0f}" if megabytes >= 100 else f"{megabytes:.3g}"
        found.append(f"| {in_words(row)} | {strong}{mean}{strong} | {worst} | {sent} | {times} |")
    return "\n".join(found)


def figure(rows: Sequence[Row]) -> Figure:
    """Accuracy over MB sent per node, a panel for each world."""
    found = {world: own for world, own in worlds(rows).items() if len({name_of(row) for row in own}) > 1}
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
    panels[0].legend(loc="lower right")
    return picture


def _draw(panel: Axes, rows: Sequence[Row]) -> None:
    panel.set_xscale("log")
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
            width = 2.4 if family == "gossip" else 1.2
            panel.plot(megabytes, accuracies, marker="o", color=f"C{number}", linewidth=width, label=label)
    low, high = min(reached), max(reached)
    if alone and alone[0] > low - (high - low):
        low = min(low, alone[0])
        panel.axhline(alone[0], linestyle="--", linewidth=1, color="0.5", label="alone")
    elif alone:
        panel.text(0.02, 0.02, f"alone: {alone[0]:.1f} %", transform=panel.transAxes, fontsize=8, color="0.5")
    panel.set_ylim(low - 0.15 * (high - low) - 0.1, high + 0.1 * (high - low) + 0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="+", type=Path, metavar="ROWS.json")
    parser.add_argument("--out", type=picture_file, help="draw it: a .png, .svg or .pdf")
    parser.add_argument("--markdown", action="store_true", help="tables as RESULTS.md has them")
    options = parser.parse_args()
    rows = read_rows(options.rows)
    columns = ("method", "accuracy", "worst node", "spread", "MB per node", "times", "rate")
    for world, own in worlds(rows).items():
        plain = f"{world}\n\n{table(columns, lines(own))}"
        print(f"\n{markdown(world, own) if options.markdown else plain}")
    if options.out:
        save(figure(rows), options.out)


if __name__ == "__main__":
    main_of(main)
