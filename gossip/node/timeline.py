"""Builds one learning curve for all nodes of a run from its event log: time, samples, traffic and accuracy."""

from collections.abc import Iterable
from typing import NamedTuple

from gossip.node.history import COMPLETED, Event, drop_unmeasured


class Moment(NamedTuple):
    """One point of the curve. Accuracies are from 0 to 1, and come from each running node's latest evaluation."""

    seconds: float  # training time, excluding periods in which no node ran
    samples: int  # sum of the nodes' own counts, because their estimates of the total lag behind
    bytes_sent: int  # the total of all nodes, including killed nodes
    accuracy_mean: float
    accuracy_min: float


def moments_of(events: Iterable[Event], metric: str = "accuracy") -> list[Moment]:
    """Return the run's learning curve, with a point each time all running nodes have been evaluated again.

    A final point holds the accuracies of the nodes that finished, on all held-out samples. If the run was stopped
    before any node finished, that point uses the nodes that left last. A killed node is excluded until it has restarted
    and been evaluated again.

    Args:
        events: The run's events, in order.
        metric: The event field to report in the points' accuracy fields, such as "held_out_loss".
    """
    clock = _TrainingClock()
    now = 0.0
    moments: list[Moment] = []
    # The following collections are keyed by node name.
    samples: dict[str, int] = {}
    bytes_sent: dict[str, int] = {}
    accuracy: dict[str, float] = {}  # the latest accuracy of each running node
    evaluated: set[str] = set()  # the nodes that were evaluated since the last point
    finished_accuracy: dict[str, float] = {}  # of the nodes that completed the run
    departed_accuracy: dict[str, float] = {}  # of the nodes that have left since the latest evaluation

    def moment(accuracies: dict[str, float]) -> Moment:
        values = accuracies.values()
        return Moment(now, sum(samples.values()), sum(bytes_sent.values()), sum(values) / len(values), min(values))

    for event in events:
        seconds = clock.seconds_at(event)
        if seconds is None:
            continue
        node, name = event["node"], event["event"]
        for key, counts in (("bytes_sent", bytes_sent), ("samples", samples)):
            if key in event:
                counts[node] = max(counts.get(node, 0), event[key])
        if name in ("killed", "failed") or (name == "finished" and event.get("outcome") not in COMPLETED):
            accuracy.pop(node, None)
            # "looked_at" is the number of held-out samples that were evaluated.
            if event.get("looked_at") and metric in drop_unmeasured(event):
                now = seconds
                departed_accuracy[node] = event[metric]
        elif name == "finished" and metric in drop_unmeasured(event):
            now = seconds
            finished_accuracy[node] = event[metric]
        elif name == "evaluated" and metric in drop_unmeasured(event):
            now = seconds
            accuracy[node] = event[metric]
            evaluated.add(node)
            departed_accuracy.clear()
            if evaluated >= accuracy.keys():
                moments.append(moment(accuracy))
                evaluated.clear()
    final_accuracy = finished_accuracy or departed_accuracy
    return [*moments, moment(final_accuracy)] if final_accuracy else moments


class _TrainingClock:
    """Seconds since the first node began to train, less the time in which no node ran."""

    def __init__(self) -> None:
        self._started_at: float | None = None
        self._running: set[str] = set()
        self._ended_at = 0.0  # when a node last stopped running; 0 for never
        self._last_event_at = 0.0

    def seconds_at(self, event: Event) -> float | None:
        """Process the next event, and return the training time at that event. Return None before training starts."""
        node, name, at = event["node"], event["event"], event["t"]
        if name == "started" and node in self._running:  # its last process died without reporting it
            self._running.discard(node)
            self._ended_at = self._last_event_at
        self._last_event_at = at
        if name == "training":
            if self._started_at is None:
                self._started_at = at
            elif self._ended_at and not self._running:
                self._started_at += at - self._ended_at
            self._running.add(node)
        elif self._started_at is not None and name in ("killed", "failed", "finished"):
            self._running.discard(node)
            self._ended_at = at
        return None if self._started_at is None else at - self._started_at
