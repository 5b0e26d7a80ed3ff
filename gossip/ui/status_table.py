"""The output of `gossip status`: a few lines about the swarm, and a table with a row per node.

A report's "when" is "now" if a running member answered, and "past" if the report was read from the run's folder. A
node's "cut_off_from" is the number of members that it cannot reach while it is isolated.
"""

import time
from collections.abc import Callable, Iterator

from rich.console import Console, ConsoleOptions, RenderableType
from rich.table import Table
from rich.text import Text

from gossip.node.history import (
    COMPLETED,
    EARLY_EXIT_OUTCOMES,
    OUTCOMES,
    abbreviate_names,
    accuracy_note,
    result_accuracy,
    speed_up_text,
)
from gossip.node.status import UNHEARD, Report, shown_name
from gossip.swarm.protocol.interface.routes import parse_meeting_point
from gossip.ui.console import COLOURS
from gossip.ui.formats import Cell, format_count, format_percent, format_rate, table_that_fits
from gossip.ui.streams import printable
from gossip.util.units import duration, format_bytes

# "life" is a node's incarnation number, which grows when the node restarts or refutes a report of its death. "heard" is
# the time since the last update about the node arrived.
COLUMNS = (
    "host", "node", "name", "state", "step", "loss", "accu-\nracy", "samples\n/s", "peers", "re-\nlayed", "MB\nsent",
    "MB re-\nceived", "life", "heard", "version", "address",
)  # fmt: skip
COLUMN_DROP_ORDER = (
    "life", "MB re-\nceived", "peers", "heard", "re-\nlayed", "address", "version", "step", "samples\n/s", "MB\nsent",
    "name", "loss",
)  # fmt: skip
# These columns are left out if no node has a value under this key.
OPTIONAL_COLUMNS = {
    "host": "host", "name": "chosen_name", "accu-\nracy": "accuracy", "re-\nlayed": "relayed_links",
    "life": "incarnation", "version": "version", "address": "address",
}  # fmt: skip

LIMITS = {
    "rule": "nothing (more bytes would not help)",
    "cpu": "CPU time",
    "round_trip": "the round trip",
    "link": "the link's speed",
    "cap": "the upload cap",
    "experiment": "the experiment's [exchange] settings",
    "message_size": "the size of a message",
}


class StatusTable:
    """Renders a status report as a table that fits the terminal, followed by `note` unless the run is over.

    Print it with crop=False: the title may hold a path, which must stay on one line so that it can be copied.
    """

    def __init__(self, report: Report, note: str = "") -> None:
        self._report = report
        self._note = note

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        title, *detail_lines = headlines(self._report)
        yield Text(printable(title), style="bold", overflow="ignore")
        yield nodes_table(self._report, console, options.max_width)
        yield from (Text("  " + printable(line)) for line in detail_lines)
        if self._note and "is over" not in title:
            yield Text("  " + printable(self._note), style="dim")


def nodes_table(report: Report, console: Console, width: int, title: str = "") -> Table:
    """Return the table of a report's nodes, without the columns that do not fit into `width` characters."""
    nodes, banned = report["nodes"], [node["key"] for node in report["swarm"].get("banned", ())]
    shown = [n for n, column in enumerate(COLUMNS) if _is_shown(column, nodes)]
    rows = [_cells(node, report["when"], node["key"] in banned) for node in nodes]
    renamed = {"samples\n/s": f"{report['swarm'].get('unit', 'samples')}\n/s"}
    headers = [renamed.get(COLUMNS[n], COLUMNS[n]) for n in shown]
    drop_order = [renamed.get(name, name) for name in COLUMN_DROP_ORDER]
    drop_order = [name for name in drop_order if name in headers]
    return table_that_fits(title, headers, [[row[n] for n in shown] for row in rows], drop_order, console, width)


def headlines(report: Report) -> list[str]:
    """Return the summary lines about the whole swarm. The first is the table's title."""
    swarm = report["swarm"]
    if report["when"] == "past":
        return _headlines_from_run_folder(report)
    nodes = [node | {"name": shown_name(node)} for node in report["nodes"]]
    return [
        f"{swarm['experiment']}: {format_count(swarm['members'], 'member')}, {swarm['training']} training, "
        f"running for {duration(swarm['run_s'])}",
        *summary_lines(swarm),
        *_swarm_notes(swarm),
        *_ignored_node_notes(nodes),
        *_link_notes(nodes),
        *_limit_notes(nodes),
        *_version_notes(nodes),
    ]


