"""Output helpers for commands: text lines, the result for --json, and progress on standard error."""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

import click

from gossip.ui.streams import printable

LINE_EVERY_S = 5.0  # interval between progress lines when there is no terminal for a bar


def say(*lines: str, err: bool = False) -> None:
    """Print the non-empty lines. Control characters are replaced, because the text may come from peers or files."""
    for line in filter(None, lines):
        click.echo(printable(line), err=err)


def wants_json() -> bool:
    """Whether the command that runs in this thread was given --json."""
    context = click.get_current_context(silent=True)
    return context is not None and context.meta.get("as_json", False)


def print_json(result: Any) -> None:
    """Print the result as one line of JSON, if the command was given --json."""
    from gossip.util.strict_json import strict_json

    if wants_json():
        click.echo(strict_json(result))


@contextlib.contextmanager
def progress(description: str = "preparing your data") -> Iterator[Callable[..., None]]:
    """Show progress on standard error, as a temporary bar on a terminal and as lines elsewhere.

    Yields:
        The callback `report(done, total, detail="")`. The bar appears at its first call.
    """
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

    console = Console(stderr=True)
    if not console.is_interactive:
        yield progress_lines(description, err=True)
        return
    columns = (description, BarColumn(), MofNCompleteColumn(), TimeRemainingColumn(), "{task.description}")
    bar = Progress(*columns, console=console, transient=True)
    task = bar.add_task("", total=None)

    def report(done: int, total: int, detail: str = "") -> None:
        bar.update(task, completed=done, total=total, description=detail)
        if not bar.live.is_started:
            bar.start()  # only at the first report, because a download may show its own bar before that
            console.show_cursor()  # Ctrl-C ends the process immediately, which would leave the cursor hidden

    try:
        yield report
    finally:
        bar.stop()


def progress_lines(description: str = "preparing your data", *, err: bool = False) -> Callable[..., None]:
    """Return a progress callback that prints lines, for logs or while another live display is open."""
    printed_at = time.perf_counter()

    def report(done: int, total: int, detail: str = "") -> None:
        nonlocal printed_at
        if time.perf_counter() - printed_at >= LINE_EVERY_S:
            printed_at = time.perf_counter()
            click.echo(f"{description}: {done:,} of {total:,}  {detail}".rstrip(), err=err)

    return report
