"""Tests of the congestion windows: one for this node's internet connection, and one for each peer's connection.

A *packet train* is a node's first three messages (offers), sent back to back to measure the bandwidth.
"""

import pytest

from gossip.swarm.protocol.exchanging.config import DEFAULTS
from gossip.swarm.protocol.exchanging.congestion import CongestionWindow, CongestionWindows
from gossip.swarm.protocol.exchanging.queueing_delay import TICKS_PER_S, TIMESTAMP_MODULUS

# `ours_target_s` and `theirs_target_s` are the target queueing delays on our and on the peer's internet connection.
CONFIG = DEFAULTS.congestion
A, B = b"a" * 32, b"b" * 32
# Bytes in flight (to all peers, to one peer). The values are so high that the windows count as full, and may grow.
SATURATED = (1e9, 1e9)


def lags(outbound_s: float, inbound_s: float, clock_offset_s: float = 1_000.0) -> tuple[int, int]:
    """Return the raw one-way delays in ticks, for a peer whose clock is ahead by `clock_offset_s`."""
    outbound_ticks = round((outbound_s + clock_offset_s) * TICKS_PER_S)
    inbound_ticks = round((inbound_s - clock_offset_s) * TICKS_PER_S)
    return outbound_ticks % TIMESTAMP_MODULUS, inbound_ticks % TIMESTAMP_MODULUS


def record_round_trips(
    windows: CongestionWindows, peer: bytes, outbound_s: float, inbound_s: float, count: int = 40, at: float = 0.0
) -> None:
    """Record `count` round trips of 10 kB with these one-way delays, two per second, starting at time `at`."""
    for index in range(count):
        round_trip_s = outbound_s + inbound_s + 0.01
        windows.on_trip(peer, lags(outbound_s, inbound_s), round_trip_s, 10_000, SATURATED, at + index * 0.5)


def test_window_grows_until_queue_is_near_target() -> None:
    """If the queue stays long, the window shrinks to its minimum and no further."""
    window = CongestionWindow(CONFIG.ours_target_s)
    link_bytes_per_s = 125_000
    for _ in range(300):
        queue_s = max(0.0, window.bytes / link_bytes_per_s - 0.1)
        window.on_trip(queue_s, window.bytes / 4, window.bytes, now=0.0)
    assert window.is_congested and 0.5 * CONFIG.ours_target_s < queue_s < 2 * CONFIG.ours_target_s
    for _ in range(300):
        window.on_trip(5.0, window.bytes / 4, window.bytes, now=0.0)
    assert window.bytes == CONFIG.window_min_bytes


def test_time_that_a_peer_takes_to_answer_does_not_excuse_a_queue() -> None:
    """A streamed model answers after its step, which is no sign of a long path."""
    windows = CongestionWindows()
    for index, outbound_s in enumerate([0.01] * 4 + [0.8] * 4):
        windows.on_trip(A, lags(outbound_s, 0.01), outbound_s + 3.0, 10_000, SATURATED, 3.0 * index)
    assert windows.is_congested


@pytest.mark.parametrize(("queue_s", "shrinks"), [(1.0, False), (4.0, True)])
def test_queue_that_spreading_will_avoid_ends_the_slow_start_at_the_same_size(queue_s: float, shrinks: bool) -> None:
    window = CongestionWindow(CONFIG.ours_target_s)
    for _ in range(CONFIG.recent_trips):
        window.on_trip(queue_s, 1_000, 1_000, now=0.0, avoidable_s=2.5)
    assert window.is_congested and (window.bytes < CONFIG.window_first_bytes) == shrinks


def test_a_window_that_is_not_used_does_not_grow() -> None:
    """An idle window that kept growing would no longer limit anything when traffic increases (RFC 7661)."""
    window = CongestionWindow(CONFIG.ours_target_s)
    for _ in range(100):
        window.on_trip(0.0, 1_000, 1_000, now=0.0)
    assert window.bytes == CongestionWindow(CONFIG.ours_target_s).bytes


def test_link_stops_counting_as_slow_after_period_without_congestion() -> None:
    """A slow link disables momentum averaging, so brief congestion must not mark a link as slow permanently."""
    window = CongestionWindow(CONFIG.ours_target_s)
    now = 0.0
    for queue_s, in_flight, is_slow in ((0.3, 50_000, True), (0.0, 50_000, True), (0.0, 1_000, False)):
        for _ in range(60):
            now += CONFIG.memory_s / 50
            window.on_trip(queue_s, 1_000, in_flight, now)
        assert window.is_congested == is_slow


