"""Plots the `race` benchmark: each method's seconds and megabytes to the target accuracy, in each scenario."""

import math
import statistics
from typing import TYPE_CHECKING

from harness.plots import new_figure
from harness.tables.catalog import RACE, RACE_METHODS, RACE_SCENARIOS
from harness.tables.documents import NOT_REACHED, cell_values

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

AXIS_LABELS = {"seconds": "seconds to the target accuracy", "MB": "MB sent per host"}


def figure() -> Figure:
    """Draw a column of panels for each scenario. Bars are medians, and lines are the ranges over the seeds."""
    fig, panels = new_figure(len(RACE_SCENARIOS), len(AXIS_LABELS), width=11.2, height=4.8)
    cells = [(column, scenario) for column in AXIS_LABELS for scenario in RACE_SCENARIOS]
    for panel, (column, scenario) in zip(panels, cells, strict=True):
        lines = {label: f"{scenario}: {label}" for label in RACE_METHODS}
        values = {label: cell_values(RACE, line, column) if line in RACE.lines else [] for label, line in lines.items()}
        _draw_bars(panel, values)
        position = panel.get_subplotspec()
        panel.set(xlabel=AXIS_LABELS[column], title=RACE_SCENARIOS[scenario] if position.is_first_row() else "")
        panel.tick_params(axis="y", labelleft=position.is_first_col(), length=0, labelcolor="0.1", labelsize=9)
    return fig


def _draw_bars(panel: Axes, measurements: dict[str, list[float]]) -> None:
    for y, (label, values) in enumerate(measurements.items()):
        if not values:
            panel.annotate("not measured", (0, y), (4, 0), textcoords="offset points", va="center", size=8)
            continue
        median = statistics.median(values)
        if math.isinf(median):
            text = NOT_REACHED
            text_x = 0.0
        else:
            text = f"{median:.1f}" + (
                f" ({NOT_REACHED} in {values.count(math.inf)} of {len(values)})" if math.inf in values else ""
            )
            text_x = max(filter(math.isfinite, values))
            panel.barh(y, median, 0.65, color="C0" if label.startswith("gossip") else "0.72")
            panel.hlines(y, min(values), text_x, color="0.15", linewidth=1)
        panel.annotate(text, (text_x, y), (4, 0), textcoords="offset points", va="center", size=8)
    panel.set_yticks(range(len(measurements)), list(measurements))
    panel.set(ylim=(len(measurements) - 0.5, -0.5), xlim=(0, 1.15 * panel.get_xlim()[1]))
    panel.grid(axis="y", visible=False)
