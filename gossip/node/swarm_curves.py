"""Combines the members' histories into curves of the whole swarm, over one clock.

Members report at different times, so each member's figures are interpolated to common times. The clock counts the
seconds in which the run went on. It rests on the log's own nodes alone, and leaves out pauses and stops.
"""

import math
import re
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.node.history import EARLY_EXIT_OUTCOMES, NUMBER_TYPES, Event, NodeHistory, RunHistory
from gossip.node.thinning import kept_indices

Floats = NDArray[np.float64]

POINTS_MAX = 300  # of a curve of the swarm
TOGETHER_S = 2.0  # members that begin or stop within this time do so together
# What trainers and their users call the figures that they measure on held-out samples.
HELD_OUT = r"(?:eval|val|valid|validation|dev|test|held_out)[_/]"
NAMES = {
    "held_out_loss": re.compile(rf"{HELD_OUT}loss(?:_epoch)?", re.IGNORECASE),
    "accuracy": re.compile(rf"accuracy|{HELD_OUT}(?:\w+_)?acc(?:uracy)?(?:_epoch)?", re.IGNORECASE),
}


def value_of(metric: str, event: Event) -> float | None:
    """Return an evaluation's "held_out_loss" or "accuracy", under whatever usual name; None if it has none."""
    values = (value for name, value in event.items() if NAMES[metric].fullmatch(name))
    return next((float(value) for value in values if isinstance(value, NUMBER_TYPES)), None)


class Series(NamedTuple):
    """One member's values of a figure, at seconds of the run. A loss that was not finite is NaN."""

    seconds: Floats
    values: Floats


class SwarmCurves:
    """The curves of a run. A `metric` is "loss" for the training loss, "held_out_loss" or "accuracy"."""

    def __init__(self, history: RunHistory) -> None:
        self.nodes = list(history.nodes.values())
        self._times, self._seconds = _run_clock(history.own_nodes)
        self._series: dict[str, list[Series]] = {}

    def seconds_at(self, times: Any) -> Floats:
        """Convert event times to seconds of the run."""
        return np.asarray(np.interp(times, self._times, self._seconds))

    def series(self, figure: str) -> list[Series]:
        """Return each node's series of a metric, or of a counter such as "bytes_sent". It may be empty."""
        if figure not in self._series:
            self._series[figure] = [self._series_of(_readings(node, figure)) for node in self.nodes]
        return self._series[figure]

    def _series_of(self, readings: Iterable[tuple[float, Any]]) -> Series:
        known = sorted((at, value) for at, value in readings if isinstance(value, NUMBER_TYPES))
        times, values = np.array(known, np.float64).reshape(-1, 2).T
        return Series(self.seconds_at(times), values)

    def times(self, metric: str) -> Floats:
        """Return the seconds at which a curve of this metric has its points. That of the loss lasts until the end."""
        seconds = np.unique(np.concatenate([[], *(series.seconds for series in self.series(metric))]))
        if metric == "loss" and seconds.size:
            seconds = np.union1d(seconds, self._seconds[-1:])
        return seconds[kept_indices(seconds.tolist(), POINTS_MAX)]

    def total(self, counter: str, seconds: Floats) -> Floats:
        """Return the sum of a counter over all members, also those that have gone, at these seconds."""
        total = np.zeros(len(seconds))
        for times, values in self.series(counter):
            if times.size:  # a counter goes back when its member restarts from a checkpoint
                total += np.interp(seconds, times, np.maximum.accumulate(values), left=0.0)
        return total

    def by_member(self, metric: str, seconds: Floats) -> np.ma.MaskedArray[Any, Any]:
        """Return [member, second] of a metric. It is masked before a member's first value, and once it has gone.

        A training loss is interpolated. An evaluation holds until the member's next one.
        """
        table = np.ma.masked_all((len(self.nodes), len(seconds)))
        departures = [self.departure_s(node) for node in self.nodes]
        if all(map(math.isfinite, departures)):  # the run was stopped, and its curve ends with those that left last
            departures = [math.inf if left >= max(departures) - TOGETHER_S else left for left in departures]
        for row, (departure, (times, values)) in enumerate(zip(departures, self.series(metric), strict=True)):
            if times.size:
                latest = values[np.maximum(0, np.searchsorted(times, seconds, side="right") - 1)]
                between = np.interp(seconds, times, values) if metric == "loss" else latest
                is_present = (times[0] <= seconds) & (seconds <= max(departure, times[-1]))
                table[row, is_present] = np.where(np.isnan(between), latest, between)[is_present]
        return table

    def mean(self, metric: str, seconds: Floats) -> list[float | None]:
        """Return the members' mean of a metric: None where it is unknown, and NaN where no member's is finite."""
        return self._combined(metric, seconds, np.mean)

    def lowest(self, metric: str, seconds: Floats) -> list[float | None]:
        """Like `mean`, for the lowest value."""
        return self._combined(metric, seconds, np.min)

    @np.errstate(over="ignore")  # a peer may claim any loss
    def _combined(self, metric: str, seconds: Floats, combine: Callable[[Floats], Any]) -> list[float | None]:
        table = self.by_member(metric, seconds)
        combined: list[float | None] = []
        for values, is_unknown in zip(table.data.T, np.ma.getmaskarray(table).T, strict=True):
            finite = values[~is_unknown & np.isfinite(values)]
            combined.append(float(combine(finite)) if finite.size else None if is_unknown.all() else math.nan)
        return combined

    def departure_s(self, node: NodeHistory) -> float:
        """Return when a node stopped before the run's end; inf if it did not."""
        return float(self.seconds_at(node.ended_at)) if node.end in EARLY_EXIT_OUTCOMES else math.inf

    def moments(self) -> list[dict[str, Any]]:
        """Return the swarm's figures over time, as `Run.moments` describes them."""
        seconds = np.unique(np.concatenate([self.times(metric) for metric in ("loss", *NAMES)]))
        columns = {
            "seconds": seconds.round(3).tolist(),
            "samples": [round(total) for total in self.total("samples", seconds)],
            "bytes_sent": [round(total) for total in self.total("bytes_sent", seconds)],
            "loss_mean": self.mean("loss", seconds),
            "held_out_loss_mean": self.mean("held_out_loss", seconds),
            "accuracy_mean": self.mean("accuracy", seconds),
            "accuracy_min": self.lowest("accuracy", seconds),
        }
        return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


