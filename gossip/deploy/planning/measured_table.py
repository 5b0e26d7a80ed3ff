"""The report of `gossip deploy measure`: a table of the hosts, their links, and the verdict.

Links are shown as a host-by-host matrix or, if that is too wide, as their median and worst values.
"""

import statistics
from collections.abc import Iterator

from rich.console import Console, Group, RenderableType
from rich.measure import Measurement
from rich.text import Text

from gossip.deploy.planning.measured import BUSY_SLOWDOWN, HostFigures, LinkFigures, MeasuredSwarm
from gossip.deploy.planning.verdict import mbits
from gossip.ui.formats import format_count, table_that_fits
from gossip.ui.streams import printable

MATRIX_HOSTS_MAX = 20  # the most hosts for which the matrix is shown; a larger matrix would not fit in a terminal
OPTIONAL_COLUMNS = ("threads\neach", "nodes", "price\n/h", "mbit/s\ndown", "mbit/s\nup")


def measured_table(swarm: MeasuredSwarm, console: Console) -> Group:
    """Return the whole report. On a narrow terminal, OPTIONAL_COLUMNS are dropped from the table of hosts."""
    up, down = swarm.bandwidths()
    rows = [_host_row(host, up.get(host.host), down.get(host.host)) for host in swarm.hosts]
    has_price = any(host.price_per_hour for host in swarm.hosts)
    columns = [name for name in rows[0] if has_price or name not in ("price\n/h", "steps\nfor 1.00")]
    cells = [[row[name] for name in columns] for row in rows]
    parts: list[RenderableType] = [
        table_that_fits(swarm.name, columns, cells, OPTIONAL_COLUMNS, console, console.width)
    ]
    parts += [Text(f"  {printable(f'{host.host}: {host.error}')}", style="red") for host in swarm.hosts if host.error]
    parts += [Text(f"  {printable(note)}", style="yellow") for note in _interference_notes(swarm)]
    if swarm.links:
        parts += [Text(), *(_link_matrix(swarm, console) or map(Text, _link_summary(swarm.links)))]
    return Group(*parts, Text(), *(Text(printable(sentence)) for sentence in swarm.verdict))


def _interference_notes(swarm: MeasuredSwarm) -> Iterator[str]:
    """Yield notes about other work that ran on the hosts while their steps were timed."""
    if training_hosts := [host.host for host in swarm.timed_hosts if host.training]:
        yield f"nodes were training during the measurement on {', '.join(training_hosts)}"
    slowdowns = {host.host: host.costs.slowdown for host in swarm.timed_hosts if host.costs and not host.training}
    if busy_hosts := [
        f"{name} ({slowdown:.1f} times)" for name, slowdown in slowdowns.items() if slowdown >= BUSY_SLOWDOWN
    ]:
        yield f"busy with something else, so that steps take longer: {', '.join(busy_hosts)}"


def _host_row(host: HostFigures, up: float | None, down: float | None) -> dict[str, str]:
    """Return a host's cells by column title. "steps for 1.00" is the number of steps that one unit of currency buys."""
    return {
        "host": host.host,
        "nodes": str(host.slots),
        "threads\neach": str(host.threads or "-"),
        "steps\n/s": f"{host.steps_per_s:,.0f}" if host.costs else "-",
        "price\n/h": f"{host.price_per_hour:g}" if host.price_per_hour else "-",
        "steps\nfor 1.00": _format_with_si_prefix(host.steps_per_money) if host.steps_per_money else "-",
        "mbit/s\nup": "-" if up is None else mbits(up),
        "mbit/s\ndown": "-" if down is None else mbits(down),
    }


def _format_with_si_prefix(count: float) -> str:
    """Format a large number with three significant digits, such as "12.3 M"."""
    for size, unit in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if count >= size:
            return f"{count / size:.3g} {unit}" if count < 1e3 * size else f"{count / size:,.0f} {unit}"
    return f"{count:.3g}"


def _link_matrix(swarm: MeasuredSwarm, console: Console) -> list[RenderableType]:
    """Return a table of links from the row's host to the column's, or [] if it is too wide.

    Columns are labelled with host numbers, because names may be long.
    """
    if len(swarm.hosts) > MATRIX_HOSTS_MAX:
        return []
    links = {(link.sender, link.receiver): link for link in swarm.links}
    names = [host.host for host in swarm.hosts]
    columns = ["host", *(f"to {number}" for number in range(1, len(names) + 1))]
    rows = [
        [f"{number} {name}", *("" if name == other else _link_cell(links.get((name, other))) for other in names)]
        for number, name in enumerate(names, 1)
    ]
    table = table_that_fits("mbit/s, round trip in ms", columns, rows, (), console, console.width)
    width = Measurement.get(console, console.options.update(width=10_000), table).maximum
    return [table] if width <= console.width else []


def _link_cell(link: LinkFigures | None) -> str:
    if link is None:
        return "-"
    rate = "-" if link.bytes_per_s is None else mbits(link.bytes_per_s)
    return f"{rate}, {'closed' if link.round_trip_s is None else _format_ms(link.round_trip_s)}"


def _format_ms(seconds: float) -> str:
    return f"{1e3 * seconds:.3g}"


def _link_summary(links: list[LinkFigures]) -> list[str]:
    """Describe the median and the worst link, and count the connections that could not be opened."""
    links_by_name = {f"{link.sender} to {link.receiver}": link for link in links}
    round_trips = {name: link.round_trip_s for name, link in links_by_name.items() if link.round_trip_s is not None}
    rates = {name: link.bytes_per_s for name, link in links_by_name.items() if link.bytes_per_s is not None}
    lines = []
    if round_trips:
        median = statistics.median(round_trips.values())
        worst = max(reversed(round_trips), key=lambda name: round_trips[name])
        lines.append(f"round trip  median {_format_ms(median)} ms, worst {_format_ms(round_trips[worst])}: {worst}")
    if rates:
        median = statistics.median(rates.values())
        worst = min(rates, key=lambda name: rates[name])
        coverage = f"measured for {format_count(len(rates), 'link')} of {len(links):,}"
        lines.append(f"mbit/s      median {mbits(median)}, worst {mbits(rates[worst])}: {worst}; {coverage}")
    if len(round_trips) < len(links):
        lines.append(f"closed      {len(links) - len(round_trips):,} of {len(links):,} connections cannot be opened")
    return lines
