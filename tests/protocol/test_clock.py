"""Tests of ProgressEstimator, which estimates the total samples of all members, and the run time.

Each peer gossips a *status* with its own sample count and its own estimate (`swarm_samples`, `run_s`). A node sums the
counts, and corrects the sum towards the median of the peers' estimates. Both steps must be robust to false reports.
"""

from __future__ import annotations

import json
import random
from typing import Any

import pytest

from gossip.protocol.interface.messages import Phase, State, Status, Update
from gossip.protocol.members.membership import MEMBERS_KNOWN_MAX, SUSPICION_S, Membership
from gossip.protocol.run_state.clock import CORRECTION_DECAY, DEAD_BAND_S, ProgressEstimator
from gossip.protocol.run_state.contributions import EXTRAPOLATE_MAX_S, PLAUSIBLE_SPEED_FACTOR, SLACK_S

A, B, C = b"a" * 32, b"b" * 32, b"c" * 32
RATE = 100.0  # samples per second of the node under test, and by default of its peers


class ClockHarness:
    """The estimator of a node that trains on 100 samples/s in two steps a second. Tests supply the peers' statuses."""

    def __init__(self) -> None:
        self.membership = Membership(b"m" * 32, "m:1", random.Random(1))
        self.clock = ProgressEstimator(self.membership)
        self.now = 0.0
        self.own_samples = 0
        self._sequence = 0

    def begin(self, seconds: float = 2.0) -> ClockHarness:
        """Start counting without peers, and train until the node's speed is known (200 samples by default)."""
        self.clock.begin(0, self.now)
        return self.train_for(seconds)

    def train_for(self, seconds: float) -> ClockHarness:
        for _ in range(round(2 * seconds)):
            self.now += 0.5
            self.own_samples += int(RATE / 2)
            self.clock.on_steps(self.own_samples, self.now)
            self.clock.advance(self.now)
        return self

    def receive_status(
        self, key: bytes, samples: float, rate: float = RATE, phase: Phase = Phase.TRAINING, **fields: Any
    ) -> None:
        """Deliver a status directly from the peer `key`.

        By default, B reports a very low estimate and every other peer a very high estimate. The estimate under test is
        then the median, and is not corrected.
        """
        self._sequence += 1
        fields = {"swarm_samples": 1 if key == B else 10**12, "run_s": self.clock.run_s} | fields
        status = Status(self._sequence, phase, samples=int(samples), samples_per_s=rate, **fields)
        self.membership.on_updates(key, (Update(key, "x:1", 0, State.ALIVE, status),), self.now)


@pytest.fixture
def harness() -> ClockHarness:
    return ClockHarness()


def test_estimate_sums_samples_of_all_members(harness: ClockHarness) -> None:
    """The sum consists of this node's exact count (3 s at RATE) and each peer's last reported count."""
    harness.begin()
    harness.receive_status(A, samples=150, rate=0.0)
    harness.receive_status(B, samples=80, rate=0.0)
    harness.train_for(1)
    assert harness.clock.samples == 300 + 150 + 80


def test_reports_are_extrapolated_for_a_limited_time(harness: ClockHarness) -> None:
    """In a large swarm a status may be many seconds old, so a living member is assumed to keep training."""
    harness.begin()
    harness.receive_status(A, samples=200, rate=150.0)
    harness.train_for(4)
    assert harness.clock.samples == pytest.approx(600 + 200 + 4 * 150)
    before = harness.train_for(EXTRAPOLATE_MAX_S).clock.samples
    assert harness.train_for(10).clock.samples - before == pytest.approx(10 * RATE), "A is no longer extrapolated"


def test_dead_members_samples_stay_counted(harness: ClockHarness) -> None:
    """A dead member's last count stays in the sum, but is no longer extrapolated."""
    harness.begin()
    harness.receive_status(A, samples=100)
    harness.membership.on_link_broken(A, harness.now, "reset")
    # Tick often: a node whose ticks are late assumes that it was suspended, and extends its timeouts.
    for tenth in range(int(10 * SUSPICION_S) + 1):
        harness.membership.on_tick(harness.now + tenth / 10, [])
    assert harness.train_for(10).clock.samples == pytest.approx(1_200 + 100)


def test_estimate_never_decreases(harness: ClockHarness) -> None:
    """If an estimate that is too high were lowered, a decaying learning rate would rise again."""
    harness.begin()
    harness.receive_status(A, samples=200)
    harness.train_for(2)
    before = harness.clock.samples
    harness.receive_status(A, samples=210, rate=1.0)
    after = harness.train_for(0.5).clock.samples
    assert before <= after < before + RATE


