"""Generates the tables of RESULTS.md, the headline results of README.md and their plot from the stored rows."""

from __future__ import annotations

import re
import statistics
from pathlib import Path
from typing import TYPE_CHECKING

from harness.cli import markdown_table
from harness.tables import frontier_plot, rows
from harness.tables.benchmark import Benchmark
from harness.tables.catalog import BENCHMARKS, BYTES, LARGE, NON_IID_CLASSES, PRETRAINED, SPEEDUP

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DOCUMENTS = (rows.CHECKOUT / "README.md", rows.CHECKOUT / "analysis" / "RESULTS.md")
BLOCK = re.compile(r"(<!-- generated: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


def cell_values(benchmark: Benchmark, line: str, column: str) -> list[float]:
    """Return a cell's metric for each seed."""
    stored_rows = rows.read(benchmark.name)
    figure = benchmark.columns[column].figure
    runs = benchmark.reported_rows(benchmark.case(line, column), stored_rows)
    return [row.figures[figure] if isinstance(figure, str) else figure(row, stored_rows) for row in runs]


def format_median(measurements: list[float], spec: str = ".1f", has_range: bool = True, unit: str = "") -> str:
    """Format the median and the range of some measurements, as in "95.4 (95.1 to 95.6)"."""
    if not measurements:
        return ""
    low, median, high = (format(statistic(measurements), spec) for statistic in (min, statistics.median, max))
    return median + unit + (f" ({low} to {high})" if has_range and low != high else "")


def cell(benchmark: Benchmark, line: str, column: str, unit: str = "") -> str:
    """Return the text of one table cell."""
    definition = benchmark.columns[column]
    return format_median(cell_values(benchmark, line, column), definition.spec, definition.has_range, unit)


def table(benchmark: Benchmark) -> str:
    """Return the benchmark's Markdown table, followed by the command, seeds, commit and machine that produced it."""
    stored_rows = rows.read(benchmark.name)
    kinds, commits, confirmed, machines = (
        " and ".join(sorted({getattr(row, name) for row in stored_rows} - {""}))
        for name in ("kind", "commit", "confirmed", "machine")
    )
    if confirmed:
        commits += f", one seed reproduced exactly at {confirmed}"
    lines = [[line, *(cell(benchmark, line, column) for column in benchmark.columns)] for line in benchmark.lines]
    origin = f"{kinds}; seeds {', '.join(map(str, benchmark.seeds))}; commit {commits}; {machines}."
    if not stored_rows:
        origin = "not measured yet."
    command = f"`python analysis/run.py {benchmark.name}`"
    return f"{markdown_table([benchmark.heading, *benchmark.columns], lines)}\n\n{command}: {origin}"


def headlines() -> str:
    """Return the Markdown table of headline results for README.md."""

    def accuracy_and_traffic(line: str) -> str:
        return f"{cell(BYTES, line, 'non-IID, %', ' %')} for {cell(BYTES, line, 'non-IID, MB', ' MB')}"

    def gap(*methods: str) -> str:
        """Format how far the best of `methods` is below training on pooled data, over all lines and seeds."""
        cells = [
            [cell_values(NON_IID_CLASSES, line, column) for column in ("pooled data", *methods)]
            for line in NON_IID_CLASSES.lines
        ]
        return format_median(
            [pooled - max(accuracies) for line in cells for pooled, *accuracies in zip(*line, strict=False)]
        )

    def speedup(line: str) -> str:
        accuracy = format_median(cell_values(SPEEDUP, f"{line}, 240,000", "accuracy, %"), ".0f", has_range=False)
        return f"{cell(SPEEDUP, f'{line}, 240,000', 'times sooner, computed')} at {accuracy} %"

    def photos(column: str) -> str:
        return cell(PRETRAINED, "`dinov2-small`", column, " %")

    comparisons = {
        "Non-IID MNIST, 8 nodes; simulated": (
            accuracy_and_traffic("gossip, default settings"),
            f"4-bit DiLoCo: {accuracy_and_traffic('DiLoCo, 4 bits, H = 16')}; "
            f"all-reduce: {accuracy_and_traffic('all-reduce, float32')}",
        ),
        "Non-IID CIFAR-10, points below pooled data, over six settings on a LAN; simulated": (
            gap("gossip"),
            f"the better of FedAvg and SCAFFOLD at equal bytes: {gap('FedAvg', 'SCAFFOLD')}",
        ),
        "Speed-up of 8 nodes to an accuracy, LeNet on CIFAR-10; computed from simulations": (
            f"LAN: {speedup('gossip, 8 on `lan`')}; homes: {speedup('gossip, 8 on `home`')}",
            f"ideal all-reduce: {speedup('all-reduce, 8 with free communication')}",
        ),
        "Photos of 102 classes on 10 members, frozen DINOv2; simulated": (
            photos("10 members"),
            f"pooled logistic regression: {photos('logistic regression')}",
        ),
        "Loss of distilgpt2, 2 members at 10 mbit/s; live, the others simulated": (
            cell(LARGE, "gossip", "loss"),
            f"alone: {cell(LARGE, 'the first member alone', 'loss')}; "
            f"4-bit local SGD: {cell(LARGE, 'local SGD, 4 bits', 'loss')}",
        ),
    }
    return markdown_table(
        ["median (range), three seeds", "gossip", "compared with"], [(k, *v) for k, v in comparisons.items()]
    )


def regenerate(document: Path) -> str:
    """Return the document's text, with its generated blocks rebuilt from the stored rows."""

    def block(match: re.Match[str]) -> str:
        opening, name, closing = match.groups()
        content = headlines() if name == "headlines" else table(BENCHMARKS[name])
        return f"{opening}\n{content}\n\n{closing}"

    return BLOCK.sub(block, document.read_text(encoding="utf-8"))


def plot() -> Figure:
    """Plot accuracy against bytes sent, for gossip and its rivals."""

    def point(line: str, split: str) -> frontier_plot.Row:
        accuracy, sent = (statistics.median(cell_values(BYTES, line, f"{split}, {unit}")) for unit in ("%", "MB"))
        return {"method": BYTES.lines[line]["method"], "accuracy_mean": accuracy / 100, "bytes_per_node": 1e6 * sent}

    title = "{} MNIST, 8 simulated nodes, 400 steps"
    return frontier_plot.figure({title.format(s): [point(line, s) for line in BYTES.lines] for s in ("IID", "non-IID")})
