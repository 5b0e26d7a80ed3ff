"""Tests of the run's elapsed time, which follows the members' median."""

import pytest

from gossip.swarm.protocol.interface.messages import Phase, State, Status
from gossip.swarm.protocol.members.member import Member
from gossip.swarm.protocol.run_state.run_time import DEAD_BAND_S, RunTime


def peers(now: float, *run_times: float) -> list[Member]:
    return [
        Member(bytes([n]) * 32, "x:1", 0, State.ALIVE, Status(1, Phase.TRAINING, run_s=run_s), now, is_first_hand=True)
        for n, run_s in enumerate(run_times)
    ]


def test_newcomer_begins_at_the_median() -> None:
    time = RunTime()
    time.begin(peers(0.0, 70.0, 70.0, 1e9), now=0.5)
    assert time.seconds == 70.5


@pytest.mark.parametrize(
    ("ahead_s", "expected_s"),
    [((10, 10, 1e9), 30 - DEAD_BAND_S), ((90, 90), 40), ((1e9,), 20), ((0.2, 0.2), 20)],
    ids=["reaches the median", "at most twice as fast", "one peer is no median", "dead band"],
)
def test_run_time_approaches_the_median(ahead_s: tuple[float, ...], expected_s: float) -> None:
    time = RunTime()
    for now in range(1, 21):
        time.advance(peers(now, *(now + ahead for ahead in ahead_s)), 1.0, now)
    assert time.seconds == pytest.approx(expected_s)


def test_run_time_ahead_of_the_peers_grows_at_half_speed() -> None:
    time = RunTime()
    time.seconds = 100.0
    time.advance(peers(1.0, 0.0, 0.0), 1.0, now=1.0)
    assert time.seconds == 100.5


def test_frozen_time_is_made_up_only_if_the_peers_kept_training() -> None:
    for peer_s, expected_s in ((1.0, 1.0), (61.0, 61.0), (1e9, 61.0)):
        time = RunTime()
        time.on_frozen(60.0)
        time.advance(peers(61.0, peer_s), 1.0, now=61.0)
        assert time.seconds == expected_s
