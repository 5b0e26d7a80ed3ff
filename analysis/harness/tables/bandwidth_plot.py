"""Plots the measured cells of the `bandwidth` benchmark: model quality against the bits that were actually sent.

A cell of the benchmark's table holds one value per seed. `BANDWIDTH.lines` maps each table row's label to its settings.
"""

from __future__ import annotations

import statistics
from typing import TYPE_CHECKING

import numpy as np

from harness.plots import new_figure
from harness.tables.catalog import BANDWIDTH, BUDGETED_METHODS
from harness.tables.documents import cell_values

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

TASKS = {"text": ("Transformer", "held-out loss (lower is better)"), "convnet": ("Convnet", "accuracy, %")}
REFERENCES = {"alone": ("one machine", "--"), "all-reduce": ("all-reduce, at 48 bits", ":")}
BITS_SHOWN = (0.003, 2.0)  # the x axis covers at least this range


def figure() -> Figure:
    """Draw one panel per task and data split. Points are medians over seeds, and bars and bands are their ranges."""
    fig, panels = new_figure(2, len(TASKS), width=9.2, height=7.4)
    for panel, (task, split) in zip(panels, [(t, s) for t in TASKS for s in ("IID", "non-IID")], strict=True):
        panel.set(title=f"{TASKS[task][0]}, {split}", xlabel="bits sent per parameter and step", ylabel=TASKS[task][1])
        panel.set_xscale("log")
        panel.xaxis.set_major_formatter("{x:g}")
        _draw_methods(panel, task, split)
        _draw_references(panel, task, split)
        if not panel.has_data():
            panel.text(0.5, 0.5, "not measured yet", transform=panel.transAxes, ha="center", color="0.5")
            panel.set_yticks([])
        low, high = panel.get_xlim() if panel.containers else BITS_SHOWN
        panel.set_xlim(min(low, BITS_SHOWN[0]), max(high, BITS_SHOWN[1]))
    legend_entries = {
        label: handle for panel in panels for handle, label in zip(*panel.get_legend_handles_labels(), strict=True)
    }
    if legend_entries:
        fig.legend(legend_entries.values(), legend_entries, loc="outside lower center", ncols=len(legend_entries))
    return fig


def _cells(task: str, method: str, column: str) -> list[list[float]]:
    """Return a column's values, one per seed, for each budget at which the method has been measured."""
    lines = [line for line, case in BANDWIDTH.lines.items() if (case["task"], case["method"]) == (task, method)]
    cells = [cell_values(BANDWIDTH, line, column) for line in lines]
    return [cell for cell in cells if cell]


def _medians_and_error_bars(cells: list[list[float]]) -> tuple[np.ndarray, np.ndarray]:
    """Return the medians, and how far the ranges reach below and above them."""
    low, median, high = (np.array([statistic(cell) for cell in cells]) for statistic in (min, statistics.median, max))
    return median, np.array([median - low, high - median])


def _draw_methods(panel: Axes, task: str, split: str) -> None:
    for number, (method, label) in enumerate(BUDGETED_METHODS.items()):
        if qualities := _cells(task, method, f"{split}, loss or %"):
            x, x_range = _medians_and_error_bars(_cells(task, method, f"{split}, bits"))
            y, y_range = _medians_and_error_bars(qualities)
            order = np.argsort(x)  # a larger budget does not always lead to more bits
            x, y, x_range, y_range = (values[..., order] for values in (x, y, x_range, y_range))
            style = {"color": f"C{number}", "linewidth": 2.4 if method.startswith("gossip") else 1.2}
            panel.errorbar(x, y, y_range, x_range, marker="osD^v"[number], elinewidth=1, label=label, **style)


def _draw_references(panel: Axes, task: str, split: str) -> None:
    """Draw the results of one machine and of all-reduce as horizontal lines.

    With non-IID data, one machine is so far behind that its line would flatten all curves. It is shown as text instead.
    """
    for method, (label, style) in REFERENCES.items():
        for qualities_by_seed in _cells(task, method, f"{split if method == 'alone' else 'IID'}, loss or %"):
            if (method, split) == ("alone", "non-IID"):
                panel.set_title(
                    f"{label}: {statistics.median(qualities_by_seed):#.4g}", loc="right", weight="normal", size=8
                )
            else:
                panel.axhline(
                    statistics.median(qualities_by_seed), linestyle=style, linewidth=1, color="0.4", label=label
                )
                panel.axhspan(min(qualities_by_seed), max(qualities_by_seed), color="0.4", alpha=0.12, linewidth=0)
