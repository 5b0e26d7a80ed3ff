"""Tests that a streamed model's messages leave at an even rate over a long step."""

import math

import pytest

from gossip.swarm.protocol.exchanging.spreading import Spreading
from gossip.swarm.protocol.interface.events import SendPayload
from gossip.swarm.protocol.interface.messages import Header, PayloadKind


def offer(size: int) -> SendPayload:
    return SendPayload(b"peer", Header(PayloadKind.OFFER, 0, 0, 0), bytes(size))


def sending_times(spreading: Spreading, sizes: list[int], now: float) -> list[float]:
    """Hand over one message after the other at `now`, and return when each leaves."""
    times = [now for size in sizes for _ in spreading.filter([offer(size)], now, is_training=True)]
    while (due := spreading.next_deadline()) < math.inf:
        times += [due for _ in spreading.filter([], due, is_training=True)]
    return times


def test_rate_is_even_whatever_the_last_step_has_sent() -> None:
    spreading = Spreading()
    for now, scale in ((10, 1), (20, 100), (30, 3)):
        spreading.on_step(4.0, now)
        times = sending_times(spreading, [100 * scale, 200 * scale, 100 * scale], now)
        assert times == pytest.approx([now, now + 1, now + 3])


def test_nothing_waits_without_a_span_or_after_training() -> None:
    spreading = Spreading()
    spreading.on_step(0.0, 10.0)
    assert sending_times(spreading, [100, 100], 10.0) == [10.0, 10.0]
    spreading.on_step(4.0, 20.0)
    assert len(spreading.filter([offer(100), offer(100)], 20.0, is_training=False)) == 2
