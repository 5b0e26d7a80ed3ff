"""Builds the report of `gossip status`, from a swarm's live members or from a run's folder.

In a report, "heard_s" is the age of a member's status in seconds, and "cut_off_from" is the number of members that it
has lost contact with. "ignores" lists the peers that it treats as outliers, and "disputes" names its only peer if that
peer's model is far away. "limit" is what keeps it from exchanging more. "owner_wants" holds the settings that the run's
owner has changed by command. "worth" is what one of a member's samples adds to the run's progress, "work_per_s" is the
sum of the samples per second weighted by that, and "speed_up" compares it with the fastest member alone.
"""

import math
import time
from collections.abc import Iterable
from typing import Any

from gossip.errors import GossipError
from gossip.node.folder import RunFolder
from gossip.node.history import COMPLETED, REAL_TIME_MIN_S, NodeHistory, RunHistory
from gossip.node.merging import merged
from gossip.node.naming import UNNAMED
from gossip.node.observe import read_events
from gossip.node.record import Record
from gossip.node.summary import SILENT_S, Metrics, loss_and_traffic, summarise, summarise_history
from gossip.swarm.description import RunDescription
from gossip.swarm.net.client import MemberRecord, SwarmClient
from gossip.swarm.net.member_names import Claim
from gossip.swarm.protocol.interface.messages import SCORES_MAX, Limit, Phase, State, Status
from gossip.swarm.protocol.reporting import loss_fields
from gossip.swarm.protocol.run_state.commands import BAN, ROLLBACK

# The "state" of a member that we know of only through a node that has lost contact with it.
UNHEARD = "unheard"
NAMES_WITHIN_S = 0.8  # members behind firewalls must not delay the table
Report = dict[str, Any]  # {"when": "now" | "past", "swarm": {...}, "nodes": [{...}, ...]}: what --json prints


def live_status_report(client: SwarmClient, names: dict[str, str]) -> Report:
    """Build a report of the swarm's current state.

    Args:
        client: A connection to the swarm. Call its `collect_names` first: a node's "version" and "chosen_name" are None
            where they are unknown.
        names: Node names known on this machine, by the first 8 hex digits of their keys.
    """
    latest_s = max((member.update.status.run_s for member in client.alive_members()), default=0.0)
    nodes = [
        _node_report(member, names, latest_s) | _version_and_name_fields(client.names.lookup(key))
        for key, member in client.members.items()
    ]
    unreachable_keys = _unreachable_members(client)
    nodes = [node | {"state": UNHEARD} if bytes.fromhex(node["key"]) in unreachable_keys else node for node in nodes]
    alive_members = [member for member in client.alive_members() if member.update.key not in unreachable_keys]
    nodes.sort(key=lambda node: (node["state"] in ("dead", "left", UNHEARD), shown_name(node), node["key"]))
    banned = [{"key": key, "name": names.get(key[:8], key[:8])} for key in client.banned]
    owner_settings = {
        # `registers` holds the latest command for each setting. For "run", it is "pause", "resume" or "stop".
        name: command.name if name == "run" else command.value
        for name, command in client.registers.items()
        if command.name not in (BAN, ROLLBACK)
    }
    swarm = _swarm_summary(alive_members, client.description, owner_settings) | {"banned": banned}
    swarm |= loss_and_traffic(nodes)
    if classes := client.description.own_classes:
        # "own_copies" means that each member measures the accuracy of its own copy of the model.
        swarm |= {"accuracy_of": "own_copies", "absent_classes": _absent_classes(alive_members, classes)}
    return {"when": "now", "swarm": swarm, "nodes": nodes}


def shown_name(node: Report) -> str:
    """Return a node's name on this machine, else the one that it has chosen, which is its host's by default."""
    is_unnamed = node["name"] in (node["key"][:8], UNNAMED)
    return str((is_unnamed and node.get("chosen_name")) or node["name"])


