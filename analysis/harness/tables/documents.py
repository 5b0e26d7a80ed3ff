"""Generates the tables of RESULTS.md, the headline results of README.md and their plot from the stored rows.

A stored *row* is the result of one run, and its *figures* are its metrics. A *line* is a row of a Markdown table.
"""

import math
import re
import statistics
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from harness.cli import markdown_table
from harness.tables import frontier_plot, rows
from harness.tables.benchmark import Benchmark, is_current
from harness.tables.catalog import (
    BENCHMARKS,
    BYTES,
    RACE,
    RACE_METHODS,
    RACE_SCENARIOS,
    RECIPES,
    TIME_TO_LOSS,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DOCUMENTS = (rows.CHECKOUT / "README.md", rows.CHECKOUT / "analysis" / "RESULTS.md")
NOT_REACHED = "not reached"  # stands for the infinite cost of a run that missed its target
OUTDATED = "†"  # marks a cell of an older version than others in its table
RACING_GOSSIP = "gossip, PyTorch"
RACE_RIVALS = [method for method in RACE_METHODS if not method.startswith("gossip")]
OPEN_LINES_MAX = 12  # a longer table is folded, and its section has a picture
# Matches a generated section of a document, and captures its opening marker, its name and its closing marker.
BLOCK = re.compile(r"(<!-- generated: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


def cell_values(benchmark: Benchmark, line: str, column: str) -> list[float]:
    """Return a cell's metric for each seed."""
    stored_rows = rows.read(benchmark.name)
    figure = benchmark.columns[column].figure
    runs = benchmark.reported_rows(benchmark.case(line, column), stored_rows)
    return [row.figures[figure] if isinstance(figure, str) else figure(row, stored_rows) for row in runs]


def format_median(measurements: list[float], spec: str = ".1f", has_range: bool = True) -> str:
    """Format the median and the range of some measurements, as in "95.4 (95.1 to 95.6)"."""
    if not measurements or math.isnan(measurements[0]):
        return ""
    summary = min(measurements), statistics.median(measurements), max(measurements)
    low, median, high = (NOT_REACHED if value == math.inf else format(value, spec) for value in summary)
    return median + (f" ({low} to {high})" if has_range and low != high else "")


def cell(benchmark: Benchmark, line: str, column: str) -> str:
    """Return the text of one table cell."""
    definition = benchmark.columns[column]
    return format_median(cell_values(benchmark, line, column), definition.spec, definition.has_range)


def is_outdated(benchmark: Benchmark, line: str, column: str) -> bool:
    """Return whether a cell measures an older version of gossip than other cells of its table do."""
    stored_rows = [row for row in rows.read(benchmark.name) if not row.rival_revision]
    runs = benchmark.reported_rows(benchmark.case(line, column), stored_rows)
    return bool(runs) and not any(map(is_current, runs)) and any(map(is_current, stored_rows))


def _marked_cell(benchmark: Benchmark, line: str, column: str) -> str:
    text = cell(benchmark, line, column)
    return f"{text} {OUTDATED}" if text and is_outdated(benchmark, line, column) else text


def _join_words(words: Iterable[str]) -> str:
    """Join the distinct words as in "a, b and c"."""
    *others, last = sorted(set(words))
    return f"{', '.join(others)} and {last}" if others else last


def _versions(reported_rows: Sequence[rows.Row]) -> str:
    """Name the versions that measured gossip's rows, and those that measured the rivals' if they differ."""
    own = {row.version for row in reported_rows if not row.rival_revision}
    rivals = {row.version for row in reported_rows if row.rival_revision}
    parts = []
    if own:
        parts.append(f"a mix of versions {_join_words(own)}" if len(own) > 1 else f"version {_join_words(own)}")
    if rivals and rivals != own:
        parts.append(f"rivals measured with {_join_words(rivals)}")
    return ", ".join(parts)


def table(benchmark: Benchmark) -> str:
    """Return the benchmark's Markdown table, followed by the command, version, seeds and machine that produced it."""
    reported_rows = [row for row in rows.read(benchmark.name) if row.seed in benchmark.seeds]  # without tuning runs
    lines = [
        [line, *(_marked_cell(benchmark, line, column) for column in benchmark.columns)] for line in benchmark.lines
    ]
    origin = "not measured yet."
    if reported_rows:
        seeds = ", ".join(map(str, benchmark.seeds))
        machines = _join_words(row.machine for row in reported_rows)
        origin = f"{benchmark.kind}; {_versions(reported_rows)}; seeds {seeds}; {machines}."
    command = f"`python analysis/run.py {benchmark.name}`"
    return f"{markdown_table([benchmark.heading, *benchmark.columns], lines)}\n\n{command}: {origin}"


def headlines() -> str:
    """Return the Markdown list of headline results for README.md. Each is a median of three seeds."""

    def share(line: str) -> str:
        return f"{statistics.median(cell_values(TIME_TO_LOSS, line, '0.125 bits')):.0%}"

    def gpt(members: int, column: str) -> float:
        return statistics.median(cell_values(RECIPES, f"`gpt`, {members}", column))

    sentences = [
        "**On a fast link,** four simulated machines train nanoGPT's recipe to a loss of "
        f"{gpt(4, 'gossip'):.2f}, in {gpt(4, 'its share of the time'):.0%} of the time that one needs for "
        f"{gpt(1, 'the recipe'):.2f}.",
        "**On a slow link,** with 0.125 bits for each parameter and step, they reach one machine's loss in "
        f"{share('nanoGPT: gossip')} of its time. The best rival, SparseLoCo with a tuned rate and overlapped sending, "
        f"needs {share('nanoGPT: SparseLoCo, overlapped')}. With LoRA, these figures are {share('LoRA: gossip')} and "
        f"{share('LoRA: SparseLoCo, overlapped')}.",
        f"**Against other tools.** In four live races, gossip takes {_span(_race_ratios('seconds'), '.0%')} of the "
        "time of the fastest of PyTorch, Flower and hivemind.",
    ]
    return "\n".join(f"- {sentence}" for sentence in sentences)


def _race_median(scenario: str, method: str, column: str) -> float:
    return statistics.median(cell_values(RACE, f"{scenario}: {method}", column))


def _race_ratios(column: str) -> list[float]:
    """Return gossip's figure over that of the fastest rival, in each scenario."""
    ratios = []
    for scenario in RACE_SCENARIOS:
        _, fastest = min((_race_median(scenario, rival, "seconds"), rival) for rival in RACE_RIVALS)
        ratios.append(_race_median(scenario, RACING_GOSSIP, column) / _race_median(scenario, fastest, column))
    return ratios


def _span(values: Sequence[float], spec: str) -> str:
    return " to ".join(dict.fromkeys(format(value, spec) for value in (min(values), max(values))))


def race_summary() -> str:
    """Return the sentences on the result of the race."""

    def stalls(methods: Sequence[str]) -> str:
        cells = [_race_median(name, method, "longest stall, s") for name in RACE_SCENARIOS for method in methods]
        return _span(cells, ".1f")

    return (
        f"With the same PyTorch optimizer, gossip takes {_span(_race_ratios('seconds'), '.2f')} times as long as the "
        f"fastest rival, and sends {_span(_race_ratios('MB'), '.1f')} times its bytes. Its longest pause is "
        f"{stalls([RACING_GOSSIP])} s, and the rivals' {stalls(RACE_RIVALS)} s."
    )


def folded_if_long(benchmark: Benchmark) -> str:
    """Return the benchmark's table, inside a closed HTML element if it has more than OPEN_LINES_MAX lines."""
    if len(benchmark.lines) <= OPEN_LINES_MAX:
        return table(benchmark)
    lines, origin = table(benchmark).rsplit("\n\n", 1)
    return f"<details>\n<summary>All {len(benchmark.lines)} lines</summary>\n\n{lines}\n\n</details>\n\n{origin}"


SUMMARIES = {"headlines": headlines, "race-summary": race_summary}  # the generated blocks that are no tables


def regenerate(document: Path) -> str:
    """Return the document's text, with its generated blocks rebuilt from the stored rows."""

    def block(match: re.Match[str]) -> str:
        opening, name, closing = match.groups()
        content = SUMMARIES[name]() if name in SUMMARIES else folded_if_long(BENCHMARKS[name])
        return f"{opening}\n{content}\n\n{closing}"

    return BLOCK.sub(block, document.read_text(encoding="utf-8"))


def plot() -> Figure:
    """Plot accuracy against bytes sent, for gossip and its rivals."""

    def point(line: str, split: str) -> frontier_plot.Row:
        accuracy, sent = (statistics.median(cell_values(BYTES, line, f"{split}, {unit}")) for unit in ("%", "MB"))
        return {"method": BYTES.lines[line]["method"], "accuracy_mean": accuracy / 100, "bytes_per_node": 1e6 * sent}

    title = "{} MNIST, 8 simulated nodes, 400 steps"
    return frontier_plot.figure({title.format(s): [point(line, s) for line in BYTES.lines] for s in ("IID", "non-IID")})