def test_own_speed_is_steady_between_reports(harness: ClockHarness) -> None:
    """A slow node reports only every eight steps. In between, its last measured speed applies."""
    harness.clock.begin(0, 0.0)
    for number in range(1, 9):
        harness.clock.on_steps(320 * number, 1.6 * number)
        harness.clock.advance(1.6 * number)
        assert harness.clock.status_fields(1.6 * number + 0.7)["samples_per_s"] == pytest.approx(200)
    harness.clock.advance(13.6)  # half a reporting interval after the last report
    assert harness.clock.samples == pytest.approx(8.5 * 320)
    assert harness.clock.status_fields(60.0)["samples_per_s"] < 70, "the speed decays if the trainer stops reporting"


# -- Joining ---------------------------------------------------------------------------------------------


def test_newcomer_starts_at_median_and_counts_nothing_twice(harness: ClockHarness) -> None:
    """One false estimate among three does not affect the newcomer's initial estimate."""
    for key, estimate in ((A, 50_000), (B, 50_200), (C, 10**15)):
        harness.receive_status(key, samples=20_000, swarm_samples=estimate, run_s=1e9 if key == C else 70.0)
    harness.clock.begin(0, harness.now)
    assert (harness.clock.samples, harness.clock.run_s) == (50_200, 70.0)
    harness.now += 1.0
    for key in (A, B, C):
        harness.receive_status(key, samples=20_100, swarm_samples=50_600)
    harness.train_for(0.5)
    assert 50_500 <= harness.clock.samples <= 50_700


def test_new_member_is_counted_from_its_first_sample(harness: ClockHarness) -> None:
    """A's samples are new. B has trained since before we began to count, so its total is not added again."""
    harness.begin(10)
    harness.receive_status(A, samples=250, rate=0.0)
    harness.receive_status(B, 10**5, rate=0.0)
    assert harness.train_for(1).clock.samples == pytest.approx(1_100 + 250)


# -- False reports ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("claim", [10**15, 2**62])
def test_implausible_claim_is_credited_at_median_speed(harness: ClockHarness, claim: int) -> None:
    """Both the claimed total and the claimed speed are implausible."""
    harness.begin()
    for _ in range(40):
        harness.receive_status(A, claim, rate=9e11)
        harness.train_for(0.5)
    assert harness.clock.samples == pytest.approx(200 + 2 * 20 * RATE, rel=0.02)


def test_implausible_claim_does_not_change_earlier_credit(harness: ClockHarness) -> None:
    """A slow peer is credited at the median speed only for the time after its false claim."""
    harness.begin()
    harness.receive_status(A, samples=0, rate=RATE / 10)
    for second in range(1, 101):
        harness.receive_status(A, second * RATE / 10, RATE / 10)
        harness.train_for(1)
    before = harness.clock.samples
    assert before == pytest.approx(200 + 100 * RATE * 1.1, rel=0.01)
    harness.receive_status(A, 10**15, RATE)
    assert harness.train_for(10).clock.samples - before == pytest.approx(2 * 10 * RATE, rel=0.06)


def test_fast_member_is_credited_in_full(harness: ClockHarness) -> None:
    """A peer may be ten times as fast as this node, and its count may jump because its reports are delayed."""
    harness.begin()
    harness.receive_status(A, samples=0, rate=10 * RATE)
    for second in range(8, 65, 8):
        harness.train_for(8)
        harness.receive_status(A, second * 10 * RATE, 10 * RATE)
    assert harness.train_for(0.5).clock.samples == pytest.approx(66.5 * RATE + 64.5 * 10 * RATE, rel=0.01)


def test_false_claims_are_bounded_by_plausibility_limit(harness: ClockHarness) -> None:
    """A peer can claim PLAUSIBLE_SPEED_FACTOR times a median node's samples, plus SLACK_S seconds at median speed."""
    harness.begin()
    harness.receive_status(A, samples=0)
    for _ in range(20):
        harness.train_for(0.5)
        harness.receive_status(A, PLAUSIBLE_SPEED_FACTOR * RATE * (harness.now - 2), rate=9e11)
    assert harness.clock.samples <= 200 + 10 * RATE * (1 + PLAUSIBLE_SPEED_FACTOR) + SLACK_S * RATE


# -- The median ------------------------------------------------------------------------------------------


def test_lagging_estimate_catches_up_at_double_speed_at_most(harness: ClockHarness) -> None:
    """The estimate approaches the peers' median gradually, so that the learning rate does not jump."""
    harness.begin()
    for key in (A, B):
        harness.receive_status(key, samples=0)
    for _ in range(20):
        for key in (A, B):
            harness.receive_status(key, harness.own_samples - 200, swarm_samples=50_000)
        before = harness.clock.samples
        harness.train_for(0.5)
        assert harness.clock.samples - before < 2.1 * 3 * RATE * 0.5
    assert harness.clock.samples == pytest.approx(200 + 2 * 3 * 10 * RATE, rel=0.06)


