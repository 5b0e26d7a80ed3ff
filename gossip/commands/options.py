"""What several commands share: options such as --meet, durations, a port to listen on, and compiling kernels."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from gossip.errors import NetworkError, SpecError

if TYPE_CHECKING:
    import socket

sample = click.option(
    "--sample",
    "changes",
    default="",
    metavar="PART",
    callback=lambda context, option, text: _sampled(text),
    help=(
        'Train on a part of the data: "10%", or a number of samples such as 2000. Each class keeps its share; the '
        "seed decides which samples. Overrides data.sample in the file."
    ),
)
meet = click.option(
    "--meet",
    multiple=True,
    metavar="HOST[:PORT]",
    callback=lambda context, option, texts: _meeting_points(texts),
    help=(
        "Meeting point through which others reach this node behind a router: a machine that runs gossip meet. Up to "
        '3, or "none".  [default: those that the ticket names; port 7701]'
    ),
)
open_port = click.option(
    "--open-port/--no-open-port",
    default=None,
    help="Ask the router to forward a port to this node while it runs (PCP, NAT-PMP or UPnP).  [default: no]",
)


def _meeting_points(texts: tuple[str, ...]) -> tuple[str, ...]:
    if not texts:
        return ()
    from gossip.spec.addresses import typed_meeting_points

    if not (points := typed_meeting_points(texts)):
        raise click.BadParameter("it is empty; expected HOST or HOST:PORT of a machine that runs gossip meet")
    return points


def _sampled(text: str) -> dict[str, Any]:
    """What the option changes in the experiment, for `spec.load`."""
    return {"data.sample": part(text)} if text else {}


def part(text: str) -> str | int:
    """The option's text as a value of data.sample: an int where it is a number of samples, else the text."""
    return int(text) if text.isascii() and text.isdigit() else text


def read_with(reader: Callable[[str], Any]) -> Callable[[click.Context, click.Parameter, str | None], Any]:
    """An option's callback: reads its text with `reader`, and reports a SpecError as a wrong value of this option."""

    def callback(context: click.Context, option: click.Parameter, text: str | None) -> Any:
        try:
            return None if text is None else reader(text)
        except SpecError as error:
            raise click.BadParameter(str(error)) from error

    return callback


def duration(context: click.Context, option: click.Parameter, text: str) -> float:
    """Callback of an option that takes a time, such as "2 h": its seconds; 0 for "" where that is the default."""
    from gossip.spec.units import seconds_of

    return 0.0 if text == option.default == "" else float(read_with(seconds_of)(context, option, text))


def listener(host: str, port: int) -> socket.socket:
    """Listens from now on, so that an address works as soon as it is printed. Raises NetworkError."""
    import socket

    from gossip.platforms.network import socket_error_text

    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        made = socket.create_server((host, port), family=family, backlog=128)
    except OSError as error:
        why = socket_error_text(error.errno or 0)
        raise NetworkError(f"port {port} cannot be used ({why}); choose another with --port") from error
    # Connections inherit it. Without it an answer's body waits 40 ms for the client to confirm the head.
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return made


def warm_up(title: str) -> None:
    """Compile the kernels or load them from disk, and show the progress. title: of the console."""
    from gossip.training.warmup import compile_kernels
    from gossip.ui.console import SwarmConsole

    compile_kernels(SwarmConsole(title).on_warm_up)
