"""Shows the progress of many hosts at once: a live table with a row per host on a terminal, plain lines elsewhere."""

import threading
from collections.abc import Iterator, Sequence

from rich.console import Console, ConsoleOptions, RenderableType
from rich.live import Live
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from gossip.deploy.ssh.hostfile import Host
from gossip.ui.streams import printable

STATE_LABELS = {
    "ok": Text("ok", style="green"),
    "failed": Text("failed", style="bold red"),
    "waiting": Text("-", style="dim"),
}


class HostTable:
    """Displays the progress of the given hosts, by label, and ignores other labels. Thread-safe."""

    def __init__(self, console: Console, hosts: Sequence[Host]) -> None:
        self._console = console
        self._names = {host.label: host.target for host in hosts}  # host label -> display name
        self._rows = dict.fromkeys(self._names, ("waiting", ""))  # host label -> (state, progress text)
        self._last_lines: dict[str, str] = {}  # the last plain line printed for each host
        self._spinner = Spinner("line", style="cyan")
        self._lock = threading.Lock()
        self._live = Live(self, console=console, refresh_per_second=8) if console.is_terminal else None

    def __enter__(self) -> HostTable:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def set_progress(self, host: str, text: str) -> None:
        """Show what the host is doing. Empty text appears as "connecting" on a terminal, and is not logged."""
        self._set(host, "at work", text)

    def done(self, host: str, text: str) -> None:
        self._set(host, "ok", text)

    def failed(self, host: str, text: str) -> None:
        self._set(host, "failed", text)

    def _set(self, host: str, state: str, text: str) -> None:
        if host not in self._rows:
            return
        with self._lock:
            self._rows[host] = (state, printable(text) or "connecting")
            # Progress text such as "copying, 1.5 of 3.0 MB" changes constantly after the comma. Plain output drops that
            # part, so that each activity is printed only once.
            line = text.partition(", ")[0] if state == "at work" else f"{state}: {text}"
            if self._live is None and line not in (self._last_lines.get(host), ""):
                self._last_lines[host] = line
                self._console.out(f"{self._names[host]}  {printable(line)}", highlight=False)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        table = Table.grid(padding=(0, 2))
        table.add_column(style="bold", no_wrap=True)
        table.add_column(no_wrap=True)
        table.add_column(overflow="fold")
        with self._lock:
            for host, (state, text) in self._rows.items():
                state_label = self._spinner if state == "at work" else STATE_LABELS[state]
                table.add_row(
                    Text(self._names[host]), state_label, Text(text, style="red" if state == "failed" else "")
                )
        yield table
