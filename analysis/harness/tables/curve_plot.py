"""Plots the learning curves that are stored with a benchmark's results. A stored *row* is the result of one run."""

from typing import TYPE_CHECKING

from harness.plots import new_figure
from harness.tables import rows
from harness.tables.benchmark import Benchmark

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def figure(benchmark: Benchmark, title: str, xlabel: str, ylabel: str) -> Figure:
    """Draw the learning curve of each run that the benchmark's table reports, labelled by its line in that table."""
    fig, (panel,) = new_figure(width=7.2)
    stored_rows = rows.read(benchmark.name)
    for label, case in benchmark.lines.items():
        for row in benchmark.reported_rows(case, stored_rows):
            panel.plot(*zip(*row.curve, strict=True), marker=".", label=label)
    panel.set(title=title, xlabel=xlabel, ylabel=ylabel)
    fig.legend(loc="outside right center")
    return fig
