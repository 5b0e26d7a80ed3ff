"""Shows the members of `gossip run --nodes`: the first one's output, and below it a table of all."""

import time
from collections.abc import Iterator, Sequence

from rich.console import Console, ConsoleOptions, RenderableType
from rich.text import Text

from gossip.node.history import NodeHistory, speed_up_text
from gossip.ui.console import COLOURS, SwarmConsole, SwarmView
from gossip.ui.formats import Cell, format_count, table_that_fits
from gossip.util.terminal_text import as_displayed
from gossip.util.units import duration, format_bytes

COLUMNS = ("node", "state", "steps", "loss", "steps/s", "sent")


class ProgramView(SwarmView):
    """A row for each member, the swarm's progress, and the program's own progress bar."""

    program_bar = ""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        if self.program_bar:
            yield Text(self.program_bar, no_wrap=True, overflow="crop")
        rows = [_cells(row) for row in self.rows.values()]
        yield table_that_fits(self.title, COLUMNS, rows, ("sent", "steps/s", "loss"), console, options.max_width)
        yield self.progress_bar(options.max_width)

    def line(self) -> str:
        rows = self.training
        losses = [row.metrics["loss"] for row in rows if "loss" in row.metrics]
        loss = f", loss {sum(losses) / len(losses):.4g}" if losses else ""
        steps_per_s = sum(row.metrics.get("samples_per_s", 0.0) for row in rows)
        return (
            f"gossip: {self.progress:.0%} of the run, {format_count(len(rows), 'member')} training{loss}, "
            f"{steps_per_s:,.1f} steps/s, {format_bytes(sum(row.per_s('bytes_sent') for row in rows))}/s sent"
        )


def _cells(row: NodeHistory) -> list[Cell]:
    metrics = row.metrics
    return [
        row.name,
        Text(row.state, style=COLOURS.get(row.state, "red" if row.end else "yellow")),
        f"{metrics['step']:,}" if "step" in metrics else "-",
        f"{metrics['loss']:.4g}" if "loss" in metrics else "-",
        f"{metrics['samples_per_s']:,.1f}" if "samples_per_s" in metrics else "-",
        format_bytes(metrics["bytes_sent"]) if "bytes_sent" in metrics else "-",
    ]


class ProgramConsole(SwarmConsole):
    """The console of `gossip run --nodes`."""

    view_class = ProgramView
    view: ProgramView
    _unfinished_line = ""

    def on_members(self, members: Sequence[NodeHistory]) -> None:
        """Show the members' current states."""
        self.view.rows = {member.name: member for member in members}
        self.view.progress = max(1.0 if row.end == "finished" else row.metrics.get("progress", 0.0) for row in members)
        if not self.view.training:
            self._next_line_at = max(self._next_line_at, time.perf_counter() + self.line_every_s / 2)
        elif self._live is not None:
            self._live.start()
        elif time.perf_counter() >= self._next_line_at:
            self._next_line_at = time.perf_counter() + self.line_every_s
            self.show()

    def on_output(self, text: str) -> None:
        """Show what the first member has written. Of a line that is redrawn, only the last state stays."""
        *lines, rest = (self._unfinished_line + text).split("\n")
        for line in lines:
            if (shown := as_displayed(line).rstrip()) or not line:
                self.say(shown)
        self._unfinished_line = rest[rest.rstrip("\r").rfind("\r") + 1 :]
        self.view.program_bar = as_displayed(rest).rstrip()

    def __exit__(self, *_: object) -> None:
        self.on_output("\n" if self._unfinished_line else "")
        super().__exit__()


def result_lines(members: Sequence[NodeHistory], seconds: float, shared: str) -> list[str]:
    """Return the speed-up and the traffic of a finished run.

    Args:
        members: Its members.
        seconds: Its time, with the program's start.
        shared: The hardware that the members have shared, or "".
    """
    speed_ups = [speed_up for member in members if (speed_up := (member.result or {}).get("speed_up"))]
    speed = speed_up_text(max(speed_ups)) if speed_ups else "not measured, since the training was too short"
    speed += f", on its share of {shared}" if speed_ups and shared else ""
    sent = sum(member.metrics.get("bytes_sent", 0) for member in members)
    steps = ", ".join(f"{member.metrics.get('step', 0):,}" for member in members)
    return [
        f"finished in {duration(seconds)}",
        *([f"speed-up    {speed}"] if len(members) > 1 else []),
        f"steps       {steps}",
        f"traffic     {format_bytes(sent)} in all, {format_bytes(sent / len(members))} a member",
    ]
