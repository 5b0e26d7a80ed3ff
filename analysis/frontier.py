"""Shows the output of bytes_to_accuracy.py as tables and as a plot of accuracy against bytes sent.

    python analysis/frontier.py ROWS.json ... [--out frontier.png] [--markdown]

Rows are compared within a setup: the same model, data split, number of nodes and conditions. The plot has a panel for
each setup with several methods. A curve joins the results of one family of methods, from frequent exchanges to rare
ones. The dashed line is the accuracy without communication; a note replaces it if it is far below the rest. The column
"times" says how many times fewer bytes a method sends than the most expensive one, which is usually all-reduce.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path

from gossip.errors import SpecError
from gossip.util.text import decode
from harness.cli import Argument, ArgumentParser, Option, main_of, markdown, table
from harness.plots import OUT, save
from harness.tables.frontier_plot import Row, figure, name_of

USUAL = {"delay_steps": 1.0, "loss": 0.0, "replaced": 0.0, "speed_spread": 4.0, "optimizer": "sgd"}


def read_rows(paths: Sequence[Path]) -> list[Row]:
    """Return the rows of all files. Raises SpecError for a file without rows."""
    rows: list[Row] = []
    for path in paths:
        try:
            found = json.loads(decode(path.read_bytes()))["rows"]
            rows += [row for row in found if name_of(row) and row not in rows]  # files may have rows in common
        except (OSError, ValueError, KeyError, TypeError) as error:
            what = f"{type(error).__name__}: {error}"
            raise SpecError(f"{path}: expected what bench/bytes_to_accuracy.py --json prints ({what})") from error
    return rows


def worlds(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """Group the rows by a description of their model, data split, size and non-default conditions."""
    found: dict[str, list[Row]] = {}
    for row in rows:
        unusual = [f"{name.replace('_', ' ')} {row[name]}" for name, usual in USUAL.items() if row[name] != usual]
        world = [row["model"], row["split"], f"{row['nodes']} nodes", f"{row['steps']:,} steps", *unusual]
        found.setdefault(", ".join(world), []).append(row)
    return found


def lines(rows: Sequence[Row]) -> Iterator[tuple[str, ...]]:
    """Yield the formatted table rows of one setup, starting with the method that sends most."""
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
        format_table = markdown if options.markdown else table
        print(f"\n{world}\n\n{format_table(columns, lines(own))}")
    if options.out:
        save(figure(found), options.out)


if __name__ == "__main__":
    main_of(main)
