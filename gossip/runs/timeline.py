"""The progress of a whole swarm over a run: time, samples, bytes and accuracy, read from its events."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from gossip.history import COMPLETED, Event, drop_unmeasured


class Moment(NamedTuple):
    """The whole swarm at one time. Accuracies are fractions, from the latest evaluation of each living node."""

    seconds: float  # of training; time in which no node ran does not count
    samples: int  # sum of the nodes' own counts, because their estimates of the total lag behind
    bytes_sent: int  # by all nodes, killed ones included
    accuracy_mean: float
    accuracy_min: float


def moments_of(events: Iterable[Event], figure: str = "accuracy") -> list[Moment]:
    """Return the swarm's learning curve: a point whenever all live nodes have been re-evaluated, and a final one.

    The last one has the accuracies, on all held-out samples, of the nodes that finished. Where all nodes were stopped
    it has those of the nodes that left last. A killed node counts again once it is back and has been evaluated.

    figure: the field of the events that takes the place of the accuracy, such as "held_out_loss".
    """
    clock = _TrainingClock()
    now = 0.0
    moments: list[Moment] = []
    samples: dict[str, int] = {}  # by node, as everything below
    bytes_sent: dict[str, int] = {}
    accuracy: dict[str, float] = {}  # of living nodes, at their latest evaluation
    evaluated: set[str] = set()  # since the last moment
    finished: dict[str, float] = {}
    left: dict[str, float] = {}  # accuracies of the nodes that have left since the latest evaluation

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
            if event.get("looked_at") and figure in drop_unmeasured(event):
                now, left[node] = seconds, event[figure]
        elif name == "finished" and figure in drop_unmeasured(event):
            now, finished[node] = seconds, event[figure]
        elif name == "evaluated" and figure in drop_unmeasured(event):
            now, accuracy[node] = seconds, event[figure]
            evaluated.add(node)
            left.clear()
            if evaluated >= accuracy.keys():
                moments.append(moment(accuracy))
                evaluated.clear()
    last = finished or left
    return [*moments, moment(last)] if last else moments


class _TrainingClock:
    """Seconds since the first node began to train, less the time in which no node ran."""

    def __init__(self) -> None:
        self._began_at: float | None = None
        self._running: set[str] = set()
        self._ended_at = 0.0  # when a node last stopped running; 0 for never
        self._latest_at = 0.0

    def seconds_at(self, event: Event) -> float | None:
        """Advance the clock to the next event, and return the training time. Return None before training starts."""
        node, name, at = event["node"], event["event"], event["t"]
        if name == "started" and node in self._running:  # its last process died without reporting it
            self._running.discard(node)
            self._ended_at = self._latest_at
        self._latest_at = at
        if name == "training":
            if self._began_at is None:
                self._began_at = at
            elif self._ended_at and not self._running:
                self._began_at += at - self._ended_at
            self._running.add(node)
        elif self._began_at is not None and name in ("killed", "failed", "finished"):
            self._running.discard(node)
            self._ended_at = at
        return None if self._began_at is None else at - self._began_at
