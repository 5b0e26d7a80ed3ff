"""Plots accuracy against bytes sent, with one curve for each family of training methods."""

import re
import textwrap
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from harness.plots import new_figure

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
}


def figure(rows_by_setup: dict[str, list[Row]]) -> Figure:
    """Plot accuracy against MB sent per node, with one panel for each setup.

    Args:
        rows_by_setup: Each method's "method", "accuracy_mean" (0 to 1) and "bytes_per_node", by the panel's title.
    """
    fig, panels = new_figure(len(rows_by_setup), width=4.6 * len(rows_by_setup), height=3.8)
    for panel, (setup, rows) in zip(panels, rows_by_setup.items(), strict=True):
        _draw(panel, rows)
        panel.set_title(textwrap.fill(setup, 60))
        panel.set_xlabel("MB sent per node")
    panels[0].set_ylabel("test accuracy, mean of all nodes, %")
    panels[0].legend(loc="center right")
    return fig


def _draw(panel: Axes, rows: Sequence[Row]) -> None:
    panel.set_xscale("log")
    panel.xaxis.set_major_formatter("{x:g}")
    isolated_accuracies = [100 * row["accuracy_mean"] for row in rows if row["method"] == "none"]
    method_accuracies = [100 * row["accuracy_mean"] for row in rows if row["method"] != "none"]
    for number, (family, label) in enumerate(FAMILIES.items()):
        points = sorted(
            (row["bytes_per_node"] / 1e6, 100 * row["accuracy_mean"])
            for row in rows
            if re.fullmatch(family, row["method"])
        )
        if points:
            megabytes, accuracies = zip(*points, strict=True)
            width = 2.4 if label == "gossip" else 1.2
            panel.plot(megabytes, accuracies, marker="o", color=f"C{number}", linewidth=width, label=label)
    low = min(method_accuracies)
    high = max(method_accuracies)
    if isolated_accuracies and isolated_accuracies[0] > low - (high - low):
        low = min(low, isolated_accuracies[0])
        panel.axhline(isolated_accuracies[0], linestyle="--", linewidth=1, color="0.5", label="alone")
    elif isolated_accuracies:
        panel.text(
            0.02, 0.02, f"alone: {isolated_accuracies[0]:.1f} %", transform=panel.transAxes, fontsize=8, color="0.5"
        )
    panel.set_ylim(low - 0.15 * (high - low) - 0.1, high + 0.1 * (high - low) + 0.1)
