"""A loop's side of pooled metrics, and of the decisions that its member makes together with the others."""

import math
import time
from numbers import Integral
from statistics import median_low
from typing import Any, NamedTuple

from gossip.errors import SpecError
from gossip.loop.sync.means import POLL_S, NodeHandle
from gossip.swarm.protocol.run_state.metrics import Reading, Readings, pooled

SAMPLES_MAX = 2**32 - 1


class Pooled(NamedTuple):
    """A metric over the held-out samples of these members."""

    value: float
    members: frozenset[bytes]
    readings: tuple[Reading, ...] = ()  # each member's part, our own first; none if our value is not finite


def checked_score(value: Any, samples: Any) -> tuple[float, int]:
    """Return a metric's value and samples as plain numbers. Raises SpecError if they are none."""
    if isinstance(samples, bool) or not isinstance(samples, Integral) or not 0 < int(samples) <= SAMPLES_MAX:
        raise SpecError(f"samples={samples!r:.60}: expected the number of held-out samples, such as len(validation)")
    try:
        if isinstance(value, str | bytes):
            raise TypeError
        return float(value.detach() if hasattr(value, "detach") else value), int(samples)
    except TypeError, ValueError, RuntimeError:
        raise SpecError(f"the score is {value!r:.60}: expected one number, such as the mean loss") from None


def pool(node: NodeHandle, name: str, own: Reading, *, is_published: bool, final_within_s: float | None) -> Pooled:
    """Pool our value with the peers' latest ones.

    Args:
        node: This member's node.
        name: The metric.
        own: Our value. One that is not finite is returned as it is, and is not published.
        is_published: Whether the peers may learn our value.
        final_within_s: For a value of the final model, how long to wait for the peers' values; otherwise None.
    """
    if not math.isfinite(own.value):
        return Pooled(own.value, frozenset([own.key]))
    is_final = final_within_s is not None
    if is_published:
        node.call(lambda e: e.act(lambda now: e.node.metrics.publish(name, own.value, own.samples, is_final)))
    deadline = time.perf_counter() + (final_within_s or 0.0)
    while (readings := _read(node, name, is_final)).is_awaited and time.perf_counter() < deadline:
        time.sleep(POLL_S)
    everybody = [own, *readings.peers]
    return Pooled(pooled(everybody), frozenset(reading.key for reading in everybody), tuple(everybody))


def agree_on_count(node: NodeHandle, name: str, wanted: int | None) -> int:
    """Vote that something should have happened `wanted` times, and return the count that most voters want.

    With None, only the peers' votes are counted.
    """
    votes = [int(reading.value) for reading in _read(node, name).peers]
    if wanted is not None:
        votes.append(wanted)
        node.call(lambda e: e.act(lambda now: e.node.metrics.publish(name, float(wanted), 1)))
    return median_low(votes or [0])


def _read(node: NodeHandle, name: str, is_final: bool = False) -> Readings:
    return node.call(lambda engine: engine.node.metrics.read(name, is_final)) or Readings([])
