"""Builds the data for one run's page in the web dashboard: its nodes, curves and recent events.

In the JSON that the browser receives, a "figure" is a metric, and "moments" are the notable events on the run's
timeline, such as a node's failure or a command.
"""

import bisect
import functools
import math
import threading
import time
from collections.abc import Iterator, Sequence
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Any

from gossip.apps.board.swarm_log import SwarmLog
from gossip.node.forecast import forecast
from gossip.node.history import COMPLETED, OUTCOMES, POINT_FIELDS, Event, NodeHistory, RunHistory
from gossip.node.listing import has_iid_shards, shown_state
from gossip.node.merging import merged
from gossip.node.run_row import Row
from gossip.node.status import UNHEARD, Report
from gossip.node.summary import loss_and_traffic, summarise_history
from gossip.node.swarm_curves import value_of
from gossip.platforms.limits import available_cores, available_memory, load_average

POINTS_MAX = 300  # maximum points per curve, which is roughly a chart's width in pixels
# Maximum points per metric over all nodes; full curves of fifty nodes would take seconds to draw.
ALL_POINTS_MAX = 6_000
AXES = ("t", "step", "samples", "bytes_sent")
# The fields of an event that are not plotted as curves.
NON_METRIC_FIELDS = {"node", "event", "left_out", "looked_at", *POINT_FIELDS}
STATUS_METRICS = ("loss", "samples_per_s")  # the metrics that are plotted from a node's periodic status events
NODE_METRICS = (
    "step", "loss", "samples", "bytes_sent", "bytes_received", "accuracy", "exchanges", "exchanges_failed",
    "samples_per_s", "distance", "worth",
)  # fmt: skip
ACTIVE_STATES = ("running", "paused", "preparing")
STOPPED_NODE_FIELDS: dict[str, Any] = {
    "samples_per_s": None,
    "sent_per_s": 0.0,
    "links": [],
    "relayed": [],
    "link_count": None,
}
CACHED_RUNS_MAX = 50  # the maximum number of runs whose events are kept in memory


class OpenRuns:
    """Caches the event logs of runs that are open in a browser. Thread-safe."""

    def __init__(self) -> None:
        self._logs = functools.lru_cache(CACHED_RUNS_MAX)(lambda run: SwarmLog())
        self._lock = threading.Lock()

    def refresh(
        self,
        run: Path,
        since: float = 0.0,
        others: Sequence[Path] = (),
        jobs: Sequence[Path] = (),
        report: Report | None = None,
    ) -> dict[str, Any]:
        """Read the run's new events and return its state, with only the points and events later than `since`.

        Args:
            run: The run's folder.
            since: A time of its events.
            others: The folders of its other members.
            jobs: The folders of queue jobs, whose printed metrics are shown unless the members have recorded them.
            report: The swarm's report, if it goes on without the members of these folders.
        """
        with self._lock:
            histories = self._logs(run).update([run, *others])
            if report:
                _record_report(max(histories, key=attrgetter("last")), report)
            log = merged(histories)
            state = _state(log, since, has_iid_shards(run), report["swarm"] if report else summarise_history(log) or {})
            known = {name for node in log.nodes.values() for name in node.metrics}
            for job_log in (self._logs(job).update([job])[0] for job in jobs):
                printed = (curve for node in job_log.nodes.values() for curve in node_curves(node, since, POINTS_MAX))
                state["curves"] += [curve for curve in printed if curve["figure"] not in known]
                state["moments"] += [e for e in job_log.moments if e["event"] == "finding" and e["t"] > since]
                state["last"] = max(state["last"], job_log.last)
            return state


def _record_report(history: RunHistory, report: Report) -> None:
    """Continue a history, in memory, with the events that its member would have logged about the others."""
    if not history.own_nodes or history.last >= report["asked_at"]:
        return
    event = {"t": report["asked_at"], "node": history.own_nodes[0].name, "event": "peer_status"}
    for node in report["nodes"]:
        state = {"dead": "killed", "left": "left"}.get(node["state"]) or node["phase"]
        fields = {name: node[name] for name in (*NODE_METRICS, "links", "is_loss_finite") if node.get(name) is not None}
        history.on_event(event | fields | {"peer": node["key"][:8], "name": node["chosen_name"], "state": state})


