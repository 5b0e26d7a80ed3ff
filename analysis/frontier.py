"""Shows the output of bytes_to_accuracy.py as tables and as a plot of accuracy against bytes sent.

    python analysis/frontier.py ROWS.json ... [--out frontier.png] [--markdown]

Rows are compared within a setup: the same model, data split, number of nodes and conditions. The plot has a panel for
each setup with several methods. A curve joins the results of one family of methods, from frequent to rare
communication. The dashed line is the accuracy without communication; a note replaces it if it is far below the rest.
The column "times" says how many times fewer bytes a method sends than the most expensive one, which is usually
all-reduce.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path

from gossip.errors import SpecError
from gossip.util.text import decode
from harness.cli import Argument, ArgumentParser, Option, markdown_table, run_script, text_table
from harness.plots import PLOT_OPTION, save_figure
from harness.tables.frontier_plot import Row, figure, method_label

DEFAULT_CONDITIONS = {"delay_steps": 1.0, "loss": 0.0, "replaced": 0.0, "speed_spread": 4.0, "optimizer": "sgd"}


def read_rows(paths: Sequence[Path]) -> list[Row]:
    """Return the rows of all files. Raises SpecError for a file without rows."""
    rows: list[Row] = []
    for path in paths:
        try:
            file_rows = json.loads(decode(path.read_bytes()))["rows"]
            rows += [row for row in file_rows if method_label(row) and row not in rows]  # files may have rows in common
        except (OSError, ValueError, KeyError, TypeError) as error:
            reason = f"{type(error).__name__}: {error}"
            raise SpecError(f"{path}: expected what bench/bytes_to_accuracy.py --json prints ({reason})") from error
    return rows


def group_by_setup(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """Group the rows by a description of their model, data split, size and non-default conditions."""
    rows_by_setup: dict[str, list[Row]] = {}
    for row in rows:
        non_defaults = [
            f"{name.replace('_', ' ')} {row[name]}"
            for name, default in DEFAULT_CONDITIONS.items()
            if row[name] != default
        ]
        setup = [row["model"], row["split"], f"{row['nodes']} nodes", f"{row['steps']:,} steps", *non_defaults]
        rows_by_setup.setdefault(", ".join(setup), []).append(row)
    return rows_by_setup


def table_rows(rows: Sequence[Row]) -> Iterator[tuple[str, ...]]:
    """Yield the formatted table rows of one setup, starting with the method that sends most."""
    bytes_max = max(row["bytes_per_node"] for row in rows)
    for row in sorted(rows, key=lambda row: -row["bytes_per_node"]):
        sent = row["bytes_per_node"]
        yield (
            method_label(row),
            f"{row['accuracy_mean']:.2%}",
            f"{row['accuracy_min']:.2%}",
            f"{row['accuracy_spread']:.2%}",
            f"{sent / 1e6:,.2f}",
            f"{bytes_max / sent:,.0f}" if sent else "-",
            str(row["learning_rate"]),
        )


def main() -> None:
    options = ArgumentParser(
        __doc__,
        rows=Argument(nargs="+", type=Path, metavar="ROWS.json"),
        out=PLOT_OPTION,
        markdown=Option(False, "print the tables as Markdown"),
    ).parse_args()
    rows_by_setup = group_by_setup(read_rows(options.rows))
    columns = ("method", "accuracy", "worst node", "spread", "MB per node", "times", "rate")
    for setup, setup_rows in rows_by_setup.items():
        format_table = markdown_table if options.markdown else text_table
        print(f"\n{setup}\n\n{format_table(columns, table_rows(setup_rows))}")
    if options.out:
        save_figure(figure(rows_by_setup), options.out)


if __name__ == "__main__":
    run_script(main)