def _unreachable_members(client: SwarmClient) -> set[bytes]:
    """Return the keys of the members that we know of only through a node that has lost contact with its peers."""
    isolated_keys = {key for key, member in client.members.items() if member.update.status.cut_off_from}
    return {
        member.update.key
        for member in client.alive_members()
        if member.reported_by in isolated_keys and not member.is_first_hand
    }


def saved_status_report(run: RunFolder) -> Report:
    """Build a report of each node's last state from the run's event log.

    Raises:
        GossipError: If the run is unreadable.
    """
    history = run.history(only_present=True) if run.events.exists() else RunHistory(run.events)
    others = [member.history(only_present=True) for member in run.further_members()]
    return _report_of_history(run, merged([history, *others]))


def collected_status_report(record: Record) -> Report:
    """Build a report from a folder that holds several members' folders. Raises GossipError if it is unreadable."""
    return _report_of_history(record.folders[0], record.history) | {"run": str(record.path)}


def _report_of_history(run: RunFolder, history: RunHistory) -> Report:
    description = run.description()
    last_event_at = history.last
    samples = history.metrics.get("swarm_samples", 0)
    if 0.0 < last_event_at < REAL_TIME_MIN_S:  # a simulated run has virtual times, so use the file's modification time
        last_event_at = run.events.stat().st_mtime
    nodes = [
        _past_node_report(node, time.time() - last_event_at + history.last - node.heard_at)
        for node in history.nodes.values()
    ]
    result = _latest_result(run.notes().get("result"), history)
    summary = summarise_history(history) if time.time() < last_event_at + SILENT_S else None
    swarm = (summary or {"speed_up": (result or {}).get("speed_up"), "ends_in_s": None}) | {
        "experiment": description.name,
        "unit": description.unit,
        "result": result,
        **loss_and_traffic(nodes),
        "progress": round(history.progress(samples, description.length) or 0.0, 5),
        "last_event": last_event_at or None,
        "accuracy_note": history.accuracy_note,
    }
    return {
        "when": "past",
        "run": str(run.path),
        "swarm": swarm,
        "nodes": sorted(nodes, key=lambda node: node["name"]),
    }


def _past_node_report(node: NodeHistory, heard_s: float) -> Report:
    ended = {"samples_per_s": 0.0, "links": 0} if node.end else {}
    return logged_node_report(
        {"incarnation": 0} | ended | node.metrics,
        heard_s,
        key=node.key,
        name=node.name,
        address=node.address,
        state=node.state,
    )


def logged_node_report(metrics: Metrics, heard_s: float | None, **fields: Any) -> Report:
    """Return a node's entry in a report, from its logged metrics and these fields. What neither has is None."""
    unknown = dict.fromkeys(("incarnation", "step", "samples", "samples_per_s", "worth", "loss", "accuracy", "links"))
    unknown |= dict.fromkeys(("bytes_sent", "bytes_received", "progress", "limit"))
    usual = {"phase": "", "relayed_links": 0, "cut_off_from": 0, "ignores": [], "is_ignored": False, "disputes": ""}
    report = {
        name: metrics.get(name, default) for name, default in (unknown | usual | {"is_loss_finite": True}).items()
    }
    report |= {"key": "", "address": "", "heard_s": None if heard_s is None else round(max(0.0, heard_s), 1)}
    return report | _version_and_name_fields(None) | fields


def _latest_result(result: Report | None, history: RunHistory) -> Report | None:
    """Return the result in run.json, reconciled with the events of the node's latest start.

    A node that is killed or has a full disk writes no result, so the stored result may be from an earlier start.
    """
    if result is None or "nodes" in result:  # a result with "nodes" covers several nodes, and is not reconciled
        return result
    completed_first = sorted(history.own_nodes, key=lambda node: node.end not in COMPLETED)
    logged_result = next((node.result for node in completed_first), None)
    return (
        None if logged_result is None else result | {key: logged_result[key] for key in result if key in logged_result}
    )


def read_node_names(run: RunFolder | None) -> dict[str, str]:
    """Return the names of a run's nodes, by the first 8 hex digits of their keys."""
    if run is None or not run.events.exists():
        return {}
    return {
        event["key"]: event["node"]
        for member in (run, *run.further_members())
        for event in read_events(member.events, with_older=False, names=("started",))  # every log file begins with it
        if "key" in event
    }


