"""What holds for PyTorch, NumPy, JAX and Keras alike."""

import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from linear_members import Member, Train, X, initial_weight, loss

from gossip.errors import GossipError
from gossip.loop.saving.folder_checkpoint import checkpointed_member
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient")]


@contextmanager
def waiting(train: Train, member: Member, until: threading.Event | None = None) -> Iterator[Member]:
    """Run a member on a thread. It makes no step until the event is set; without one, it leaves after the block."""
    joined, goes_on = threading.Event(), until or threading.Event()

    def before_step(member: Member) -> bool:
        joined.set()
        while not goes_on.wait(0.01):
            member.swarm.members  # noqa: B018, since reading it serves downloads
        time.sleep(0.003)
        return until is None

    member.before_step = before_step
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(train, member)
        try:
            while not joined.wait(0.01):
                assert not future.done(), future.result()
            yield member
        finally:
            goes_on.set()
        future.result()


@pytest.mark.parametrize(("size_class", "optimizer"), [("small", "adam"), ("medium", "momentum"), ("streamed", "adam")])
def test_members_with_other_data_end_with_one_model_for_all(
    train: Train, size_class: str, optimizer: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Either half of the rows alone leaves a loss above 8, so only exchanges can end the run."""
    monkeypatch.setattr("gossip.loop.model.limits.SMALL_MAX", 2**19 if size_class == "small" else 0)
    monkeypatch.setattr("gossip.loop.model.limits.STREAMED_ABOVE", 0 if size_class == "streamed" else 2**24)
    first = Member(tmp_path / "a", rows=X[:32], optimizer=optimizer)
    second = Member(tmp_path / "b", rows=X[32:], optimizer=optimizer, weight=initial_weight(1))

    def vote_once_learnt(member: Member) -> None:
        time.sleep(0.003)
        if member.steps_made % 20 == 0 and loss(member.read()) < 3:
            member.swarm.vote_to_end("the test")

    with waiting(train, first, both_joined := threading.Event()):
        second.ticket = first.swarm.ticket
        with waiting(train, second, both_joined):
            first.before_step = second.before_step = vote_once_learnt
    assert first.swarm.digest and first.swarm.digest == second.swarm.digest
    assert np.array_equal(first.read(), second.read()) and loss(first.read()) < 8


def test_newcomer_gets_the_swarms_weights_unless_it_is_refused(train: Train, tmp_path: Path) -> None:
    with waiting(train, Member(tmp_path / "a", options={"same": {"classes": ["cat"]}})) as first:
        ticket = first.swarm.ticket
        narrow = Member(tmp_path / "b", ticket, weight=initial_weight(1, outputs=3))
        with pytest.raises(GossipError, match=r"kernel 40x3, but the swarm's model has \S*kernel 40x20"):
            train(narrow)
        other = Member(tmp_path / "c", ticket, weight=initial_weight(1), options={"same": {"classes": ["dog"]}})
        with pytest.raises(GossipError, match="dog"):
            train(other)
        assert all(np.array_equal(member.read(), member.weight) for member in (narrow, other))

        seen: dict[str, Any] = {}

        def look(member: Member) -> bool:
            if not member.steps_made:
                seen["joined"] = member.read()
                return False
            seen["own"] = member.read()
            with member.swarm.mean() as seen["models"]:
                seen["mean"] = member.read()
            seen["after"] = member.read()
            return True

        train(Member(tmp_path / "d", ticket, weight=initial_weight(1), before_step=look))
    assert np.allclose(seen["joined"], first.weight, atol=0.01)
    assert seen["models"] == 2 and loss(seen["own"]) < loss(seen["mean"]) < loss(first.weight)
    assert loss(seen["after"]) < loss(seen["mean"])


def test_rules_factor_scales_the_step(train: Train, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LoopAsTrainer, "step_controls", lambda trainer: (0.25, 0.0))
    weights: list[np.ndarray] = []
    train(member := Member(tmp_path, before_step=lambda member: weights.append(member.read()) or len(weights) == 3))
    gradient = 2 / member.targets.size * X.T @ (X @ weights[1] - member.targets)
    assert np.allclose(weights[2], weights[1] - 0.25 * gradient, atol=1e-5)


def test_member_that_has_left_returns_to_its_run(train: Train, tmp_path: Path) -> None:
    """Its script is run again, with new weights."""
    with waiting(train, Member(tmp_path / "a")) as founder:
        first, again = (Member(tmp_path / "b", founder.swarm.ticket, weight=initial_weight(seed)) for seed in (1, 2))
        first.before_step = again.before_step = lambda member: member.steps_made
        train(first)
        train(again)
    assert again.swarm.key == first.swarm.key
    assert np.abs(again.read() - founder.weight).mean() < np.abs(again.read() - again.weight).mean()


def test_invalid_numbers_end_the_membership_and_name_the_tensor(train: Train, tmp_path: Path) -> None:
    with pytest.raises(GossipError, match=r"invalid numbers .* first in \S*kernel"):
        train(Member(tmp_path, rows=X * np.nan))


def test_member_with_a_far_higher_rate_is_told(train: Train, tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    monkeypatch.setattr("gossip.loop.checks.guards.COMPARE_EVERY_S", 0.0)
    with waiting(train, Member(tmp_path / "a", optimizer="adam", rate_factor=0.01)) as first:
        train(Member(tmp_path / "b", first.swarm.ticket, optimizer="adam", before_step=lambda it: it.steps_made > 3))
    assert "the learning rate is 0.03 here, and 0.0003 on the other member" in capsys.readouterr().err


@pytest.mark.parametrize("rate_factor", [0.0, 1.0])
def test_steps_are_named_only_if_they_change_nothing(
    train: Train, rate_factor: float, tmp_path: Path, capsys: Any
) -> None:
    train(Member(tmp_path, rate_factor=rate_factor, before_step=lambda member: member.steps_made > 140))
    assert ("have not changed the parameters" in capsys.readouterr().err) == (not rate_factor)


def test_killed_member_continues_from_its_regular_save(train: Train, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("gossip.loop.saving.folder_checkpoint.INTERVAL_MIN_S", 0.0)

    def leave_once_saved(member: Member) -> bool:
        time.sleep(0.003)
        checkpoints = member.swarm._checkpoints
        checkpoints.close()
        if (saved := checkpointed_member(member.folder)) is None or saved.steps < 50:
            return False
        shutil.copytree(member.folder, tmp_path / "b", ignore=shutil.ignore_patterns(".*"))  # as a killed one leaves it
        return True

    train(first := Member(tmp_path / "a", before_step=leave_once_saved))
    train(again := Member(tmp_path / "b", weight=initial_weight(1), before_step=lambda member: True))
    assert again.swarm.key == first.swarm.key and loss(again.read()) < loss(again.weight) / 2


@pytest.mark.parametrize("optimizer", ["adam", "momentum"])
def test_restarted_member_continues_with_its_optimizers_state(train: Train, optimizer: str, tmp_path: Path) -> None:
    def weights_after(steps: int, folder: str, seed: int) -> np.ndarray:
        def stop(member: Member) -> None:
            if member.swarm._trainer.steps == steps:
                raise KeyboardInterrupt

        member = Member(tmp_path / folder, weight=initial_weight(seed), optimizer=optimizer, before_step=stop)
        with pytest.raises(KeyboardInterrupt):
            train(member)
        while (saved := checkpointed_member(member.folder)) is None or saved.steps < steps:
            time.sleep(0.05)  # Keras tells no callback, so its member leaves a moment later
        return member.read()

    weights_after(10, "stopped", seed=0)
    assert np.allclose(weights_after(20, "stopped", seed=1), weights_after(20, "whole", seed=0), atol=1e-5)
