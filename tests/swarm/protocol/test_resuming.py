"""Tests of whether a restarted node continues from its checkpoint or downloads the swarm's model.

The node dials its seeds, which reply with a status. It then compares their *progress estimates*, the run's total
samples and elapsed time, with the estimate in its checkpoint.
"""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.swarm.protocol.interface.messages import Phase, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.newcomers.resuming import FIRST_REPORT_TIMEOUT_S, PROGRESS_LAG_MAX, Resuming, Source
from gossip.swarm.protocol.run_state.progress import RunProgress

A, B = b"a" * 32, b"b" * 32
TOTAL = 1_000_000  # length of the run in samples
SAVED = 500_000  # the swarm's samples at the time of the checkpoint


class RestartedNode:
    """A node that restarts from a checkpoint halfway through its run."""

    def __init__(self, samples: int = SAVED, run_s: float = 0.0) -> None:
        self.membership = Membership(b"m" * 32, "m:1", random.Random(1))
        self.progress = RunProgress(self.membership, random.Random(1), TOTAL, time_s=1_000.0)
        # "looks" counts all evaluations, and "looks_since" those since the best accuracy.
        state = {"samples": samples, "run_s": run_s, "looks": 0}
        self.progress.restore(state | {"stopping": {"best": 0.0, "looks_since": 0}}, own_samples=0)
        self.resuming = Resuming(self.progress)
        self.resuming.begin(((A, "a:1"), (B, "b:1,b:2")), 0.0)
        self.source = Source.UNDECIDED
        self.sequence = 0

    def receive_status(self, peer: bytes, phase: Phase, samples: int = 0, run_s: float = 0.0) -> None:
        self.sequence += 1
        status = Status(self.sequence, phase=phase, samples=samples, swarm_samples=samples, run_s=run_s)
        self.membership.on_updates(peer, (Update(peer, "x:1", 0, State.ALIVE, status),), now=0.0)
        self.resuming.on_members(peer)

    def is_far_behind_peer(self, peer: bytes, samples: int) -> bool:
        """Deliver the peer's status, and return whether the node now finds the swarm far ahead."""
        progress_estimate = self.progress.estimated_progress
        self.receive_status(peer, Phase.TRAINING, samples=samples)
        return self.resuming.is_far_behind(progress_estimate)


def node_training_alone() -> RestartedNode:
    """Return a restarted node that has heard from nobody, and has begun to train."""
    restarted = RestartedNode()
    restarted.resuming.choose(FIRST_REPORT_TIMEOUT_S)
    restarted.progress.begin(0, FIRST_REPORT_TIMEOUT_S)
    return restarted


def test_first_status_of_training_member_decides_source() -> None:
    """The model is downloaded only if that member is far ahead."""
    for ahead, source in (
        (0.9 * PROGRESS_LAG_MAX, Source.OWN),
        (1.1 * PROGRESS_LAG_MAX, Source.SWARM),
        (-0.3, Source.OWN),
    ):
        restarted = RestartedNode()
        assert restarted.resuming.choose(0.0) == Source.UNDECIDED
        restarted.receive_status(A, Phase.TRAINING, samples=SAVED + round(ahead * TOTAL))
        assert restarted.resuming.choose(0.1) == source


