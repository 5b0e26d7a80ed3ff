"""The summary of a finished run: its plot, a table of its nodes, and the result in a few lines."""

import textwrap
from collections import Counter
from collections.abc import Sequence
from typing import Any

from gossip.builtin.runs.class_report import class_lines
from gossip.builtin.runs.result import UNKNOWN_KIND
from gossip.builtin.spec import Experiment
from gossip.node.folder import RunFolder
from gossip.node.history import NodeHistory, cut_off_note, probability_lines, speed_up_text
from gossip.node.loss_plot import save_loss_picture
from gossip.swarm.description import RunDescription
from gossip.ui.accuracy_plot import Curve, accuracy_picture, summary_curves
from gossip.ui.console import SwarmConsole
from gossip.ui.formats import format_count, format_percent, table_that_fits
from gossip.util.units import format_bytes

COLUMNS = (
    "node", "end", "joined", "steps", "accu-\nracy", "MB up", "MB down", "ex-\nchanges", "failed", "longest\ngap",
)  # fmt: skip
# On a narrow terminal, columns are dropped in this order.
COLUMN_DROP_ORDER = ("longest\ngap", "joined", "MB down", "failed", "ex-\nchanges", "MB up", "steps")
# With more than ROWS_MAX nodes, the table lists only the LEAST_ACCURATE_ROWS least accurate nodes.
ROWS_MAX = 24
LEAST_ACCURATE_ROWS = 8
# With more nodes than this, the plot shows only the best, the median and the worst accuracy.
CURVES_MAX = 16


def save(
    run: RunFolder,
    trained: Experiment | RunDescription,
    histories: Sequence[NodeHistory],
    result: dict[str, Any],
    when: str,
) -> None:
    """Write the plot and the result to the run's folder. `when` is the run's start time, for the plot's subtitle."""
    curves = [curve for curve in map(_curve, histories) if curve.points]
    partition = [trained.data.partition] if isinstance(trained, Experiment) else []  # a program divides its own data
    parts = [f"{len(histories)} nodes", *partition, when]
    subtitle = ", ".join(parts) + (", on synthetic samples" if "epsilon" in result else "")
    shown_curves = curves if len(curves) <= CURVES_MAX else summary_curves(curves)
    baseline = result.get("accuracy_alone_max")
    run.save_picture(accuracy_picture(shown_curves, trained.name, subtitle, alone=baseline, counts_steps=not partition))
    result["picture"] = str(run.picture)
    run.note(result=result)
    save_loss_picture(run)


def print_summary(result: dict[str, Any], console: SwarmConsole) -> None:
    """Print the table and the result."""
    terminal = console.console
    nodes = result["nodes"]
    shown_nodes = (
        nodes
        if len(nodes) <= ROWS_MAX
        else sorted(nodes, key=lambda node: node["accuracy"] or 0.0)[:LEAST_ACCURATE_ROWS]
    )
    title = (
        result["name"]
        if shown_nodes is nodes
        else f"{result['name']}: the {LEAST_ACCURATE_ROWS} least accurate of {len(nodes)}"
    )
    terminal.print(
        table_that_fits(title, COLUMNS, map(_cells, shown_nodes), COLUMN_DROP_ORDER, terminal, terminal.width)
    )
    console.say(_format_outcomes(nodes))
    for node in nodes:
        if node["why"]:  # the error that ended the node
            console.say(f"{node['id']} failed: {node['why']}")
    if result.get("accuracy_alone_max") is not None:
        console.say(
            f"alone    a node reaches at most {result['accuracy_alone_max']:.1%} "
            f"({result['alone_steps']:,} steps on its own shard)"
        )
    if result["accuracy_min"] is not None:
        console.say(
            f"together every survivor reaches at least {result['accuracy_min']:.1%} "
            f"(mean {result['accuracy_mean']:.1%}, mean model {result['accuracy_of_mean_model']:.1%})"
        )
    if digest := result.get("model_digest"):
        console.say(f"model    every survivor holds the same one, {digest}")
    if len(nodes) > 1 and (speed_up := result.get("speed_up")):
        console.say(f"speed    {speed_up_text(speed_up)}")
    if "epsilon" in result:
        unit = result.get("privacy_group", "sample")
        console.say(f"privacy  epsilon {result['epsilon']:g}, delta {result['delta']:g}, for each {unit}")
    if note := cut_off_note(result):
        console.say(f"cut off  {note}")
    if best := result.get("saved_instead"):  # the node whose model was saved instead of the mean
        console.say(f"apart    the nodes' models still differ, so {best['node']}'s is saved, not the mean")
    for line in (*class_lines(result), *probability_lines(result)):
        console.say(line)
    console.say(f"{result['seconds']:.1f} s of training, {_format_traffic(result['bytes_by_kind'])}")
    if inter_region_bytes := result.get("bytes_between_regions"):
        console.say(f"  {format_bytes(sum(inter_region_bytes.values()))} of that between regions")
    console.say(f"picture  {result['picture']}")


def _cells(node: dict[str, Any]) -> list[str]:
    """Return a row's cells, one for each of COLUMNS."""
    joined = f"{node['joined_at']:.1f} s" if node["joined_at"] is not None else "never"
    return [
        node["id"],
        node["end"],
        joined,
        f"{node['steps']:,}",
        format_percent(node["accuracy"]),
        f"{node['bytes_sent'] / 1e6:.2f}",
        f"{node['bytes_received'] / 1e6:.2f}",
        f"{node['exchanges']:,}",
        f"{node['exchanges_failed']:,}",
        f"{node['longest_gap_s']:.2f} s",
    ]


def _format_outcomes(nodes: list[dict[str, Any]]) -> str:
    """Summarise how the nodes ended: "4 of 6 nodes finished, 1 killed, 1 left"."""
    ends = Counter(node["end"] for node in nodes)
    finished = ends.pop("finished", 0)
    others = "".join(f", {count} {end}" for end, count in sorted(ends.items()))
    return f"{finished} of {format_count(len(nodes), 'node')} finished{others}"


def _format_traffic(bytes_by_kind: dict[str, dict[str, int]]) -> str:
    sent = {kind: count["sent"] for kind, count in bytes_by_kind.items() if count["sent"]}
    if not sent:
        return "nothing sent"
    labels = {UNKNOWN_KIND: "of nodes killed or failed"}
    kinds = ", ".join(f"{labels.get(kind, kind)} {format_bytes(count)}" for kind, count in sent.items())
    lines = textwrap.wrap(kinds, 78, initial_indent="  ", subsequent_indent="  ")
    return "\n".join([f"{format_bytes(sum(sent.values()))} sent in all:", *lines])


def _curve(history: NodeHistory) -> Curve:
    """Return a node's accuracy against the samples trained by all nodes and the bytes sent by this node."""
    evaluated = [point for point in history.points if "accuracy" in point]  # a user's loop may not log any accuracy
    points = [(point["swarm_samples"], point["bytes_sent"], point["accuracy"]) for point in evaluated]
    return Curve(history.name, points, joined=history.is_late, end=history.end)
