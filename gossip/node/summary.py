"""Adds up the members' latest metrics: the swarm's progress, speed, speed-up, loss and time left.

`gossip status`, `gossip deploy status` and the board all take these from here, whether a member's metrics came from the
swarm or from a log. They have the keys of a `status` event. What is unknown is None, or absent in the metrics.
"""

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from gossip.node.history import RunHistory
from gossip.swarm.protocol.run_state.speed import work_and_speed_up

Metrics = Mapping[str, Any]
PRESENT_STATES = ("alive", "suspect", "training", "paused", "settling", "finished")
SILENT_S = 30.0  # a node that has logged nothing for so long has ended without a word


def summarise(
    members: Sequence[Metrics], total: int | None, limit_s: float | None, newest: Sequence[Metrics] = ()
) -> dict[str, Any]:
    """Return the state of a running swarm.

    The time left, "ends_in_s", is the remaining work over the members' present work per second, or what remains of the
    time limit if that is less. It is None while nobody trains.

    Args:
        members: The metrics of the live members.
        total: The run's length, in its unit.
        limit_s: Its time limit, if it has one.
        newest: The members that say how far the run is, if the others' metrics are older.
    """
    with_model = [member for member in newest or members if member.get("phase") != "joining"]
    samples = int(statistics.median(_known(with_model, "swarm_samples") or [0]))
    run_s = statistics.median(_known(newest or members, "run_s") or [0.0])
    speeds = [(member.get("samples_per_s") or 0.0, member.get("worth", 1.0)) for member in members]
    work_per_s, speed_up = work_and_speed_up(speeds)
    fractions = [*([samples / total] if total else []), *([run_s / limit_s] if limit_s else [])]
    times_left_s = [(total - samples) / work_per_s] if total and work_per_s else []
    times_left_s += [limit_s - run_s] if limit_s and work_per_s else []
    return {
        "members": len(members),
        "training": sum(member.get("phase") == "training" for member in members),
        "samples": samples,
        "samples_total": total,
        "time_s": limit_s,
        "samples_per_s": round(sum(per_s for per_s, _ in speeds), 4),
        "work_per_s": round(work_per_s, 4),
        "speed_up": round(speed_up, 2) or None,
        "run_s": round(run_s, 1),
        "progress": round(min(1.0, max(fractions)), 5) if fractions else None,
        "ends_in_s": round(max(0.0, min(times_left_s)), 1) if times_left_s else None,
    }


def summarise_logged(own: Sequence[Metrics], reported: Sequence[Metrics] = ()) -> dict[str, Any]:
    """Like `summarise`, for live members that have logged their own metrics, and those that they have reported on."""
    latest = max(own, key=lambda member: member.get("run_s", 0.0), default={})
    total = latest.get("samples_total")
    if total is None and latest.get("progress") and latest.get("swarm_samples"):  # up to version 0.8.0
        total = round(latest["swarm_samples"] / latest["progress"])
    return summarise([*own, *reported], total, latest.get("time_s"), newest=own)


def summarise_history(history: RunHistory) -> dict[str, Any] | None:
    """Like `summarise`, at the time of a log's last event; None if none of the log's own nodes ran then."""
    running = [node for node in history.nodes.values() if node.status and not node.end]
    own = [node.metrics for node in running if not node.is_reported and node.heard_at > history.last - SILENT_S]
    return summarise_logged(own, [node.metrics for node in running if node.is_reported]) if own else None


def loss_and_traffic(members: Sequence[Metrics]) -> dict[str, Any]:
    """Return the mean "loss" of the members that have not dropped out, and the "bytes_sent" by all."""
    present = [member for member in members if member.get("state") in PRESENT_STATES]
    losses, sent = _known(present or members, "loss"), _known(members, "bytes_sent")
    return {"loss": statistics.fmean(losses) if losses else None, "bytes_sent": sum(sent) if sent else None}


def _known(members: Iterable[Metrics], name: str) -> list[float]:
    return [member[name] for member in members if member.get(name) is not None]
