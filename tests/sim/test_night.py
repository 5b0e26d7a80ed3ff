"""Runs simulated nights of spot machines, and checks that they catch bugs in saving and resuming."""

from collections.abc import Callable

import pytest

from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.sim.night import run_night
from gossip.sim.trial import TrialFailed
from gossip.swarm.protocol.lifecycle import Lifecycle
from gossip.swarm.protocol.newcomers.resuming import Resuming, Source

CI_SEEDS = (5, 6, 8)  # a streamed, a medium and a small model
SEEDS = [pytest.param(seed, marks=pytest.mark.slow if seed in CI_SEEDS else pytest.mark.soak) for seed in range(1, 31)]


@pytest.mark.soak_except("6")
@pytest.mark.parametrize("seed", SEEDS)
def test_night_ends_with_one_good_model_and_loses_little(seed: int) -> None:
    assert run_night(seed).faults["outage"] > 0


@pytest.mark.slow
def test_newcomer_that_has_joined_a_wiped_first_member_takes_the_furthest_model() -> None:
    """Otherwise its untrained weights are averaged into the model of the member that returns next."""
    run_night(22)


@pytest.mark.slow
def test_download_from_two_runs_that_trained_apart_is_not_credited_with_the_further_one() -> None:
    run_night(56)


def restore_progress_without_weights(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LoopAsTrainer, "load", lambda self, read: None)


def keep_the_first_save(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("gossip.sim.night_members.is_worth_saving", lambda samples, saved_samples: not saved_samples)


def never_take_a_further_model(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Resuming, "choose", lambda self, now: setattr(self, "_deadline", float("inf")) or Source.OWN)
    patch.setattr(Lifecycle, "download_if_far_behind", lambda self, estimated_progress, now: [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("inject", "rule"),
    [
        (restore_progress_without_weights, "progress must belong to the weights"),
        (keep_the_first_save, "at most one interval"),
        (never_take_a_further_model, "progress must belong to the weights"),
    ],
)
def test_night_catches_injected_bug_and_says_how_to_replay_it(
    inject: Callable[[pytest.MonkeyPatch], None], rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    inject(monkeypatch)
    with pytest.raises(TrialFailed, match=rule) as failure:
        run_night(5)
    assert str(failure.value).splitlines()[-1].endswith("gossip simulate --night --seed 5")
