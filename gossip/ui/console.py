"""Shows a swarm while it trains: a live table on a terminal, plain lines elsewhere.

The view is built only from the nodes' events. It therefore works for a single node, for a launcher (a process that
starts several local nodes), and for a replayed log. A "finding" event is a warning from the training diagnostics, and
the state "settling" is the final averaging after the last step.
"""

import time
from collections.abc import Callable, Iterator
from typing import Self

from rich.console import Console, ConsoleOptions, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from gossip.node.history import (
    EARLY_EXIT_OUTCOMES,
    LOCAL_MODELS_NOTE,
    Event,
    NodeHistory,
    finding_line,
    has_model,
)
from gossip.ui.event_notes import NODE_NOTES
from gossip.ui.formats import Cell, format_count, format_percent, format_rate, table_that_fits
from gossip.ui.streams import printable
from gossip.util.units import format_bytes

JOIN_LINE = "gossip node --join "
COMPILE_NOTICE_DELAY_S = 3.0  # kernel compilation is announced only if it takes longer than this
# The interval between progress lines when the output is not a terminal.
LINE_EVERY_S = 5.0
COLOURS = {
    "training": "green",
    "settling": "cyan",
    "paused": "yellow",
    "joining": "yellow",
    "queued": "yellow",
    "finished": "bold",
    "left": "blue",
}

# Every node reports these warnings, so only the first report of each is printed.
SWARM_WIDE_FINDINGS = ("too few steps", "link too slow", "enough members")


class SwarmView:
    """A table of nodes, the swarm's progress, and the latest notes."""

    unit = "samples"  # the unit in which the run's length is counted

    def __init__(self, title: str) -> None:
        self.title = title
        self.rows: dict[str, NodeHistory] = {}
        self.progress = 0.0
        self.notes: list[str] = []  # the latest messages, the newest last
        self._started_at = time.perf_counter()

    def on_event(self, event: Event) -> None:
        if event["node"] not in self.rows:
            self.rows[event["node"]] = NodeHistory(event["node"])
        self.rows[event["node"]].on_event(event)
        previous_progress = 0.0 if event["event"] == "rolled_back" else self.progress
        self.progress = max(previous_progress, event.get("progress", 0.0))

    def note(self, text: str) -> None:
        self.notes = [*self.notes[-3:], text]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        rows = [_cells(row) for row in self.rows.values()]
        yield table_that_fits(self.title, COLUMNS, rows, COLUMN_DROP_ORDER, console, options.max_width)
        yield self.progress_bar(options.max_width)
        if self.has_local_accuracies:
            yield Text(f"  accuracy: {LOCAL_MODELS_NOTE}", style="dim")
        yield from (Text("  " + note, style="dim") for note in self.notes)

    def progress_bar(self, width: int) -> Table:
        text = f"{self.progress:4.0%} of the run, {time.perf_counter() - self._started_at:.0f} s"
        bar = Table.grid(padding=(0, 1))
        bar_width = min(40, max(4, width - len("swarm") - len(text) - 2))
        bar.add_row("swarm", ProgressBar(total=1.0, completed=self.progress, width=bar_width), text)
        return bar

    @property
    def training(self) -> list[NodeHistory]:
        return [row for row in self.rows.values() if row.state in ("training", "settling")]

    @property
    def accuracy_min(self) -> float | None:
        """The lowest accuracy of the nodes that train; None before the first evaluation."""
        return min((row.metrics["accuracy"] for row in self.training if "accuracy" in row.metrics), default=None)

    @property
    def has_local_accuracies(self) -> bool:
        """Whether accuracies are local: each member's own model on its own samples, not yet the common model."""
        return any(row.metrics.get("accuracy_of") == "own_copies" for row in self.rows.values())

    def accuracy_text(self, accuracy: float | None) -> str:
        """Format an accuracy for the progress line."""
        is_local = self.has_local_accuracies and accuracy is not None
        return (
            f"local accuracy {format_percent(accuracy)} (own copies, own samples)"
            if is_local
            else f"accuracy {format_percent(accuracy)}"
        )

    @property
    def loss_max(self) -> float | None:
        """The highest held-out loss of any node, or None in views that do not show it."""
        return None

    def worst_metrics_text(self) -> str:
        """Format the worst node's metrics for the progress line."""
        return f"worst {self.accuracy_text(self.accuracy_min)}"

    def line(self) -> str:
        """Format the state of the whole swarm as one line."""
        training_nodes = self.training
        samples_per_s = sum(row.metrics.get("samples_per_s", 0.0) for row in training_nodes)
        upload_rate = sum(row.per_s("bytes_sent") for row in training_nodes)
        return (
            f"{self.progress:4.0%}  {format_count(len(training_nodes), 'node')} training  {self.worst_metrics_text()}  "
            f"{format_rate(samples_per_s)} {self.unit}/s  {format_bytes(upload_rate)}/s sent"
        )


COLUMNS = (
    "node", "state", "step", "loss", "accu-\nracy", "samples\n/s", "kB/s\nup", "kB/s\ndown", "peers", "ex-\nchanges",
    "failed",
)  # fmt: skip
COLUMN_DROP_ORDER = ("loss", "kB/s\ndown", "kB/s\nup", "peers", "failed", "ex-\nchanges", "samples\n/s", "step")