def _state(log: RunHistory, since: float, is_iid: bool, summary: Report) -> dict[str, Any]:
    names = {node.key: node.name for node in log.nodes.values()}
    nodes = sorted(log.nodes.values(), key=lambda node: (len(node.name), node.name))
    max_points = max(30, min(POINTS_MAX, ALL_POINTS_MAX // max(1, len(nodes))))
    is_over = all(node.end for node in nodes)
    speed_ups = [node.metrics.get("speed_up") for node in log.own_nodes] if is_over else [summary.get("speed_up")]
    speed_up = next(filter(None, speed_ups), None) if len(nodes) > 1 else None
    shown_nodes = [_node(node, names) for node in nodes]
    return {
        "first": log.first,  # the times of the first and the last event
        "last": log.last,
        "figures": log.metrics | loss_and_traffic(shown_nodes) | {"speed_up": speed_up},
        "accuracy_note": log.accuracy_note,
        "forecast": (forecast(log, is_iid) or {}) | {"ends_in_s": summary.get("ends_in_s")},
        "machine": _machine(),
        "nodes": shown_nodes,
        "curves": [curve for node in nodes for curve in node_curves(node, since, max_points)],
        "moments": [event for event in _each_command_once(log.moments) if event.get("t", 0.0) > since],
    }


def with_report(row: Row, report: Report | None) -> Row:
    """Return a row as it is shown. `report` is that of a swarm that goes on without the members of its folders."""
    if report is None:
        return row | {"state": shown_state(row)}
    swarm = report["swarm"]
    return row | {
        "state": "paused" if swarm["owner_wants"].get("run") == "pause" else "running",
        "why": "its members on this machine have ended",
        "is_elsewhere": True,
        "progress": swarm["progress"],
        "samples": swarm["samples"],
        "loss": swarm["loss"],
        "nodes": max(row["nodes"], len(report["nodes"])),
        "sent": swarm["bytes_sent"],
        "seconds": round(time.time() - row["began"], 1),
    }


def with_run_state(view: dict[str, Any], row: Row) -> dict[str, Any]:
    """Add the state in a run's row to a result of `OpenRuns.refresh`, and clear its live metrics if the run has ended.

    The log alone does not reveal the state: a job may have printed nothing, and a killed node does not log its end.
    """
    state = row["state"]
    view = view | {"state": state, "why": row["why"]}
    if state not in ACTIVE_STATES or row.get("is_elsewhere"):
        view["figures"] = view["figures"] | {"progress": row["progress"]}
    if state in ACTIVE_STATES:
        return view

    def ended(node: dict[str, Any]) -> dict[str, Any]:
        is_unheard = node["is_reported"] and row["outcome"] not in COMPLETED  # it may train on
        return node | STOPPED_NODE_FIELDS | {"state": UNHEARD if is_unheard else state}

    nodes = [node if node["state"] in OUTCOMES else ended(node) for node in view["nodes"]]
    return view | {"forecast": None, "nodes": nodes, "figures": view["figures"] | {"samples_per_s": 0.0}}


def _machine() -> dict[str, float]:
    """Return this machine's load, cores and free memory. The nodes may run on other machines."""
    return {"load": round(load_average(), 1), "cores": available_cores(), "free": available_memory()}


def _node(node: NodeHistory, names: dict[str, str]) -> dict[str, Any]:
    result = node.result or {}
    return {
        "name": node.name,
        "key": node.key,
        "state": node.state,
        "is_reported": node.is_reported,  # whether it is known only through another member's log
        "is_loss_finite": node.is_loss_finite,
        "link_count": node.metrics.get("links"),
        **{name: node.metrics.get(name) for name in NODE_METRICS},
        "held_out_loss": value_of("held_out_loss", node.metrics),  # under the name that its trainer gives it
        "sent_per_s": node.per_s("bytes_sent"),
        "links": sorted({names.get(peer, peer[:8]) for peer in node.links}),
        "relayed": sorted({names.get(peer, peer[:8]) for peer in node.relayed}),
        "cut_off_from": node.metrics.get("cut_off_from", 0),  # the number of members that the node cannot reach
        "is_ignored": node.metrics.get("is_ignored", False),  # whether the other members reject the node's updates
        "sent_to": {names.get(peer, peer): sent for peer, sent in _bytes_sent_by_peer(result).items()},
        "by_kind": result.get("bytes_by_kind") or {},  # bytes sent and received, by kind of traffic
        **(dict(_metrics(node.metrics)) if node.metrics.get("event") == "metrics" else {}),
    }


def _bytes_sent_by_peer(result: Event) -> dict[str, int]:
    """Return the bytes sent to each peer, from a node's final result."""
    by_peer = result.get("bytes_sent_by_peer") or {}
    return {peer: sum(sent.values()) if isinstance(sent, dict) else sent for peer, sent in by_peer.items()}


def _metrics(event: Event) -> Iterator[tuple[str, float]]:
    for name, value in event.items():
        if name not in NON_METRIC_FIELDS and isinstance(value, int | float) and not isinstance(value, bool):
            yield name, value


def _each_command_once(moments: Sequence[Event]) -> Iterator[Event]:
    """Leave out the owner's commands that another member has logged before."""
    sequences = set()
    for event in moments:
        if (sequence := event.get("sequence") if event["event"] == "command" else None) not in sequences:
            yield event
        if sequence is not None:
            sequences.add(sequence)


def node_curves(node: NodeHistory, since: float, max_points: int) -> Iterator[dict[str, Any]]:
    """Yield one curve per metric, with the points later than `since`, downsampled to about `max_points`.

    A curve is {"node": name, "figure": metric name, "t": [...], "step": [...], ..., "y": [...]}.
    """
    points_by_metric: dict[str, list[tuple[Event, float]]] = {}
    for event in _events_after(node.points, since):
        for name, value in _metrics(event):
            points_by_metric.setdefault(name, []).append((event, value))
    for event in _events_after(node.statuses, since):
        if event.get("step"):
            for name in STATUS_METRICS:
                if event.get(name) is not None:
                    points_by_metric.setdefault(name, []).append((event, event[name]))
    for name, points in points_by_metric.items():
        points.sort(key=lambda point: point[0]["t"])
        stride = math.ceil(len(points) / max_points)
        sampled_points = points[::stride]
        if sampled_points[-1] is not points[-1]:
            sampled_points.append(points[-1])
        axes = {axis: [event.get(axis, 0) for event, _ in sampled_points] for axis in AXES}
        yield {"node": node.name, "figure": name, **axes, "y": [value for _, value in sampled_points]}


def _events_after(events: list[Event], since: float) -> list[Event]:
    """Return the events after `since`. Uses binary search, because the page polls thousands of events every second."""
    return events[bisect.bisect_right(events, since, key=itemgetter("t")) :]
