"""Plots the measured cells of the `bandwidth` benchmark: model quality against the bits that were actually sent."""

from __future__ import annotations

import statistics
from typing import TYPE_CHECKING

import numpy as np

from harness.plots import sheet
from harness.tables.catalog import BANDWIDTH, ON_A_BUDGET
from harness.tables.documents import values

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

TASKS = {"text": ("Transformer", "held-out loss (lower is better)"), "convnet": ("Convnet", "accuracy, %")}
REFERENCES = {"alone": ("one machine", "--"), "all-reduce": ("all-reduce, at 48 bits", ":")}
BITS_SHOWN = (0.003, 2.0)  # the x axis covers at least this range


def figure() -> Figure:
    """Draw one panel per task and data split. Points are medians over seeds, and bars and bands are their ranges."""
    picture, panels = sheet(2, len(TASKS), width=9.2, height=7.4)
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
    drawn = {label: each for panel in panels for each, label in zip(*panel.get_legend_handles_labels(), strict=True)}
    if drawn:
        picture.legend(drawn.values(), drawn, loc="outside lower center", ncols=len(drawn))
    return picture


def _cells(task: str, method: str, column: str) -> list[list[float]]:
    """Return a column's values, one per seed, for each budget at which the method has been measured."""
    lines = [line for line, case in BANDWIDTH.lines.items() if (case["task"], case["method"]) == (task, method)]
    cells = [values(BANDWIDTH, line, column) for line in lines]
    return [cell for cell in cells if cell]


def _with_range(cells: list[list[float]]) -> tuple[np.ndarray, np.ndarray]:
    """Return the medians, and how far the ranges reach below and above them."""
    low, median, high = (np.array([of(cell) for cell in cells]) for of in (min, statistics.median, max))
    return median, np.array([median - low, high - median])


def _draw_methods(panel: Axes, task: str, split: str) -> None:
    for number, (method, label) in enumerate(ON_A_BUDGET.items()):
        if qualities := _cells(task, method, f"{split}, loss or %"):
            x, x_range = _with_range(_cells(task, method, f"{split}, bits"))
            y, y_range = _with_range(qualities)
            style = {"color": f"C{number}", "linewidth": 2.4 if method.startswith("gossip") else 1.2}
            panel.errorbar(x, y, y_range, x_range, marker="osD^v"[number], elinewidth=1, label=label, **style)


def _draw_references(panel: Axes, task: str, split: str) -> None:
    """Draw the results of one machine and of all-reduce as horizontal lines.

    With non-IID data, one machine is so far behind that its line would flatten all curves. It is shown as text instead.
    """
    for method, (label, style) in REFERENCES.items():
        for found in _cells(task, method, f"{split if method == 'alone' else 'IID'}, loss or %"):
            if (method, split) == ("alone", "non-IID"):
                panel.set_title(f"{label}: {statistics.median(found):#.4g}", loc="right", weight="normal", size=8)
            else:
                panel.axhline(statistics.median(found), linestyle=style, linewidth=1, color="0.4", label=label)
                panel.axhspan(min(found), max(found), color="0.4", alpha=0.12, linewidth=0)