def test_only_the_window_of_the_congested_end_shrinks() -> None:
    """One-way delays show which end has the queue, which round-trip times cannot."""
    for outbound_s, inbound_s in ((1.0, 0.0), (0.0, 1.0)):
        windows = CongestionWindows()
        record_round_trips(windows, A, outbound_s=0.05, inbound_s=0.05, count=4)
        record_round_trips(windows, A, 0.05 + outbound_s, 0.05 + inbound_s, at=2.0)
        assert (windows.local_window.bytes < 20_000) == bool(outbound_s)
        assert (windows.peer_window(A).bytes < 20_000) == bool(inbound_s)


def test_congested_peer_does_not_limit_other_peers() -> None:
    """One peer with a slow connection must not slow down the traffic to fast peers."""
    windows = CongestionWindows()
    for peer in (A, B):
        record_round_trips(windows, peer, outbound_s=0.01, inbound_s=0.01, count=4)
    record_round_trips(windows, B, outbound_s=0.01, inbound_s=3 * CONFIG.theirs_target_s, at=2.0)
    record_round_trips(windows, A, outbound_s=0.01, inbound_s=0.01, at=2.0)
    assert windows.peer_window(B).bytes == CONFIG.window_min_bytes and not windows.is_congested
    assert windows.total_bytes > 400_000


def test_impossible_time_stamps_shrink_only_their_senders_window() -> None:
    """The timestamps from A imply one-way delays that add up to more than the round-trip time."""
    windows = CongestionWindows()
    for index in range(40):
        windows.on_trip(A, (index * 7_919_000 % TIMESTAMP_MODULUS, 5), 0.1, 10_000, SATURATED, index * 0.5)
        windows.on_trip(B, lags(0.02, 0.02), round_trip_s=0.1, size=10_000, in_flight=SATURATED, now=index * 0.5)
    assert windows.peer_window(A).bytes == CONFIG.window_min_bytes
    assert windows.peer_window(B).bytes > 400_000 and windows.local_window.bytes > 400_000


def test_reopened_link_starts_with_fresh_measurements() -> None:
    """A new connection may take another route, or lead to a restarted process with another clock offset."""
    windows = CongestionWindows()
    record_round_trips(windows, A, outbound_s=0.05, inbound_s=0.05, count=4)
    windows.forget(A)
    assert windows.peers == 0
    windows.on_trip(A, lags(outbound_s=0.5, inbound_s=0.5, clock_offset_s=-77.0), 1.1, 10_000, SATURATED, 9.0)
    assert windows.queues.remote_delay_s(A) == 0.0


def window_after_packet_train(delays_s: tuple[float, ...], peers: tuple[bytes, ...] = (A, A, A)) -> CongestionWindow:
    """Return our window after three offers that were sent together and arrived with these delays."""
    windows = CongestionWindows()
    for peer, outbound_s in zip(peers, delays_s, strict=True):
        windows.on_trip(peer, lags(outbound_s, 0.01), outbound_s + 0.01, 4_000, (12_000, 12_000), outbound_s + 0.01)
    return windows.local_window


def test_packet_train_sets_the_window_of_a_slow_link() -> None:
    """Offers of 2,000 bytes that arrive 0.05 s apart imply 40,000 bytes/s. The shortest round trip is 0.06 s."""
    window = window_after_packet_train((0.05, 0.1, 0.15))
    assert window.is_congested and window.bytes == pytest.approx(40_000 * (0.06 + CONFIG.ours_target_s), rel=0.01)


@pytest.mark.parametrize(
    ("delays_s", "peers"),
    [((0.03, 0.032, 0.034), (A, A, A)), ((0.001, 0.002, 0.1), (A, A, A)), ((0.05, 0.1, 0.15), (A, B, A))],
    ids=["10 mbit/s", "one offer is delayed", "different peers"],
)
def test_packet_train_keeps_initial_window_unless_link_is_slow(delays_s: tuple, peers: tuple) -> None:
    window = window_after_packet_train(delays_s, peers)
    assert not window.is_congested and window.bytes >= CONFIG.window_first_bytes


@pytest.mark.parametrize(("one_way_s", "is_queue"), [(0.02, True), (0.3, False)])
def test_jitter_on_long_path_does_not_count_as_queue(one_way_s: float, is_queue: bool) -> None:
    windows = CongestionWindows()
    record_round_trips(windows, A, one_way_s, one_way_s, count=3)
    record_round_trips(windows, A, one_way_s + 0.2, one_way_s, count=5, at=2.0)
    assert windows.is_congested is is_queue
