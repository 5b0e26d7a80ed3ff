"""Generates the tables of RESULTS.md, the headline results of README.md and their plot from the stored rows."""

from __future__ import annotations

import re
import statistics
from pathlib import Path
from typing import TYPE_CHECKING

from harness.cli import markdown
from harness.tables import frontier_plot, rows
from harness.tables.benchmark import Benchmark
from harness.tables.catalog import BENCHMARKS, BYTES, CLASSES, LARGE, PRETRAINED, SPEEDUP

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DOCUMENTS = (rows.CHECKOUT / "README.md", rows.CHECKOUT / "analysis" / "RESULTS.md")
BLOCK = re.compile(r"(<!-- generated: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


def values(benchmark: Benchmark, line: str, column: str) -> list[float]:
    """Return a cell's metric for each seed."""
    kept = rows.read(benchmark.name)
    figure = benchmark.columns[column].figure
    runs = benchmark.runs_of(benchmark.case(line, column), kept)
    return [row.figures[figure] if isinstance(figure, str) else figure(row, kept) for row in runs]


def summary(found: list[float], spec: str = ".1f", has_range: bool = True, unit: str = "") -> str:
    """Format the median and the range of some measurements, as in "95.4 (95.1 to 95.6)"."""
    if not found:
        return ""
    low, median, high = (format(of(found), spec) for of in (min, statistics.median, max))
    return median + unit + (f" ({low} to {high})" if has_range and low != high else "")


def cell(benchmark: Benchmark, line: str, column: str, unit: str = "") -> str:
    """Return the text of one table cell."""
    shown = benchmark.columns[column]
    return summary(values(benchmark, line, column), shown.spec, shown.has_range, unit)


def table(benchmark: Benchmark) -> str:
    """Return the benchmark's Markdown table, followed by the command, seeds, commit and machine that produced it."""
    kept = rows.read(benchmark.name)
    kinds, commits, confirmed, machines = (
        " and ".join(sorted({getattr(row, name) for row in kept} - {""}))
        for name in ("kind", "commit", "confirmed", "machine")
    )
    if confirmed:
        commits += f", one seed reproduced exactly at {confirmed}"
    lines = [[line, *(cell(benchmark, line, column) for column in benchmark.columns)] for line in benchmark.lines]
    origin = f"{kinds}; seeds {', '.join(map(str, benchmark.seeds))}; commit {commits}; {machines}."
    if not kept:
        origin = "not measured yet."
    command = f"`python analysis/run.py {benchmark.name}`"
    return f"{markdown([benchmark.heading, *benchmark.columns], lines)}\n\n{command}: {origin}"


def headlines() -> str:
    """Return the Markdown table of headline results for README.md."""

    def sent(line: str) -> str:
        return f"{cell(BYTES, line, 'non-IID, %', ' %')} for {cell(BYTES, line, 'non-IID, MB', ' MB')}"

    def gap(*methods: str) -> str:
        """Format how far the best of `methods` is below training on pooled data, over all lines and seeds."""
        cells = [[values(CLASSES, line, column) for column in ("pooled data", *methods)] for line in CLASSES.lines]
        return summary([pooled - max(others) for line in cells for pooled, *others in zip(*line, strict=False)])

    def sooner(line: str) -> str:
        accuracy = summary(values(SPEEDUP, f"{line}, 240,000", "accuracy, %"), ".0f", has_range=False)
        return f"{cell(SPEEDUP, f'{line}, 240,000', 'times sooner, computed')} at {accuracy} %"

    def photos(column: str) -> str:
        return cell(PRETRAINED, "`dinov2-small`", column, " %")

    found = {
        "Non-IID MNIST, 8 nodes; simulated": (
            sent("gossip, default settings"),
            f"4-bit DiLoCo: {sent('DiLoCo, 4 bits, H = 16')}; all-reduce: {sent('all-reduce, float32')}",
        ),
        "Non-IID CIFAR-10, points below pooled data, over six settings on a LAN; simulated": (
            gap("gossip"),
            f"the better of FedAvg and SCAFFOLD at equal bytes: {gap('FedAvg', 'SCAFFOLD')}",
        ),
        "Speed-up of 8 nodes to an accuracy, LeNet on CIFAR-10; computed from simulations": (
            f"LAN: {sooner('gossip, 8 on `lan`')}; homes: {sooner('gossip, 8 on `home`')}",
            f"ideal all-reduce: {sooner('all-reduce, 8 with free communication')}",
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
    return markdown(["median (range), three seeds", "gossip", "compared with"], [(k, *v) for k, v in found.items()])


def generated(document: Path) -> str:
    """Return the document's text, with its generated blocks rebuilt from the stored rows."""

    def block(found: re.Match[str]) -> str:
        opening, name, closing = found.groups()
        content = headlines() if name == "headlines" else table(BENCHMARKS[name])
        return f"{opening}\n{content}\n\n{closing}"

    return BLOCK.sub(block, document.read_text(encoding="utf-8"))


def plot() -> Figure:
    """Plot accuracy against bytes sent, for gossip and its rivals."""

    def point(line: str, split: str) -> frontier_plot.Row:
        accuracy, sent = (statistics.median(values(BYTES, line, f"{split}, {unit}")) for unit in ("%", "MB"))
        return {"method": BYTES.lines[line]["method"], "accuracy_mean": accuracy / 100, "bytes_per_node": 1e6 * sent}

    title = "{} MNIST, 8 simulated nodes, 400 steps"
    return frontier_plot.figure({title.format(s): [point(line, s) for line in BYTES.lines] for s in ("IID", "non-IID")})
