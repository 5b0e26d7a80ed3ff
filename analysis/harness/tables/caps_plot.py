"""Plots seconds against megabytes in the `race` benchmark, for gossip under upload caps and for the rivals."""

import math
import statistics
from typing import TYPE_CHECKING, Any

from harness.plots import new_figure
from harness.tables.catalog import CAPPED_SCENARIOS, RACE, RACE_CAPS, RACE_METHODS, RACE_SCENARIOS
from harness.tables.documents import cell_values

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

GOSSIP = "gossip, PyTorch"
RIVAL_MARKERS = "s^Dv"


def figure() -> Figure:
    """Draw a panel for each scenario. Dots are medians, and vertical lines are the ranges of the seconds."""
    from matplotlib.ticker import LogLocator, NullLocator

    fig, panels = new_figure(len(CAPPED_SCENARIOS), width=10.0, height=4.0)
    rivals = [method for method in RACE_METHODS if not method.startswith("gossip")]
    caps = {cap: f"{GOSSIP}, {cap}" for cap in RACE_CAPS} | {"no cap": GOSSIP}
    for panel, scenario in zip(panels, CAPPED_SCENARIOS, strict=True):
        points = {cap: _draw_point(panel, f"{scenario}: {line}", color="C0", marker="o") for cap, line in caps.items()}
        reached = {cap: point for cap, point in points.items() if point}
        if reached:
            panel.plot(*zip(*reached.values(), strict=True), "o-", color="C0", label="gossip, by cap in mbit/s")
        for cap, point in reached.items():
            side = {"xytext": (-4, -12), "ha": "right"} if cap in RACE_CAPS else {"xytext": (6, -10), "ha": "left"}
            panel.annotate(cap.removesuffix(" mbit/s"), point, textcoords="offset points", color="C0", size=9, **side)
        for rival, marker in zip(rivals, RIVAL_MARKERS, strict=True):
            _draw_point(panel, f"{scenario}: {rival}", color="0.45", marker=marker, label=rival)
        panel.set(title=RACE_SCENARIOS[scenario], xlabel="MB sent per host", xscale="log")
        panel.margins(x=0.1)
        panel.xaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), major_formatter="{x:g}", minor_locator=NullLocator())
    panels[1].sharey(panels[0])
    panels[0].set_ylim(0, 1.05 * max(panel.dataLim.ymax for panel in panels))
    panels[0].set_ylabel("seconds to the target accuracy")
    fig.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=1 + len(rivals))
    return fig


def _draw_point(panel: Axes, line: str, color: str, **style: Any) -> tuple[float, float] | None:
    """Draw a line of the table, and return its median MB and seconds, or None if most runs missed the target."""
    megabytes, seconds = (cell_values(RACE, line, column) for column in ("MB", "seconds"))
    if not seconds or math.isinf(statistics.median(seconds)):
        return None
    point = statistics.median(megabytes), statistics.median(seconds)
    panel.vlines(point[0], min(seconds), max(filter(math.isfinite, seconds)), color=color, linewidth=0.8)
    panel.plot(*point, linestyle="", color=color, **style)
    return point
