"""Helpers shared by commands: option declarations and parsers, a listening socket, and kernel compilation."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from gossip.errors import NetworkError, SpecError

if TYPE_CHECKING:
    import socket

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

PATH = click.Path(path_type=Path)
FILE = click.Path(path_type=Path, dir_okay=False)
FOLDER = click.Path(path_type=Path, file_okay=False)


def option(
    usage: str, help: str, *, name: str = "", read: Callable[[Any], Any] | None = None, **kwargs: Any
) -> Decorator:
    """Declare a `click.option`. Its default is shown in --help unless it is empty or 0.

    Args:
        usage: The option as --help shows it, such as "--join TICKET".
        help: The help text.
        name: The name of the command's parameter, if it differs from the option's.
        read: Parses the value unless it is None or an empty default. A SpecError becomes a usage error.
        **kwargs: Passed to `click.option`.
    """

    def callback(context: click.Context, parameter: click.Parameter, value: Any) -> Any:
        is_omitted = value in (None, ()) or value == parameter.default == ""
        try:
            return value if read is None or is_omitted else read(value)
        except SpecError as error:
            raise click.BadParameter(str(error)) from error

    option_name, _, metavar = usage.partition(" ")
    settings: dict[str, Any] = {
        "metavar": metavar or None,
        "callback": callback,
        "show_default": bool(kwargs.get("default")),
    }
    return click.option(*filter(None, (option_name, name)), help=help, **settings | kwargs)


def text_option(usage: str, help: str, **kwargs: Any) -> Decorator:
    """Return an option that is "" unless it is given."""
    return option(usage, help, default="", **kwargs)


def flag(usage: str, help: str, **kwargs: Any) -> Decorator:
    return option(usage, help, is_flag=True, **kwargs)


def json_flag(help: str) -> Decorator:
    """Declare --json. The command receives no parameter for it, and calls `output.wants_json` or `print_json`."""
    return flag("--json", help, expose_value=False, callback=lambda context, _, on: context.meta.update(as_json=on))


def is_given(name: str) -> bool:
    """Return whether this parameter of the running command was typed, and is not just its default."""
    return click.get_current_context().get_parameter_source(name) == ParameterSource.COMMANDLINE


# The parsers below import gossip.builtin.spec lazily, so that --help is instant. They raise SpecError for invalid text.


def seconds(text: str) -> float:
    from gossip.util.units import parse_duration

    return parse_duration(text)


def bytes_per_s(text: str) -> float:
    from gossip.util.units import parse_data_rate

    return parse_data_rate(text)


def fraction(text: str) -> float:
    from gossip.util.units import parse_percentage

    return parse_percentage(text)


def checked_by(reader: Callable[[str], object]) -> Callable[[str], str]:
    """Wrap a parser so that it only validates the option's text, and returns the text unchanged."""

    def check(text: str) -> str:
        reader(text)
        return text

    return check


def parse_sample_size(text: str) -> str | int:
    """Parse the value of --sample: a sample count becomes an int, and anything else, such as "10%", stays a string."""
    return int(text) if text.isascii() and text.isdigit() else text


def _meeting_points(texts: tuple[str, ...]) -> tuple[str, ...]:
    from gossip.swarm.net.addresses import normalise_meeting_points

    if not (points := normalise_meeting_points(texts)):
        raise click.BadParameter("it is empty; expected HOST or HOST:PORT of a machine that runs gossip meet")
    return points


as_json = json_flag("Print the result as one JSON object on the last line.")
data_dir = text_option("--data-dir", "Folder that holds the data files.")
run_dir = option("--run-dir", "Folder for the run.  [default: runs/NAME]", type=PATH)
join = text_option("--join TICKET", "Ticket of the swarm to join, or - for standard input.", name="ticket")
secret = option(
    "--secret FILE",
    "File with a secret that all nodes share, instead of tickets. The first node creates the file if it is missing; "
    "the others use --join HOST:PORT.",
    name="secret_file",
    type=PATH,
)
listen = option(
    "--listen",
    'Address to accept connections on, or "none".  [default: 7700, IPv4 and IPv6; with --join, any free port]',
)
advertise = text_option(
    "--advertise HOST:PORT,...",
    'Address where others reach this node, if it differs from --listen; "none" if they cannot.',
)
sample = text_option(
    "--sample PART",
    'Train on a part of the data: "10%", or a number of samples such as 2000. Each class keeps its share; the '
    "seed decides which samples. Overrides data.sample in the file.",
    name="changes",  # the command receives a dict of experiment overrides for `spec.load`
    callback=lambda context, option, text: {"data.sample": parse_sample_size(text)} if text else {},
)
meet = option(
    "--meet HOST[:PORT]",
    "Meeting point through which others reach this node behind a router: a machine that runs gossip meet. Up to "
    '3, or "none".  [default: those that the ticket names; port 7701]',
    multiple=True,
    callback=lambda context, option, texts: _meeting_points(texts) if texts else (),
)
open_port = option(
    "--open-port/--no-open-port",
    "Ask the router to forward a port to this node while it runs (PCP, NAT-PMP or UPnP).  [default: no]",
    default=None,
)


def read_ticket(ticket: str, is_one_line: bool = False) -> str:
    """Return the value of --join, which "-" takes from standard input. Raises click.UsageError if it is empty."""
    if ticket == "-":
        ticket = (sys.stdin.readline(8192) if is_one_line else sys.stdin.read(8192)).strip()
    if not ticket and is_given("ticket"):
        raise click.UsageError("--join: the ticket is empty; to get one, run gossip ticket RUN on a member's machine")
    return ticket


def open_listening_socket(host: str, port: int) -> socket.socket:
    """Open a listening socket, so that its address works as soon as it is printed. Raises NetworkError."""
    import socket

    from gossip.platforms.network import socket_error_text

    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        server = socket.create_server((host, port), family=family, backlog=128)
    except OSError as error:
        reason = socket_error_text(error.errno or 0)
        raise NetworkError(f"port {port} cannot be used ({reason}); choose another with --port") from error
    # Accepted connections inherit TCP_NODELAY. Without it, a response body waits 40 ms for the ACK of the headers.
    server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return server


def warm_up(title: str) -> None:
    """Compile the kernels or load them from disk, and show the progress under `title`."""
    from gossip.builtin.training.warmup import compile_kernels
    from gossip.ui.console import SwarmConsole

    compile_kernels(SwarmConsole(title).on_warm_up)