def _swarm_summary(
    alive_members: Iterable[MemberRecord], description: RunDescription, owner_settings: dict[str, str]
) -> Report:
    """Return the swarm's totals and progress, and an estimate of when the run ends."""
    total = int(owner_settings.get("samples", description.length))
    limit_s = description.time_limit_s if math.isfinite(description.time_limit_s) else None
    summary = summarise([_metrics(member.update.status) for member in alive_members], total, limit_s)
    identity = {"experiment": description.name, "unit": description.unit, "spec": description.hash.hex()}
    return identity | summary | {"owner_wants": owner_settings}


def _absent_classes(alive_members: Iterable[MemberRecord], classes: Iterable[str]) -> list[str]:
    """Return the classes for which no live member has held-out samples; [] if the statuses are incomplete."""
    statuses = [member.update.status for member in alive_members]
    if not statuses or any(status.accuracy < 0 or len(status.scores) == SCORES_MAX for status in statuses):
        return []
    present_labels = {label for status in statuses for label, _, _ in status.scores}
    return [name for label, name in enumerate(classes) if label not in present_labels]


def _node_report(member: MemberRecord, names: dict[str, str], latest_s: float) -> Report:
    """Return one member's entry in the report. `latest_s` is the longest run time that any live member reports."""
    update = member.update
    status = member.update.status
    key = update.key.hex()
    return {
        "key": key,
        "name": names.get(key[:8], key[:8]),
        "address": update.address,
        "state": State(update.state).name.lower(),
        "incarnation": update.incarnation,
        **_metrics(status),
        **({} if member.is_alive else {"samples_per_s": None}),
        "accuracy": status.accuracy if status.accuracy >= 0 else None,
        "links": status.links,
        "relayed_links": status.relayed_links,
        "cut_off_from": status.cut_off_from,
        "ignores": status.ignored_names,
        "is_ignored": status.is_ignored,
        "disputes": status.disputes.hex(),
        "limit": Limit.name_of(status.limit),
        "bytes_sent": status.bytes_sent,
        "bytes_received": status.bytes_received,
        "command": status.command,
        # The age of this status in seconds. A status that another member forwarded was already old on arrival. That
        # delay is estimated from how far its run time lags behind the latest run time of any member.
        "heard_s": round(
            time.perf_counter() - member.received_at + (0.0 if member.is_first_hand else latest_s - status.run_s),
            1,
        ),
    }


def _metrics(status: Status) -> Report:
    """Return the fields of a status that a log has too."""
    return {
        "phase": Phase(status.phase).name.lower(),
        "step": status.step,
        "samples": status.samples,
        "samples_per_s": round(status.samples_per_s, 4),
        "worth": status.worth,
        "swarm_samples": status.swarm_samples,
        "run_s": round(status.run_s, 2),
        **loss_fields(status),
    }


def _version_and_name_fields(claim: Claim | None) -> Report:
    if claim is None:
        return {"version": None, "chosen_name": None}
    return {"version": claim.version or None, "chosen_name": claim.name or None}


def is_over(report: Report) -> bool:
    """Return whether the report shows no live member."""
    return report["when"] == "past" or not report["swarm"]["members"]


def current_report(client: SwarmClient | None, run: RunFolder | None, names: dict[str, str]) -> Report:
    """Report the live state if a member answers, else the last state in the run's folder.

    Args:
        client: A connection to the swarm, if there is one.
        run: The run's folder, if this machine has it.
        names: Node names known on this machine, by the first 8 hex digits of their keys.

    Raises:
        GossipError: If no member answers and there is no run folder.
    """
    if client is not None and client.is_linked:
        try:
            client.refresh()
            client.collect_names(NAMES_WITHIN_S, with_hearsay=True)
            return live_status_report(client, names)
        except GossipError:
            if run is None:
                raise
    if run is None:
        raise GossipError(
            "the swarm cannot be reached any more, and this machine has no run folder that tells how it ended"
        )
    return saved_status_report(run)
