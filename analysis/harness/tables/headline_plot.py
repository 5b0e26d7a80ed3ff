"""Draws README's picture: the loss and the time of `small-gpt` by the number of members, beside the best rival."""

import statistics
from collections.abc import Mapping
from typing import TYPE_CHECKING

from harness.plots import new_figure
from harness.tables import rows
from harness.tables.benchmark import Benchmark
from harness.tables.catalog import RECIPES, TIME_TO_LOSS

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

RECIPE = "small-gpt"
MEMBERS = 1, 2, 4, 8, 32


def _medians(table: Benchmark, figure: str, **case: object) -> dict[int, float]:
    """Return a figure's median for each number of members, over the reported runs that have these arguments."""
    runs: dict[int, list[float]] = {}
    for row in rows.read(table.name):
        if row.seed in table.seeds and (case | {"recipe": RECIPE}).items() <= row.case.items():
            runs.setdefault(row.case["members"], []).append(row.figures[figure])
    return {members: statistics.median(values) for members, values in runs.items()}


def _on_fast_link(figure: str) -> dict[int, float]:
    return _medians(TIME_TO_LOSS, figure, method="gossip", bits=0) | _medians(RECIPES, figure, method="gossip")


def _draw(panel: Axes, values: Mapping[int, float], label: str, color: str, style: str = "o-") -> None:
    members = sorted(values)
    panel.plot(members, [values[count] for count in members], style, color=color, ms=4, label=label)


def figure() -> Figure:
    """Draw the loss, and the time on a fast and on a slow link."""
    picture, (loss, fast, slow) = new_figure(3, width=10.0, height=3.1)
    alone = _medians(RECIPES, "loss", method="alone")
    _draw(loss, alone | _on_fast_link("loss"), "gossip", "C0")
    _draw(loss, alone | _medians(RECIPES, "loss", method="all-reduce"), "DDP, not tuned,\nsteps divided", "0.55")
    loss.set(title="The model, on a fast link", ylabel="held-out loss")
    tuned_ddp = [_medians(TIME_TO_LOSS, "time", method=method) for method in ("all-reduce", "adascale")]
    fastest = {count: min(times[count] for times in tuned_ddp if count in times) for count in set().union(*tuned_ddp)}
    _draw(fast, {1: 1.0} | _on_fast_link("time"), "gossip", "C0")
    _draw(fast, {1: 1.0} | fastest, "DDP, tuned, link takes no time", "C1")
    sparse = _medians(TIME_TO_LOSS, "time", method="sparse", overlaps=True, bits=0.125)
    _draw(slow, {1: 1.0} | _medians(TIME_TO_LOSS, "time", method="gossip", bits=0.125), "gossip", "C0", "o--")
    _draw(slow, {1: 1.0} | sparse, "SparseLoCo, tuned and overlapped", "C1", "o--")
    for panel, title in (fast, "Fast link"), (slow, "Slow link (0.125 bits)"):
        panel.set(title=title, ylabel="share of one machine's time", ylim=(0, 1.05))
    for panel in loss, fast, slow:
        panel.set(xscale="log", xlabel="members")
        panel.set_xticks(MEMBERS, map(str, MEMBERS))
        panel.minorticks_off()
        panel.legend(fontsize=8)
    return picture