def summary_lines(swarm: Report, *, is_past: bool = False) -> Iterator[str]:
    """Yield what is known of a swarm's progress, time left, loss, traffic and speed-up."""
    unit, is_running = swarm.get("unit", "samples"), "members" in swarm and not is_past
    if is_running and (total := swarm["samples_total"]):
        time_s = swarm.get("time_s")
        is_limited_by_time = time_s is not None and swarm["run_s"] / time_s >= swarm["samples"] / total
        length = duration(time_s) if time_s and is_limited_by_time else f"{total:,} {unit}"
        left = "" if swarm["ends_in_s"] is None else f", about {duration(swarm['ends_in_s'])} left"
        yield f"{swarm['progress']:.1%} of {length}, {format_rate(swarm['samples_per_s'])} {unit}/s{left}"
    totals = [] if swarm.get("loss") is None else [f"mean loss {_format_loss(swarm['loss'])}"]
    totals += [] if swarm.get("bytes_sent") is None else [f"{format_bytes(swarm['bytes_sent'])} sent in all"]
    if totals:
        yield ", ".join(totals)
    if is_running and swarm["training"] > 1 and swarm.get("speed_up"):
        worth = swarm["work_per_s"] / swarm["samples_per_s"]
        yield f"now {speed_up_text(swarm['speed_up'])}: a step counts as {worth:.0%} of one machine's"
    elif not is_running and swarm.get("speed_up") not in (None, 1.0):
        yield f"the swarm was {speed_up_text(swarm['speed_up'])}"


def _swarm_notes(swarm: Report) -> Iterator[str]:
    if owner_settings := swarm["owner_wants"]:
        labels = {"samples": swarm.get("unit", "samples")}
        yield "set by the owner: " + ", ".join(f"{labels.get(key, key)} {text}" for key, text in owner_settings.items())
    if banned := swarm.get("banned"):
        yield "banned by the owner: " + ", ".join(node["name"] for node in banned)
    if note := accuracy_note(swarm):
        yield f"accuracy: {note}"
    if absent := swarm.get("absent_classes"):
        yield f"no current member has held-out samples of {abbreviate_names(absent)}"


def _ignored_node_notes(nodes: list[Report]) -> Iterator[str]:
    """Yield a line for each node whose updates its peers reject, and one if the only two nodes are far apart."""
    live_nodes = [node for node in nodes if node["state"] in ("alive", "suspect")]
    ignoring_nodes = [node for node in live_nodes if node.get("ignores")]
    for node in live_nodes:
        if names := [other["name"] for other in ignoring_nodes if node["key"][:8] in other["ignores"]]:
            yield f"{node['name']} is ignored by {abbreviate_names(names)}: its model is far from their models"
    if len(live_nodes) == 2 and any(node.get("disputes") for node in live_nodes):
        first, second = (node["name"] for node in live_nodes)
        yield f"the models of {first} and {second} are far apart: check both members' learning rates and inputs"


def _link_notes(nodes: list[Report]) -> Iterator[str]:
    live_nodes = [node for node in nodes if node["state"] in ("alive", "suspect")]
    for node in live_nodes:
        if unreachable_count := node.get("cut_off_from"):
            yield (
                f"{node['name']} is cut off from {format_count(unreachable_count, 'member')}: "
                "its model is not the swarm's"
            )
    if any(node["state"] == UNHEARD for node in nodes):
        yield f"{UNHEARD}: no status updates arrive from these members, so they are not counted"
    if relayed := [
        f"{n['relayed_links']} of {n['links']} at {n['name']}" for n in live_nodes if n.get("relayed_links")
    ]:
        has_direct_links = any(node["links"] > node.get("relayed_links", 0) for node in live_nodes)
        suffix = "; all others direct" if has_direct_links else ""
        yield f"links: relayed by a meeting point: {abbreviate_names(relayed)}{suffix}"
    elif any(node["links"] for node in live_nodes):
        yield "links: all direct"


def _limit_notes(nodes: list[Report]) -> Iterator[str]:
    """Yield a line for each thing that keeps some live nodes from exchanging more."""
    for limit, text in LIMITS.items():
        if names := [node["name"] for node in nodes if node["state"] == "alive" and node.get("limit") == limit]:
            yield f"exchanges limited by {text}: {abbreviate_names(names)}"