def test_estimate_ahead_of_peers_grows_at_half_speed(harness: ClockHarness) -> None:
    """An estimate above both peers' estimates grows more slowly, but never falls. One low report has no effect."""
    harness.begin()
    for _ in range(20):
        for key in (A, B):
            harness.receive_status(key, harness.own_samples, swarm_samples=1)
        harness.train_for(0.5)
    assert harness.clock.samples == pytest.approx(600 + 3 * 10 * RATE / 2, rel=0.1)
    before = harness.clock.samples
    for _ in range(20):
        harness.receive_status(A, harness.own_samples, swarm_samples=1)
        harness.receive_status(B, harness.own_samples, swarm_samples=10**12)
        harness.train_for(0.5)
    assert harness.clock.samples - before == pytest.approx((1 + CORRECTION_DECAY) * 3 * 10 * RATE, rel=0.05), (
        "the correction decays"
    )


def test_differences_within_dead_band_are_not_corrected(harness: ClockHarness) -> None:
    """Reports are always slightly stale.

    If nodes corrected for such small lags, they would all slow each other down.
    """
    harness.begin()
    for _ in range(20):
        for key in (A, B):
            harness.receive_status(
                key, harness.own_samples, swarm_samples=int(harness.clock.samples - 3 * RATE * DEAD_BAND_S * 0.9)
            )
        harness.train_for(0.5)
    assert harness.clock.samples == pytest.approx(200 + 400 + 3 * 10 * RATE, rel=0.02)


# -- Time ------------------------------------------------------------------------------------------------


def test_pause_stops_run_time_and_samples(harness: ClockHarness) -> None:
    """After the pause, the speed estimate continues from its previous value."""
    harness.begin(10)
    harness.clock.pause(harness.now)
    assert harness.clock.status_fields(harness.now)["samples_per_s"] == 0
    harness.now += 300
    harness.clock.advance(harness.now)
    assert (harness.clock.samples, harness.clock.run_s) == (1_000, 10.0)
    harness.clock.resume(harness.now)
    assert harness.clock.status_fields(harness.now)["samples_per_s"] == pytest.approx(RATE)
    harness.train_for(10)
    assert (harness.clock.samples, harness.clock.run_s) == (2_000, 20.0)


def test_run_time_converges_to_median(harness: ClockHarness) -> None:
    """The run time catches up at double speed, and ignores the false report from C."""
    harness.begin(10)
    for _ in range(40):
        for key, ahead_s in ((A, 10.0), (B, 10.0), (C, 1e9)):
            harness.receive_status(key, harness.own_samples, run_s=harness.now + ahead_s)
        harness.train_for(0.5)
    assert harness.clock.run_s == pytest.approx(40, abs=1.1)


# -- Checkpoints -----------------------------------------------------------------------------------------


def test_estimate_resumes_from_checkpoint(harness: ClockHarness) -> None:
    """The state survives a JSON round trip, and samples trained on meanwhile are counted once."""
    harness.begin()
    harness.receive_status(A, samples=200)
    harness.train_for(2)
    before = harness.clock.samples
    state = json.loads(json.dumps(harness.clock.state_dict()))
    restarted = ClockHarness()
    restarted.clock.restore(state)
    restarted.own_samples = harness.own_samples
    restarted.clock.begin(harness.own_samples, restarted.now)
    assert restarted.clock.samples == before and restarted.clock.run_s == harness.clock.run_s
    restarted.train_for(1)
    restarted.receive_status(A, samples=700)
    assert restarted.train_for(0.5).clock.samples == pytest.approx(550 + 700 + 50)


def test_entries_of_dropped_members_are_merged_into_one_total(harness: ClockHarness) -> None:
    """The samples of dropped members stay counted, but a separate entry for each would bloat the checkpoint."""
    harness.begin()
    for number in range(MEMBERS_KNOWN_MAX + 100):
        key = number.to_bytes(32, "big")
        harness.receive_status(key, samples=10, rate=0.0, swarm_samples=0)
        if number % 1_000 == 999:
            harness.clock.advance(harness.now, force=True)
            for member_key in list(harness.membership.members):
                del harness.membership.members[member_key]
    before = harness.train_for(1).clock.samples
    assert before >= 10 * (MEMBERS_KNOWN_MAX + 100)
    harness.train_for(1)
    assert harness.clock.samples == pytest.approx(before + RATE, abs=1)
    assert len(harness.clock.state_dict()["entries"]) <= MEMBERS_KNOWN_MAX
