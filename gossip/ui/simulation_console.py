"""Shows a simulated swarm: its progress, its virtual time, and the real time that is left."""

import time
from collections.abc import Callable, Iterator

from rich.console import Console, ConsoleOptions, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from gossip.ui.console import SwarmConsole, SwarmView
from gossip.ui.formats import format_percent
from gossip.util.units import duration

ROWS_MAX = 16  # with more nodes than this, one summary line replaces the table


class SimulationView(SwarmView):
    """Shows the swarm's progress, and for a small swarm also a table of its nodes."""

    now: Callable[[], float] = staticmethod(lambda: 0.0)  # the simulation's clock, in virtual seconds

    def begin(self) -> None:
        """Restart the timer, so that the time spent preparing the simulation does not count."""
        self._started_at = time.perf_counter()

    def progress_text(self) -> str:
        """Format the progress, as in "37%, 12 s simulated in 4 s; about 7 s left"."""
        elapsed_s = time.perf_counter() - self._started_at
        remaining_text = ""
        if self.progress > 0.01:
            remaining_text = f"; about {duration(elapsed_s * (1 - self.progress) / self.progress)} left"
        return f"{self.progress:.0%}, {duration(self.now())} simulated in {duration(elapsed_s)}{remaining_text}"

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        if len(self.rows) <= ROWS_MAX:
            yield from list(super().__rich_console__(console, options))[:1]  # only the table of nodes
        else:
            yield Text(self.line().strip())
        text = self.progress_text()
        bar = Table.grid(padding=(0, 1))
        width = min(40, max(4, options.max_width - len(text) - 1))
        bar.add_row(ProgressBar(total=1.0, completed=self.progress, width=width), text)
        yield bar
        yield from (Text("  " + note, style="dim") for note in self.notes)


class LoopsView(SimulationView):
    """The view for users' training loops, which count steps and report a loss, an accuracy or both."""

    unit = "steps"

    @property
    def loss_max(self) -> float | None:
        return max(self._metric_values("held_out_loss"), default=None)

    @property
    def accuracy_min(self) -> float | None:
        return min(self._metric_values("accuracy"), default=None)

    def worst_metrics_text(self) -> str:
        loss = self.loss_max
        accuracy = self.accuracy_min
        parts = [] if loss is None else [f"worst loss {loss:.4g}"]
        if accuracy is not None:
            parts.append(f"worst accuracy {format_percent(accuracy)}")
        return "  ".join(parts) or "not evaluated yet"

    def _metric_values(self, metric: str) -> list[float]:
        """Return a metric's value for each node. Finished nodes count too, so the last line shows the result."""
        rows = [*self.training, *(row for row in self.rows.values() if row.end == "finished")]
        return [row.metrics[metric] for row in rows if metric in row.metrics]


class SimulationConsole(SwarmConsole):
    """The console of a simulated swarm."""

    view: SimulationView
    view_class = SimulationView

    def line(self) -> str:
        # Drop the percentage at the start of the view's line, because `progress_text` includes it.
        return f"{self.view.progress_text()}; {self.view.line().strip().partition('  ')[2]}"
