"""`gossip meet`: runs a rendezvous and relay server ("meeting point") that connects nodes behind NAT routers."""

import contextlib
import signal
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from gossip.commands.options import bytes_per_s, option, text_option
from gossip.errors import SpecError
from gossip.swarm.net.meeting.limits import DEFAULTS, Counters, Limits
from gossip.util.units import format_bytes

if TYPE_CHECKING:
    from gossip.swarm.net.meeting.server import MeetingPoint

REPORT_EVERY_S = 60.0  # counters are printed this often, if they have changed


def _daily_bytes(text: str) -> float:
    from gossip.util.units import parse_byte_size

    try:
        return 0.0 if text.strip() == "0" else parse_byte_size(text)
    except SpecError as error:
        raise SpecError(f"{error}; or 0 for no relay") from error


def _rate_text(bytes_per_s: float) -> str:
    return f"{bytes_per_s * 8 / 1e6:g} mbit/s"


def relay_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that limit relaying: `relay_rate` in bytes/s and `relay_per_day` in bytes, or None."""
    rate = option(
        "--relay-rate RATE",
        f"Cap of each relayed link, in each direction.  [default: {_rate_text(DEFAULTS.relay_bytes_per_s)}]",
        read=bytes_per_s,
    )
    per_day = option(
        "--relay-per-day SIZE",
        "Cap of all relayed links together, in 24 hours; 0 for no relay.  "
        f"[default: {format_bytes(DEFAULTS.relay_bytes_per_day)}]",
        read=_daily_bytes,
    )
    return rate(per_day(command))


@click.command()
@option("--port", "TCP port to listen on; 0 for any.", default=7701, type=click.IntRange(0, 65535))
@text_option("--host", "Address to listen on.  [default: all, IPv4 and IPv6]")
@relay_options
def meet(port: int, host: str, relay_rate: float | None, relay_per_day: float | None) -> None:
    """Run a meeting point for nodes behind routers.

    Run it on a machine that every node can reach, and start a swarm with: gossip node SPEC --meet HOST:7701. The
    meeting point tells nodes each other's addresses so that they can connect directly. If that fails, it relays their
    encrypted traffic. It does not train, stores nothing, and serves any number of swarms.
    """
    with contextlib.suppress(KeyboardInterrupt), meeting_point(port, host, relay_rate, relay_per_day) as point:
        try:
            for signal_number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(signal_number, signal.default_int_handler)
            click.echo(startup_message(point))
            report_changes(point, time.sleep)
        finally:
            click.echo(counters_line(point.counters()))


def meeting_point(port: int, host: str, relay_rate: float | None, relay_per_day: float | None) -> MeetingPoint:
    """Create a listening meeting point with the given relay limits. Raises NetworkError on failure."""
    from gossip.swarm.net.meeting.server import MeetingPoint

    limits = Limits(
        relay_bytes_per_s=DEFAULTS.relay_bytes_per_s if relay_rate is None else relay_rate,
        relay_bytes_per_day=DEFAULTS.relay_bytes_per_day if relay_per_day is None else relay_per_day,
    )
    return MeetingPoint(port, host, limits)


def startup_message(point: MeetingPoint) -> str:
    """Return the start-up message: where the meeting point listens, how to use it, and its limits."""
    from gossip.swarm.net.virtual_networks import virtual_network

    limits = point.limits
    interfaces = {"::": "IPv4 and IPv6", "0.0.0.0": "IPv4"}.get(point.ip, point.ip)
    lines = [
        f"meeting point on port {point.port} ({interfaces})",
        f"start a swarm with --meet HOST:{point.port}, where HOST is this machine's public name or address",
        f"relays up to {_rate_text(limits.relay_bytes_per_s)} a link, "
        f"and {format_bytes(limits.relay_bytes_per_day)} a day in all"
        if limits.relay_bytes_per_day
        else "relays nothing",
    ]
    if limits.connections_max < DEFAULTS.connections_max:
        lines.append(f"accepts only {limits.connections_max} connections; for more, raise the limit on open files")
    if reachability_problem := virtual_network():  # a container's or VM's network hides this machine from others
        lines.append(f"warning: {reachability_problem}")
    return "\n".join(lines)


def report_changes(point: MeetingPoint, wait: Callable[[float], object]) -> None:
    """Print the counters whenever they have changed, until `wait(seconds)` returns a true value."""
    last_printed = Counters()
    while not wait(REPORT_EVERY_S):
        if (counters := point.counters()) != last_printed:
            click.echo(counters_line(counters))
            last_printed = counters


def counters_line(counters: Counters) -> str:
    """Format the server's statistics. "waiting" counts the registered nodes, which other nodes can call."""
    quota_note = " (--relay-per-day is used up)" if counters.is_day_used_up else ""
    return (
        f"{time.strftime('%Y-%m-%d %H:%M:%S')}  connections {counters.connections}, waiting {counters.waiting}, "
        f"relays {counters.relays}{quota_note}; "
        f"so far: introductions {counters.introductions}, "
        f"relayed {format_bytes(counters.relayed_bytes)}, calls to unknown nodes {counters.not_there}, "
        f"over a limit {counters.over_limit}, timed out {counters.timed_out}, malformed {counters.malformed}, "
        f"oversized {counters.oversized}, replayed {counters.replayed}"
    )
