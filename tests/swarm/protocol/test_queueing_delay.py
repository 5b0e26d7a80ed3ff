"""Tests of queueing delay estimation from time stamps, under clock offset, clock drift and false stamps."""

import random

import pytest

from gossip.swarm.protocol.exchanging.queueing_delay import (
    PEERS_MAX,
    TICKS_PER_S,
    TIMESTAMP_MODULUS,
    QueueingDelay,
    lag,
    stamp,
)

PEERS = [bytes([number]) * 32 for number in range(5)]


class Peer:
    """A simulated peer whose clock has the offset `ahead_s` and the relative rate error `drift`."""

    def __init__(self, key: bytes, ahead_s: float = 0.0, drift: float = 0.0) -> None:
        self.key = key
        self.ahead_s = ahead_s
        self.drift = drift

    def clock(self, now: float) -> float:
        return self.ahead_s + now * (1 + self.drift)

    def exchange(
        self, queues: QueueingDelay, now: float, outbound_s: float, inbound_s: float, processing_s: float = 0.05
    ) -> bool:
        """Record a request and its answer, which arrives at `now`. Return whether the timestamps were accepted."""
        sent_at = now - outbound_s - processing_s - inbound_s
        outbound = lag(stamp(sent_at), self.clock(sent_at + outbound_s))
        inbound = lag(stamp(self.clock(now - inbound_s)), now)
        return queues.on_trip(self.key, outbound, inbound, now - sent_at, now)


@pytest.mark.parametrize("ahead_s", [0.0, 1e7, -1e7, 2**32 / TICKS_PER_S - 3.0, 12345.6789])
def test_queue_is_attributed_to_correct_end(ahead_s: float) -> None:
    """This holds for any clock offset, including one near the point where stamps wrap around."""
    queues = QueueingDelay()
    peer = Peer(PEERS[0], ahead_s)
    for index, (own_delay_s, remote_delay_s) in enumerate([(0.0, 0.0), (0.4, 0.0), (0.4, 0.0), (0.0, 0.7), (0.0, 0.7)]):
        assert peer.exchange(queues, 100.0 + index, 0.03 + own_delay_s, 0.02 + remote_delay_s)
        if index in (2, 4):
            assert queues.local_delay_s(100.0 + index) == pytest.approx(own_delay_s, abs=1e-3)
            assert queues.remote_delay_s(PEERS[0]) == pytest.approx(remote_delay_s, abs=1e-3)


def test_processing_time_does_not_count_as_queue() -> None:
    """The time that a peer needs to finish its step is not part of either one-way delay."""
    queues = QueueingDelay()
    peer = Peer(PEERS[0])
    for index in range(6):
        peer.exchange(queues, 10.0 + 5 * index, outbound_s=0.01, inbound_s=0.01, processing_s=3.0 * (index % 2))
        assert max(queues.local_delay_s(10.0 + 5 * index), queues.remote_delay_s(PEERS[0])) < 1e-3


@pytest.mark.parametrize("drift", [1e-4, -1e-4])
def test_drifting_clocks_do_not_look_like_a_queue(drift: float) -> None:
    """The clocks drift for two hours, ten times as fast as a typical quartz clock, while both queues vary."""
    rng = random.Random(3)
    queues = QueueingDelay()
    peer = Peer(PEERS[0], ahead_s=50.0, drift=drift)
    max_error_s = 0.0
    for index in range(14_400):
        now = 10.0 + 0.5 * index
        own_delay_s, remote_delay_s = (rng.choice([0.0, 0.1, 0.2]) for _ in range(2))
        for _ in range(2):
            peer.exchange(queues, now, 0.02 + own_delay_s, 0.02 + remote_delay_s)
        if index > 100:  # by now an empty queue has been seen
            max_error_s = max(
                max_error_s,
                abs(queues.local_delay_s(now) - own_delay_s),
                abs(queues.remote_delay_s(PEERS[0]) - remote_delay_s),
            )
    assert max_error_s < 0.015


def test_standing_queue_is_not_mistaken_for_base_delay() -> None:
    """The minimum one-way delays expire, but the minimum round trip does not, so it still reveals the queue.

    A round trip cannot show which side has the queue, so half of the 0.5 s is attributed to each side.
    """
    queues = QueueingDelay()
    peer = Peer(PEERS[0])
    peer.exchange(queues, now=0.0, outbound_s=0.02, inbound_s=0.02)
    for index in range(3_600):
        peer.exchange(queues, 1.0 + index, outbound_s=0.52, inbound_s=0.02)
    assert queues.local_delay_s(3_600.0) == pytest.approx(0.25, abs=1e-2)


def test_clock_jump_resets_measurements() -> None:
    """A restarted peer has another clock offset, which shows as a queue longer than the whole round trip."""
    for ahead_s in (5_000.0, -5_000.0):
        queues = QueueingDelay()
        for index in range(3):
            Peer(PEERS[0]).exchange(queues, 10.0 + index, outbound_s=0.02, inbound_s=0.02)
        for index in range(3):
            Peer(PEERS[0], ahead_s).exchange(queues, 20.0 + index, outbound_s=0.02, inbound_s=0.02)
        assert queues.local_delay_s(23.0) == pytest.approx(0, abs=1e-3)
        assert queues.remote_delay_s(PEERS[0]) == pytest.approx(0, abs=1e-3)


@pytest.mark.parametrize("lie_s", [-0.4, 3.0])
def test_one_dishonest_peer_cannot_skew_estimate_of_our_queue(lie_s: float) -> None:
    """Each peer has one vote in the median, however many false delays it reports. `lie_s` shifts its timestamps."""
    queues = QueueingDelay()
    for index in range(4):
        for key in PEERS[:4]:
            own_queue_s = 0.5 if index > 1 else 0.0
            Peer(key).exchange(queues, 10.0 + index, 0.02 + own_queue_s, inbound_s=0.02)
        for _ in range(20):
            liar = Peer(PEERS[4], lie_s if index > 1 else 0.0)
            liar.exchange(queues, 10.0 + index, outbound_s=0.52, inbound_s=0.02, processing_s=3.5)
    assert queues.local_delay_s(13.0) == pytest.approx(0.5, abs=1e-3)


@pytest.mark.parametrize("seed", range(20))
def test_arbitrary_stamps_give_delays_within_round_trip(seed: int) -> None:
    """The table of peers also stays bounded."""
    rng = random.Random(seed)
    queues = QueueingDelay()
    for index in range(2_000):
        peer = rng.randrange(2 * PEERS_MAX).to_bytes(32, "big")
        outbound = rng.choice(
            [
                0,
                1,
                TIMESTAMP_MODULUS - 1,
                TIMESTAMP_MODULUS // 2,
                rng.randrange(TIMESTAMP_MODULUS),
                rng.randrange(3_000),
            ]
        )
        inbound = (
            rng.choice([0, TIMESTAMP_MODULUS - outbound, rng.randrange(TIMESTAMP_MODULUS), rng.randrange(3_000)])
            % TIMESTAMP_MODULUS
        )
        queues.on_trip(peer, outbound, inbound, rng.choice([0.0, 0.1, 1.0]), index * 0.01)
        assert 0 <= queues.local_delay_s(index * 0.01) <= 1.001
        assert 0 <= queues.remote_delay_s(peer) <= 1.001
    assert len(queues._peers) <= PEERS_MAX
