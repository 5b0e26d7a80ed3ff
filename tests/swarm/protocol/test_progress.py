"""Tests of a run's progress, by samples or by time, and of how the run ends."""

import json
import math
import random

import pytest

from gossip.swarm.protocol.interface.messages import Phase, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.run_state.progress import EVALUATIONS, RunProgress

A, B = b"a" * 32, b"b" * 32


@pytest.fixture
def membership() -> Membership:
    return Membership(b"m" * 32, "m:1", random.Random(1))


def train(progress: RunProgress, seconds: float, since: float = 0.0) -> int:
    """Train at 100 samples a second, with one report per second. Return how many evaluations were due."""
    evaluations = 0
    for second in range(1, int(seconds) + 1):
        progress.on_steps(int(100 * (since + second)), since + second)
        evaluations += progress.evaluation_is_due()
    return evaluations


def start_progress(membership: Membership, samples_total: int = 10**9, time_s: float = math.inf) -> RunProgress:
    progress = RunProgress(membership, random.Random(1), samples_total, time_s)
    progress.begin(0, 0.0)
    return progress


@pytest.mark.parametrize(
    ("samples_total", "time_s", "why"),
    [
        (10_000, math.inf, "all 10,000 samples have been trained on"),
        (10**9, 100.0, "its time limit of 100 s has passed"),
    ],
)
def test_run_ends_at_sample_limit_or_time_limit(
    membership: Membership, samples_total: int, time_s: float, why: str
) -> None:
    """With either limit, the progress never exceeds 1, and forty evaluations become due."""
    progress = start_progress(membership, samples_total, time_s)
    assert train(progress, 50) == EVALUATIONS // 2 and progress.fraction == pytest.approx(0.5) and not progress.is_over
    assert train(progress, seconds=100, since=50) == EVALUATIONS // 2
    assert progress.fraction == 1.0 and progress.end == why and membership.status.wants_end


def test_progress_grows_by_work_and_not_by_samples(membership: Membership) -> None:
    """A restarted trainer's totals begin anywhere, so only their increase counts."""
    progress = RunProgress(membership, random.Random(1), 1_000)
    progress.begin(700, 0.0)
    progress.on_steps(710, 1.0, step_samples=1, work=5_000.0)
    assert progress.samples == 10
    progress.on_steps(750, 2.0, step_samples=1, work=5_010.0)
    assert (progress.samples, membership.status.worth) == (20, 0.25)
    assert progress.fraction_given_own_samples(758) == 0.022
    assert progress.fraction_for_seconds(1.0) == pytest.approx(25 * 0.25 / 1_000)


def test_progress_is_published_in_status(membership: Membership) -> None:
    """The status that a node gossips holds its own samples and speed, the swarm's total samples and the run time."""
    train(start_progress(membership), seconds=10)
    status = membership.status
    assert (status.samples, status.samples_per_s, status.swarm_samples, status.run_s) == (1_000, 100, 1_000, 10)
    assert not status.wants_end


def test_vote_to_end_is_withdrawn_when_node_leaves(membership: Membership) -> None:
    """If a user stops a node, that node's vote to end the run no longer counts."""
    progress = RunProgress(membership, random.Random(1), 10**9, target_accuracy=0.9)
    progress.begin(0, 0.0)
    for key in (A, B):
        update = Update(key, "x:1", incarnation=0, state=State.ALIVE, status=Status(sequence=1, phase=Phase.TRAINING))
        membership.on_updates(key, (update,), now=0.0)
    progress.on_evaluation(0.95, 1.0)
    assert membership.status.wants_end and not progress.is_over
    progress.stop(2.0)
    assert not membership.status.wants_end


def test_later_reports_can_undo_newcomers_conclusion_that_run_is_over(membership: Membership) -> None:
    """The first report may be false, and more reports correct the median."""
    progress = RunProgress(membership, random.Random(1), samples_total=10_000)
    for key, swarm_samples in ((A, 10**15), (B, 100)):
        status = Status(sequence=1, phase=Phase.TRAINING, swarm_samples=swarm_samples)
        membership.on_updates(key, (Update(key, "x:1", incarnation=0, state=State.ALIVE, status=status),), now=0.0)
        progress.advance(1.0 if key == A else 2.0)
        assert progress.is_over == (key == A)
    progress.begin(0, 3.0, donors_samples=[100])
    assert progress.fraction == 0.01 and not progress.is_over


def test_joiner_skips_evaluations_scheduled_before_it_joined(membership: Membership) -> None:
    """A joining node starts at the swarm's progress, and evaluates only at the next scheduled point."""
    progress = RunProgress(membership, random.Random(1), 10_000)
    progress.begin(0, 0.0, donors_samples=[5_000])
    assert progress.fraction == 0.5 and not progress.evaluation_is_due()


@pytest.mark.parametrize(
    ("donors", "expected"), [([], 0), ([5_100], 5_100), ([5_100, 1e15], 5_100), ([5_100, 0], 5_000)]
)
def test_progress_comes_only_with_weights(membership: Membership, donors: list[float], expected: int) -> None:
    """Untrained weights have none, whatever the peers say. Of a download's two donors, one may lie."""
    for key in (A, B):
        update = Update(key, "x:1", 0, State.ALIVE, Status(1, Phase.TRAINING, swarm_samples=5_000))
        membership.on_updates(key, (update,), now=0.0)
    progress = RunProgress(membership, random.Random(1), 10_000)
    progress.advance(1.0)
    progress.begin(3_000, 1.0, donors)
    assert progress.samples == membership.status.swarm_samples == expected


def test_progress_resumes_from_checkpoint(membership: Membership) -> None:
    """The samples, the run time and the evaluation count are all restored."""
    before = start_progress(membership, samples_total=10_000)
    train(before, seconds=50)
    after = RunProgress(membership, random.Random(1), samples_total=10_000)
    after.restore(json.loads(json.dumps(before.state_dict())), 5_000)
    after.begin(5_000, 1_000.0)
    assert (after.samples, after.run_s, after.evaluation_is_due()) == (5_000, 50.0, False)


@pytest.mark.parametrize("saved_samples", [1_000, 1_020, 1_049])
def test_resumed_progress_includes_the_steps_since_the_last_report(membership: Membership, saved_samples: int) -> None:
    """The trainer saves its weights a little after the protocol has saved its state."""
    before = start_progress(membership, samples_total=1_050)
    train(before, seconds=10)
    before.advance(11.0)
    after = RunProgress(membership, random.Random(1), samples_total=1_050)
    after.restore(json.loads(json.dumps(before.state_dict())), saved_samples)
    after.begin(saved_samples, 1_000.0)
    assert before.samples == 1_000 and after.samples == saved_samples and not after.is_over