def _cells(row: NodeHistory) -> list[Cell]:
    """Return a row's cells, one for each of COLUMNS."""
    metrics = row.metrics
    # "cut_off_from" is the number of members that an isolated node cannot reach.
    state = "cut off" if metrics.get("cut_off_from") and row.end not in EARLY_EXIT_OUTCOMES else row.state
    return [
        row.name,
        Text(state, style=COLOURS.get(state, "red")),
        f"{metrics.get('step', 0):,}",
        f"{metrics['loss']:.3f}" if "loss" in metrics else "-",
        format_percent(metrics.get("accuracy")),
        format_rate(metrics.get("samples_per_s", 0.0)),
        _kilobytes(row.per_s("bytes_sent")),
        _kilobytes(row.per_s("bytes_received")),
        str(metrics.get("links", 0)),
        f"{metrics.get('exchanges', 0):,}",
        f"{metrics.get('exchanges_failed', 0):,}",
    ]


def _kilobytes(count: float) -> str:
    return f"{count / 1000:.1f}" if count < 1e6 else f"{count / 1000:,.0f}"


class SwarmConsole:
    """Shows a swarm on standard output: a table, drawn four times a second, or a line every line_every_s."""

    line_every_s = LINE_EVERY_S
    view_class: Callable[[str], SwarmView] = SwarmView

    def __init__(self, title: str, console: Console | None = None) -> None:
        self.view = self.view_class(title)
        self.console = console or Console(highlight=False)
        is_live = self.console.is_interactive  # false for a dumb terminal, which cannot overwrite lines
        self._live = Live(self.view, console=self.console, refresh_per_second=4) if is_live else None
        self._next_line_at = 0.0
        self._printed_findings: set[str] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def on_event(self, event: Event) -> None:
        self.view.on_event(event)
        if event["event"] == "finding" and event.get("kind") not in self._printed_findings:
            self._printed_findings.update(kind for kind in SWARM_WIDE_FINDINGS if kind == event.get("kind"))
            self.say(f"{event['node']}: {finding_line(event)}")
        if self._live is not None and event["event"] == "status":
            # The table hides the cursor, so it is started only at the first status event. Before that, a signal could
            # end the process without restoring the cursor.
            self._live.start()
        if self._live is None and event["event"] == "status" and time.perf_counter() >= self._next_line_at:
            self._next_line_at = time.perf_counter() + self.line_every_s
            self.show()

    def show(self) -> None:
        """Print the progress. Called every `line_every_s` seconds if there is no live table."""
        self.say(self.line())

    def line(self) -> str:
        """Format the progress as one line."""
        return self.view.line()

    def say(self, line: str) -> None:
        """Print a line. On a terminal it stays above the table."""
        self.console.print(printable(line), markup=False, emoji=False, soft_wrap=True)

    def on_ticket(self, ticket: str) -> None:
        """Print the command with which another machine joins."""
        self.say(f"{JOIN_LINE}{ticket}")

    def on_warm_up(self, done: int, total: int, name: str) -> None:
        """Show how many kernels are compiled: in one changing line on a terminal, else in a line every line_every_s."""
        line = f"preparing kernels: {done} of {total}, compiled once per machine, {name}" if done < total else ""
        if self.console.is_interactive:
            width = min(78, self.console.width - 1)
            self.console.print(f"{line:<{width}.{width}}", end="\r", markup=False, highlight=False)
        elif done == 0:
            # Delay the first line, so that nothing is printed if the kernels only load from the cache.
            self._next_line_at = time.perf_counter() + COMPILE_NOTICE_DELAY_S
        elif line and time.perf_counter() >= self._next_line_at:
            self._next_line_at = time.perf_counter() + self.line_every_s
            self.say(line)

    def note(self, line: str) -> None:
        """Show a message: below the table on a terminal, else as a line."""
        if self._live is None:
            self.say(line)
        else:
            self.view.note(printable(line))


class NodeConsole(SwarmConsole):
    """The console of a single node."""

    def __init__(self, console: Console | None = None) -> None:
        super().__init__("this node", console)
        self._has_started_training = False

    def on_event(self, event: Event) -> None:
        self._has_started_training |= event["event"] in ("training", "paused", "state_received")
        super().on_event(event)
        if event["event"] == "finished" and not has_model(event):
            self.note(
                "this node did not train a single step"
                if self._has_started_training
                else "this node never received the model"
            )
            return
        note = NODE_NOTES.get(event["event"], lambda _: "")(event)
        if note:
            self.note(note)
        for line in event.get("class_report", {}).get("notes", ()):
            self.say(line)

    def line(self) -> str:
        (row,) = self.view.rows.values()
        unreachable_count = row.metrics.get("cut_off_from")
        members_text = (
            f"cut off from {format_count(unreachable_count, 'member')}"
            if unreachable_count
            else f"of {format_count(row.metrics.get('members', 1), 'member')}"
        )
        return (
            f"{self.view.progress:4.0%}  {members_text}  "
            f"{self.view.accuracy_text(row.metrics.get('accuracy'))}  "
            f"{format_rate(row.metrics.get('samples_per_s', 0.0))} samples/s  "
            f"{format_bytes(row.per_s('bytes_sent'))}/s sent"
        )