def _version_notes(nodes: list[Report]) -> Iterator[str]:
    versions = {node.get("version") for node in nodes if node["state"] in ("alive", "suspect")}
    if None in versions and any(node.get("version") for node in nodes):
        yield "?: no member that answered knows this member's version and name"


def _is_shown(column: str, nodes: list[Report]) -> bool:
    if (key := OPTIONAL_COLUMNS.get(column)) == "accuracy":
        return any(node[key] is not None for node in nodes)
    if key == "chosen_name":
        return any(node.get(key) and node[key] != node["name"] for node in nodes)
    return key is None or any(node.get(key) for node in nodes)


def _headlines_from_run_folder(report: Report) -> list[str]:
    """Return the summary lines for an unreachable swarm, from the run's folder."""
    swarm = report["swarm"]
    states = {node["state"] for node in report["nodes"]}
    state_text = "does not answer"
    if states and states <= set(OUTCOMES):
        state_text = "is over" if states & {*COMPLETED} else "has stopped"
        if all(node.get("cut_off_from") for node in report["nodes"]):
            state_text += " here, cut off from the swarm"
    logged_at = swarm["last_event"]
    last_event_text = (
        f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(logged_at))}, {duration(time.time() - logged_at)} ago"
        if logged_at
        else "never"
    )
    result = swarm["result"] or {}
    accuracy = result_accuracy(result)
    outcome_text = f", {result['outcome']}: {result['why']}" if result.get("outcome") and result.get("why") else ""
    note = accuracy_note(result) or swarm.get("accuracy_note")
    return [
        f"PAST: {swarm['experiment']} {state_text}; this is what {report['run']} says",
        f"last event {last_event_text}; {swarm['progress']:.1%} done{outcome_text}"
        + (f", accuracy {accuracy:.1%}" if accuracy is not None else ""),
        *summary_lines(swarm, is_past=True),
        *([f"accuracy: {note}"] if note else []),
    ]


def _cells(node: Report, when: str, is_banned: bool) -> list[Cell]:
    """Return a row's cells, one for each of COLUMNS."""
    state = (
        node["state"] if node["state"] in ("suspect", "dead", "left", UNHEARD) or not node["phase"] else node["phase"]
    )
    if is_banned:
        state = "banned"
    elif node.get("cut_off_from") and node["state"] not in (*EARLY_EXIT_OUTCOMES, "suspect", "dead", UNHEARD):
        state = "was cut off" if when == "past" and node["state"] not in OUTCOMES else "cut off"
    elif node["state"] in OUTCOMES:
        state = node["state"]
    elif when == "past":
        state = f"was {state}"
    elif node.get("is_ignored") and node["state"] == "alive":
        state = "ignored"
    heard_s = node["heard_s"]
    address = node["address"].partition(",")[0]
    if heard_s is None:
        last_heard = "-"
    elif heard_s < 2 and when == "now":
        last_heard = "now"
    else:
        last_heard = duration(heard_s)
    meeting_point = parse_meeting_point(address)
    return [
        node.get("host", ""),
        node["name"],
        node.get("chosen_name") or ("-" if node.get("version") or "host" in node else "?"),
        Text(state, style=COLOURS.get(state, "dim" if when == "past" else "red")),
        _cell(node["step"], "{:,}".format),
        _cell(node["loss"], _format_loss) if node.get("is_loss_finite", True) else "NaN",
        format_percent(node["accuracy"]),
        _cell(node["samples_per_s"], format_rate),
        _cell(node["links"]),
        str(node.get("relayed_links", 0)),
        _cell(node["bytes_sent"], _format_megabytes),
        _cell(node["bytes_received"], _format_megabytes),
        _cell(node["incarnation"]),
        last_heard,
        node.get("version") or "?",
        f"waits at {meeting_point}" if meeting_point else address or "-",
    ]


def _cell(value: float | None, formatter: Callable[[float], str] = str) -> str:
    return "-" if value is None else formatter(value)


def _format_loss(loss: float) -> str:
    return f"{loss:.3f}" if not loss or 0.01 <= abs(loss) < 1e5 else f"{loss:.2e}"


def _format_megabytes(size: float) -> str:
    return f"{size / 1e6:,.1f}" if not 0 < size < 50_000 else "<0.1"
