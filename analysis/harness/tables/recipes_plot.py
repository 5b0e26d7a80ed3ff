"""Plots the tables of untuned recipes, with a panel for each recipe. A dot is a median, and a line its range."""

import statistics
from collections.abc import Sequence
from typing import TYPE_CHECKING

from harness.plots import new_figure
from harness.tables.benchmark import Benchmark
from harness.tables.catalog import HARD_CASES, RECIPES, SCALING
from harness.tables.documents import cell_values

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# The recipes whose names end in these report a loss, and the others an accuracy.
LOSS_RECIPES = "gpt", "lora", "fine-tuning"


def _lines_by_recipe(benchmark: Benchmark) -> dict[str, list[str]]:
    lines: dict[str, list[str]] = {}
    for line, case in benchmark.lines.items():
        lines.setdefault(case["recipe"], []).append(line)
    return lines


def _draw(panel: Axes, cells: Sequence[list[float]], offset: float, style: str, label: str) -> None:
    positions = [number + offset for number, cell in enumerate(cells) if cell]
    cells = [cell for cell in cells if cell]
    (dots,) = panel.plot(positions, list(map(statistics.median, cells)), style, ms=4, label=label)
    panel.vlines(positions, list(map(min, cells)), list(map(max, cells)), color=dots.get_color(), linewidth=1)


def _unit(recipe: str) -> str:
    return "held-out loss" if recipe.endswith(LOSS_RECIPES) else "accuracy, %"


def by_machines() -> Figure:
    """Draw the quality that gossip and DDP reach, against the number of machines."""
    recipes = _lines_by_recipe(RECIPES)
    figure, panels = new_figure(len(recipes), width=15.0, height=3.0)
    for panel, (recipe, (alone, *lines)) in zip(panels, recipes.items(), strict=True):
        for offset, column in (-0.03, "gossip"), (0.03, "DDP"):
            cells = [cell_values(RECIPES, alone, "the recipe"), *(cell_values(RECIPES, line, column) for line in lines)]
            _draw(panel, cells, offset, "o-", column)
        panel.set_xticks(range(1 + len(lines)), [str(RECIPES.lines[line]["members"]) for line in (alone, *lines)])
        panel.set(title=recipe, ylabel=_unit(recipe), xlabel="machines")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=2)
    return figure


def by_case() -> Figure:
    """Draw the quality in each hard case, beside that of one machine."""
    figure, panels = new_figure(len(HARD_CASES), width=2.5 * len(HARD_CASES), height=3.8)
    for panel, (group, (recipe, cases)) in zip(panels, HARD_CASES.items(), strict=True):
        labels = ["one machine", *cases]
        cells = [cell_values(SCALING, f"{group}: {label}", "loss or accuracy") for label in labels]
        _draw(panel, cells, 0.0, "o", group)
        panel.axhline(statistics.median(cells[0]), color="grey", linewidth=0.7)
        panel.set_xticks(range(len(labels)), labels, rotation=45, ha="right", rotation_mode="anchor")
        panel.set(title=group.replace("`", ""), ylabel=_unit(recipe["recipe"]), xlim=(-0.5, len(labels) - 0.5))
    return figure