def test_status_of_joining_member_does_not_decide_source() -> None:
    """A newcomer or another restarted node often answers first, while the next seed may be training."""
    restarted = RestartedNode()
    restarted.receive_status(A, Phase.JOINING)
    assert restarted.resuming.choose(0.1) == Source.UNDECIDED
    restarted.receive_status(B, Phase.TRAINING, samples=SAVED + TOTAL // 4)
    assert restarted.resuming.choose(0.2) == Source.SWARM


def test_run_time_decides_source_in_a_run_that_is_limited_by_time() -> None:
    for run_s, source in ((510.0, Source.OWN), (530.0, Source.SWARM)):
        restarted = RestartedNode(run_s=500.0)
        restarted.receive_status(A, Phase.TRAINING, run_s=run_s)
        restarted.receive_status(B, Phase.TRAINING, run_s=run_s)
        assert restarted.resuming.choose(0.1) == source


def test_own_state_is_used_when_no_seed_is_left_to_wait_for() -> None:
    """The node decides immediately if all seeds are unreachable or lack a model, and after 2 s if they are silent."""
    restarted = RestartedNode()
    restarted.receive_status(A, Phase.JOINING)
    restarted.resuming.on_refused(B, "b:1")
    assert restarted.resuming.choose(0.1) == Source.UNDECIDED
    restarted.resuming.on_refused(B, "b:2")
    assert restarted.resuming.choose(0.1) == Source.OWN
    silent = RestartedNode()
    assert silent.resuming.choose(FIRST_REPORT_TIMEOUT_S - 0.1) == Source.UNDECIDED
    assert silent.resuming.choose(FIRST_REPORT_TIMEOUT_S) == Source.OWN and silent.resuming.may_still_download


def test_late_peer_report_triggers_download_only_soon_after_restart() -> None:
    """There is no download if the swarm is hardly ahead, or if the node has trained for long since its restart."""
    restarted = node_training_alone()
    assert not restarted.is_far_behind_peer(A, samples=SAVED + 5_000) and restarted.resuming.may_still_download
    assert restarted.is_far_behind_peer(B, samples=SAVED + TOTAL // 4) is False, "one report out of two may be false"
    assert restarted.is_far_behind_peer(A, samples=SAVED + TOTAL // 4)
    advanced = node_training_alone()
    advanced.progress.on_steps(TOTAL // 20, 60.0)
    assert not advanced.is_far_behind_peer(A, samples=SAVED + TOTAL // 4) and not advanced.resuming.may_still_download


def test_members_that_are_heard_of_later_can_show_that_swarm_is_ahead() -> None:
    restarted = RestartedNode()
    restarted.receive_status(A, Phase.TRAINING, samples=SAVED + 1_000)
    assert restarted.resuming.choose(0.1) == Source.OWN
    restarted.progress.begin(0, 0.1)
    assert [restarted.is_far_behind_peer(peer, samples=SAVED + TOTAL // 4) for peer in (B, b"c" * 32)] == [False, True]
    restarted.progress.advance(0.5)
    assert restarted.progress.fraction == 0.5, "the progress is that of our own model"


@pytest.mark.slow
@given(saved=st.lists(st.integers(1, TOTAL - 1), min_size=2, max_size=6), rng=st.randoms(use_true_random=False))
def test_at_least_one_of_jointly_restarted_nodes_keeps_its_state(saved: list[int], rng: random.Random) -> None:
    """If all nodes chose to download, no node could serve a model. Reports arrive late and in random order."""
    swarm = {bytes([number]) * 32: RestartedNode(samples) for number, samples in enumerate(saved)}
    all_reports: list[tuple[bytes, Phase, int]] = []
    for step in range(80):
        key, restarted = rng.choice(list(swarm.items()))
        now = step / 10
        restarted.progress.advance(now)
        reports = [report for report in all_reports if report[0] != key]
        before = restarted.progress.estimated_progress
        if reports and rng.random() < 0.7:
            peer, phase, samples = rng.choice(reports)
            restarted.receive_status(peer, phase, samples=samples)
        if restarted.source == Source.UNDECIDED:
            restarted.source = restarted.resuming.choose(FIRST_REPORT_TIMEOUT_S if rng.random() < 0.3 else 0.0)
            if restarted.source == Source.OWN:
                restarted.progress.begin(0, now)
        elif restarted.source == Source.OWN and restarted.resuming.is_far_behind(before):
            restarted.source = Source.SWARM
        phase = Phase.TRAINING if restarted.source == Source.OWN else Phase.JOINING
        all_reports.append((key, phase, int(restarted.progress.estimated_progress[0])))
        sources = [node.source for node in swarm.values()]
        assert Source.SWARM not in sources or Source.OWN in sources


@pytest.mark.parametrize("by_time", [False, True])
def test_swarms_lead_is_measured_relative_to_current_run_length(by_time: bool) -> None:
    """The run was complete at our checkpoint, and the owner has since made it ten times as long.

    With `by_time`, the run's length is a time limit instead of a sample limit.
    """
    restarted = RestartedNode(samples=0, run_s=1_000.0) if by_time else RestartedNode(samples=TOTAL)
    if by_time:
        restarted.progress.time_s = 10_000.0
        restarted.receive_status(A, Phase.TRAINING, samples=1, run_s=3_000.0)
    else:
        restarted.progress.samples_total = 10 * TOTAL  # the owner's command arrives before the member list
        restarted.receive_status(A, Phase.TRAINING, samples=3 * TOTAL)
    assert restarted.resuming.choose(0.1) == Source.SWARM
