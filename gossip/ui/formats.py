"""Formats numbers and tables for a terminal."""

from collections.abc import Iterable, Sequence

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from rich.text import Text

from gossip.ui.streams import printable


def format_count(number: int, noun: str) -> str:
    """Format a count with its noun: "1 node", "2 nodes"."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


def format_rate(per_s: float) -> str:
    """Format a rate per second: "1,234", or "0.53" if it is small."""
    return f"{per_s:,.0f}" if per_s >= 10 or not per_s else f"{per_s:.2g}"


def format_percent(value: float | None) -> str:
    """Format a fraction as a percentage such as "97.1%", or None as "-"."""
    return "-" if value is None else f"{value:.1%}"


Cell = str | Text
TEXT_COLUMNS = ("host", "node", "name", "state", "end")  # left-aligned columns; the others hold numbers


def table_that_fits(
    title: str,
    columns: Sequence[str],
    rows: Iterable[Sequence[Cell]],
    drop_order: Sequence[str],
    console: Console,
    width: int,
) -> Table:
    """Build a table that fits the width by dropping whole columns, so that no number is truncated.

    Args:
        title: The table's title.
        columns: The column headers.
        rows: One cell per column in each row.
        drop_order: The columns that may be dropped, least important first.
        console: The console that measures the table.
        width: The available width in characters.
    """
    rows = list(rows)
    kept_columns = list(columns)
    for name in ("", *drop_order):
        kept_columns = [column for column in kept_columns if column != name]
        table = _table(title, kept_columns, [[row[columns.index(column)] for column in kept_columns] for row in rows])
        if console.measure(table, options=console.options.update(width=10_000)).maximum <= width:
            break
    return table


def _table(title: str, columns: Sequence[str], rows: Iterable[Sequence[Cell]]) -> Table:
    """Build a table whose cells are printed literally, so that square brackets are not read as markup."""
    table = Table(
        title=Text(title, style="bold"), title_justify="left", box=SIMPLE_HEAD, padding=(0, 0), show_edge=False
    )
    for name in columns:
        is_text = name in TEXT_COLUMNS
        table.add_column(
            Text(name), justify="left" if is_text else "right", no_wrap=True, style="bold" if name == "node" else ""
        )
    for row in rows:
        table.add_row(*(Text(printable(cell)) if isinstance(cell, str) else cell for cell in row))
    return table
