"""Shares the figures that users' loops measure on their own held-out samples, so that each member can pool them.

A member's status holds its latest value of each metric, so nobody waits for anybody. A member's size is bounded like
its other claims (exchanging/data_weight.py). The room that these figures leave carries the member's latest
evaluation, for the others' records.
"""

import zlib
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from gossip.swarm.protocol.exchanging.data_weight import bounded
from gossip.swarm.protocol.interface.bookkeeping import put_newest
from gossip.swarm.protocol.interface.events import Effect
from gossip.swarm.protocol.interface.messages import METRICS_MAX, Status
from gossip.swarm.protocol.members.membership import Membership, is_alive_with_model

NAMES_MAX = 256  # of evaluations' values


class Reading(NamedTuple):
    """One member's value of a metric."""

    key: bytes
    value: float
    samples: int


class Readings(NamedTuple):
    """The peers' values of a metric, and whether a living peer has yet to report one for the final model."""

    peers: list[Reading]
    is_awaited: bool = False


def pooled(readings: Sequence[Reading]) -> float:
    """Return the mean of the values, weighted by their samples. It does not depend on their order."""
    readings = sorted(readings)
    weights = bounded([reading.samples for reading in readings])
    return sum(weight * reading.value for weight, reading in zip(weights, readings, strict=True)) / sum(weights)


class Metrics:
    """Publishes this member's metrics, and reads the others'. `linked` holds the keys of the neighbours."""

    def __init__(self, membership: Membership, linked: Collection[bytes]) -> None:
        self._membership = membership
        self._linked = linked
        # A status has only checksums of names. Members run the same program, so each knows the names from its own.
        self._shared_names: dict[int, str] = {}

    def share(self, values: Mapping[str, float]) -> None:
        """Put an evaluation's finite values into our status, as far as there is room. The first have priority."""
        names = {_shared_number_of(name): name for name in values}
        for number, name in names.items():
            put_newest(self._shared_names, number, name, NAMES_MAX)
        others = [metric for metric in self._membership.status.metrics if metric[0] not in names]
        earlier = [metric for metric in others if metric[0] in self._shared_names]
        pooled_metrics = [metric for metric in others if metric[0] not in self._shared_names]
        new = [(number, values[name], 1, False) for number, name in reversed(names.items())]
        self._membership.set_status(metrics=(*earlier, *new, *pooled_metrics)[-METRICS_MAX:])

    def shared_by(self, status: Status) -> dict[str, float]:
        """Return the values that a member has shared, as far as we know their names."""
        names = self._shared_names
        return {names[number]: value for number, value, _, _ in status.metrics if number in names}

    def publish(self, name: str, value: float, samples: int, is_final: bool = False) -> list[Effect]:
        """Tell the neighbours a finite value. Beyond METRICS_MAX names, the one that was published longest ago goes."""
        number = _number_of(name)
        others = [metric for metric in self._membership.status.metrics if metric[0] != number]
        self._membership.set_status(metrics=(*others, (number, value, samples, is_final))[-METRICS_MAX:])
        return self._membership.broadcast_updates(self._linked)

    def read(self, name: str, is_final: bool = False) -> Readings:
        """Return the living peers' latest values, or all values for the final model that we hold."""
        number = _number_of(name)
        final_mean = self._membership.status.final_mean
        readings = []
        is_awaited = False
        for member in self._membership.members.values():
            status = member.status
            metric = next((m for m in status.metrics if m[0] == number and m[3] == is_final), None)
            counts = bool(final_mean) and status.final_mean == final_mean if is_final else is_alive_with_model(member)
            if metric is not None and counts and not status.is_ignored and member.key not in self._membership.banned:
                readings.append(Reading(member.key, metric[1], metric[2]))
            is_awaited |= is_final and metric is None and is_alive_with_model(member)
        return Readings(readings, is_awaited)


def _shared_number_of(name: str) -> int:
    return _number_of(f"evaluated {name}")


def _number_of(name: str) -> int:
    return zlib.crc32(name.encode("utf-8", "replace"))