def _readings(node: NodeHistory, figure: str) -> list[tuple[float, Any]]:
    """Return (time, value) for all of a node's events that may have the figure. The value is None where they do not."""
    if figure in NAMES:
        return [(point["t"], value_of(figure, point)) for point in node.points]
    events = [*node.statuses, *node.points, *filter(None, [node.result])]
    times = [event["t"] - event.get("age_s", 0.0) for event in events]
    is_nan = [figure == "loss" and event.get("is_loss_finite") is False for event in events]
    return [(at, math.nan if nan else event.get(figure)) for at, nan, event in zip(times, is_nan, events, strict=True)]


def _run_clock(nodes: Iterable[NodeHistory]) -> tuple[Floats, Floats]:
    """Return event times and the run's seconds at them. The clock advances while that of any of these nodes does."""
    clocks = [clock for node in nodes if len(clock := _own_clock(node))]
    if not clocks:
        return np.zeros(1), np.zeros(1)
    times = np.unique(np.concatenate([clock[:, 0] for clock in clocks]))
    steps = np.zeros(len(times) - 1)
    for own_times, run_s in (clock.T for clock in clocks):
        # A run time jumps when its node joins or restarts, so it counts only as far as time has passed.
        elapsed = np.cumsum([0.0, *np.clip(np.diff(run_s), 0.0, np.diff(own_times))])
        steps = np.maximum(steps, np.diff(np.interp(times, own_times, elapsed)))
    return times, min(clocks, key=lambda clock: clock[0, 0])[0, 1] + np.cumsum([0.0, *steps])


def _own_clock(node: NodeHistory) -> Floats:
    """Return rows of (event time, run time) from a node's first step on. Without a run time, all time counts."""
    statuses = [status for status in node.statuses if status.get("step") and "run_s" in status]
    rows = sorted((status["t"], status["run_s"]) for status in statuses)
    if not rows:
        began_at = node.joined_at or node.began_at
        rows = [(began_at, 0.0), (node.heard_at, node.heard_at - began_at)] if node.heard_at > began_at else []
    elif node.joined_at is not None and node.joined_at < rows[0][0]:
        rows.insert(0, (node.joined_at, max(0.0, rows[0][1] - (rows[0][0] - node.joined_at))))
    if rows and node.heard_at > rows[-1][0] and (node.result or node.points):  # it may evaluate after its last status
        rows.append((node.heard_at, rows[-1][1] + node.heard_at - rows[-1][0]))
    return np.array(rows, np.float64).reshape(-1, 2)
