"""Tests `LoopMember` and `LoopAsTrainer` with NumPy training loops on threads of this process.

The node averages a CPU copy of the model, `x`, with peers. A sync reconciles that copy with the loop's weights, one
bucket at a time.
"""

import contextlib
import itertools
import os
import queue
import re
import threading
import time
import warnings
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from loopback import closed_port

import gossip
from gossip.errors import GossipError
from gossip.loop.member import LoopMember
from gossip.loop.model import limits
from gossip.loop.model.mismatch import first_difference
from gossip.loop.options import LoopOptions
from gossip.loop.saving.saved_member import read_saved_member
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.loop.sync.peer_links import PeerLinks
from gossip.node.effect_stages import EffectStages
from gossip.node.swarmfile import read_swarm_file
from gossip.node.workers import LiveWorkers
from gossip.platforms.files import is_private
from gossip.rule import Rule, State
from gossip.swarm.mixing.array_store import ArrayStore
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.peer_stats import PeerStats
from gossip.swarm.mixing.replica import Replica, exchange
from gossip.swarm.mixing.update import Update
from gossip.swarm.net.dialing import Detour
from gossip.swarm.net.tickets import parse_ticket
from gossip.swarm.protocol import isolation
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.wire_events import LinkDown
from gossip.swarm.transfer.transfer import ModelTransfer
from tests.loop.numbers import Weights, model, options

pytestmark = pytest.mark.usefixtures("long_loop_timeouts")


def step(member: LoopMember, weights: Weights, target: float) -> None:
    """Move the weights towards this member's target, at a rate that decays to 0 over the run."""
    weights.w -= 0.05 * (1 - member.progress) * (weights.w - target)
    member.log(loss=abs(target))
    member.step()
    time.sleep(0.002)  # simulates the computation


def train(member: LoopMember, weights: Weights, target: float) -> None:
    with member:
        while not member.is_over:
            step(member, weights, target)


def train_in_thread(member: LoopMember, weights: Weights, target: float) -> threading.Thread:
    # A daemon thread, so that a failed test does not hang at exit.
    thread = threading.Thread(target=train, args=(member, weights, target), daemon=True)
    thread.start()
    return thread


def test_two_members_converge_between_their_targets(tmp_path: Path) -> None:
    """The targets are 0 and 2, so both members should end near 1."""
    weights = Weights(start=5.0), Weights(start=-3.0)
    first = LoopMember(model(weights[0]), options(tmp_path / "a"), 1_500, "numbers")
    second = LoopMember(model(weights[1]), options(tmp_path / "b", first.ticket), 0, "numbers")
    assert np.abs(weights[1].w - 5.0).max() < 0.2, "the newcomer has the swarm's model, not its own"
    thread = train_in_thread(second, weights[1], 2.0)
    train(first, weights[0], 0.0)
    thread.join(120.0)
    assert first.progress == pytest.approx(1.0, abs=0.05)
    assert all(0.6 < vector.w.mean() < 1.4 for vector in weights)
    assert np.abs(weights[0].w - weights[1].w).max() < 0.1, "the run ends with averaging"


def test_progress_does_not_run_ahead_of_a_loop_that_stalls(tmp_path: Path) -> None:
    """If the progress kept rising during a stall, a learning rate schedule based on it would skip steps."""
    weights = Weights()
    with LoopMember(model(weights), options(tmp_path / "a"), 1_000, "a") as member:
        for _ in range(300):
            step(member, weights, 1.0)
        for _ in range(5):
            time.sleep(0.05)  # simulates an evaluation
            member._node.recount()
            assert member.progress == pytest.approx(0.3)


def test_single_member_keeps_last_steps_when_exiting_late(tmp_path: Path) -> None:
    weights = Weights()
    with LoopMember(model(weights), options(tmp_path / "a"), 20, "a") as member:
        for _ in range(20):
            weights.w += 1.0
            member.step()
        wait_until(lambda: member._node.outcome is not None)
    assert (weights.w == 20.0).all()


def train_and_count_steps(members: list[LoopMember], steps_s: list[float], steps: int) -> list[int]:
    """Train each member with its step duration, check the progress that it reads, and return the step counts."""
    step_counts = [0] * len(members)
    progress_errors = [0.0]

    def train(number: int) -> None:
        with members[number] as member:
            while not member.is_over:
                time.sleep(steps_s[number])  # simulates the computation
                before = sum(step_counts)
                member.step()
                step_counts[number] += 1
                progress_errors.append(member.progress * steps - min(steps, before + 1))

    threads = [threading.Thread(target=train, args=(number,)) for number in range(len(members))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(120.0)
    reporting_lag = 1.5 * sum(1 / step_s for step_s in steps_s)  # steps made before peers learn of them
    assert max(map(abs, progress_errors)) <= len(members) + reporting_lag, progress_errors
    return step_counts


def test_slow_loop_makes_no_extra_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each slow step is counted before the loop reads `is_over`."""
    # Allow more time for counting a step, because a busy machine exceeds the default of 8 ms.
    monkeypatch.setattr("gossip.loop.member.STEP_COUNT_WAIT_SHARE", 50.0)
    member = LoopMember(model(Weights()), options(tmp_path / "a"), 4, "numbers")
    assert train_and_count_steps([member], [0.2], 4) == [4]


@pytest.mark.slow
@pytest.mark.parametrize(("steps_s", "steps"), [([3.0, 3.0], 6), ([0.2, 2.0], 24), ([1.5, 0.5, 1.5], 12)])
def test_slow_members_share_the_total_steps(tmp_path: Path, steps_s: list[float], steps: int) -> None:
    """Each member may finish one extra step that was in progress when the run ended."""
    first = LoopMember(model(Weights()), options(tmp_path / "0"), steps, "numbers", scaling="none")
    others = [
        LoopMember(model(Weights()), options(tmp_path / f"{number}", first.ticket), 0, "numbers")
        for number in range(1, len(steps_s))
    ]
    step_counts = train_and_count_steps([first, *others], steps_s, steps)
    assert steps <= sum(step_counts) <= steps + len(step_counts) + 0.5 / min(steps_s), step_counts


def test_killed_member_resumes_with_its_key_and_steps(tmp_path: Path) -> None:
    """The swarm is barely ahead, so the member continues from its own checkpoint."""
    weights = Weights(start=5.0), Weights(start=-3.0)
    first = LoopMember(model(weights[0]), options(tmp_path / "a"), 100_000, "numbers")
    second = LoopMember(model(weights[1]), options(tmp_path / "b", first.ticket), 0, "numbers")
    thread = train_in_thread(first, weights[0], 0.0)
    for _ in range(40):
        step(second, weights[1], 2.0)
    with second._trainer.lock:
        second._trainer.policy.trust._peers[b"bad"] = PeerStats(strikes=9)
    saved = second.saved()
    assert saved is not None
    saved.policy["alignment"] = {"value": saved.policy.pop("persistence")}  # version 0.4.0 had this key instead
    saved.write(tmp_path / "member")
    assert is_private(tmp_path / "member"), "the file holds secret keys"
    checkpoint = weights[1].w.copy()
    second._node.stop("as if killed")

    restarted_weights = Weights(start=0.0)
    restarted_weights.w[:] = checkpoint  # from the user's own checkpoint
    saved_member = read_saved_member(tmp_path / "member")
    rejoined = LoopMember(model(restarted_weights), options(tmp_path / "b", resume_from=saved_member), 0, "numbers")
    assert rejoined.key == second.key and rejoined._trainer.steps >= 40
    assert rejoined._trainer.policy.trust.distrusted == {b"bad"}
    assert rejoined.saved().port == saved_member.port > 0, "the old port is reused"
    assert np.abs(restarted_weights.w - checkpoint).max() < 0.5, "the checkpoint's weights are kept"
    for _ in range(600):
        if first.members == 2:
            break
        step(rejoined, restarted_weights, 2.0)
    assert first.members == 2
    rejoined.__exit__(None, None, None)
    first._node.stop("enough")
    thread.join(120.0)


def test_newcomer_is_told_if_the_run_ends_before_its_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.swarm.transfer.transfer.ModelTransfer.encode", lambda self, request: None)
    monkeypatch.setattr("gossip.swarm.protocol.ending.final_mean.TRAINING_WAIT_S", 0.0)
    weights = Weights()
    first = LoopMember(model(weights), options(tmp_path / "a"), 100, "numbers")

    def train_once_the_newcomer_is_known() -> None:
        wait_until(lambda: first._node.call(lambda engine: bool(engine.node.membership.members)))
        train(first, weights, 1.0)

    thread = threading.Thread(target=train_once_the_newcomer_is_known, daemon=True)
    thread.start()
    notices: list[str] = []
    with LoopMember(model(Weights()), options(tmp_path / "b", first.ticket, on_notice=notices.append), 0, "numbers"):
        thread.join(120.0)
    assert any("never got the swarm's model" in notice for notice in notices), notices


def test_newcomer_sees_the_runs_progress_during_its_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow link, the run may be nearly over when the download is complete."""
    weights = Weights()
    first = LoopMember(model(weights), options(tmp_path / "a"), 100, "numbers")
    for _ in range(30):
        step(first, weights, 0.0)
    first._node.wait_until_counted(30.0)
    was_told = threading.Event()

    def on_notice(notice: str) -> None:
        if re.search(r"0% of the swarm's model has been downloaded, and the run is [1-9]\d% complete", notice):
            was_told.set()

    encode = ModelTransfer.encode
    monkeypatch.setattr(ModelTransfer, "encode", lambda *args: encode(*args) if was_told.is_set() else None)
    monkeypatch.setattr("gossip.loop.sync.downloads.NOTICE_EVERY_S", 0.0)
    with LoopMember(model(Weights()), options(tmp_path / "b", first.ticket, on_notice=on_notice), 0, "numbers"):
        assert was_told.is_set()
    first.__exit__(None, None, None)


def test_a_newcomer_knows_the_progress_before_its_first_step(tmp_path: Path) -> None:
    """Otherwise the newcomer's learning rate schedule would start from the warm-up."""
    weights = Weights()
    first = LoopMember(model(weights), options(tmp_path / "a"), 1_000, "numbers")
    while first.progress < 0.05:
        step(first, weights, 0.0)
    first._node.wait_until_counted(30.0)  # peers learn only of steps that were reported to the node
    for number in range(3):
        with LoopMember(model(Weights()), options(tmp_path / f"{number}", first.ticket), 0, "numbers") as second:
            assert second.progress >= 0.04 and second.members == 2
    first.__exit__(None, None, None)


def test_report_interval_halves_towards_end_of_run() -> None:
    """Frequent reports near the end stop a fast loop within a few steps of the target, not half a second late."""
    loop = LoopAsTrainer(model(Weights()), seed=1, clock=lambda: 0.0)
    reported = []
    loop.set_progress(0.0, 1 / 64)
    for _ in range(64):
        loop.sync.count()
        if loop.sync.report_due.is_set() and (done := loop.advance()) is not None:
            reported.append(done.steps)
            loop.set_progress(done.steps / 64, 1 / 64)
    assert reported == [32, 48, 56, 60, 62, 63, 64]


@pytest.mark.parametrize("gaps_s", [(30, 1, 1, 1), (1, 1, 30, 1)], ids=["waits for others", "evaluates"])
def test_reported_step_time_ignores_one_long_gap(gaps_s: tuple[float, ...]) -> None:
    now = 0.0
    reported = []
    loop = LoopAsTrainer(model(Weights()), seed=1, clock=lambda: now)
    for gap_s in gaps_s:
        now += gap_s
        loop.sync.count()
        reported.append(loop.poll().step_s)
    assert reported[1:] == [1, 1, 1]


def test_checkpoint_request_is_acknowledged_immediately() -> None:
    """The user saves the model. Without an acknowledgement, the node would keep reporting a pending checkpoint."""
    result: queue.SimpleQueue[ev.Input] = queue.SimpleQueue()
    loop = LoopAsTrainer(model(Weights()), seed=1)
    workers = LiveWorkers(loop, EffectStages(loop), 1, result.put)
    workers.submit(ev.SaveCheckpoint({}))
    assert isinstance(result.get(timeout=30.0), ev.CheckpointSaved)
    workers.close(1.0)


def test_pause_syncs_whole_model_before_final_averaging() -> None:
    """After an ordinary sync, some buckets of the copy may be many steps older than others."""
    weights = Weights(bucket=100)
    loop = LoopAsTrainer(model(weights), seed=1)
    loop.period = 100_000  # no periodic sync is due
    loop.sync.is_over = lambda: not loop.sync.may_step.is_set()
    loop.begin(0)

    def train() -> None:
        while loop.sync.may_step.is_set():
            weights.w += 1.0
            time.sleep(0.002)
            loop.sync.on_step()

    thread = threading.Thread(target=train)
    thread.start()
    while loop.steps < 5:
        time.sleep(0.001)
    with loop.lock:
        loop.pause()
        snapshot = loop.sync.store.x[:700].copy()
    thread.join(120.0)
    assert snapshot.min() == snapshot.max() == weights.w[0] > 5


@pytest.mark.parametrize("extra_steps", [0, pytest.param(5, marks=pytest.mark.slow)])
def test_final_model_includes_last_steps(tmp_path: Path, extra_steps: int) -> None:
    """Leaving the `with` block must sync the model before it waits for the final averaging."""
    weights = Weights()
    with LoopMember(model(weights), options(tmp_path / "a"), 100, "numbers") as member:
        while not member.is_over:
            weights.w += 1.0
            member.step()
            time.sleep(0.005)
        steps_at_end = weights.w[0]
        for _ in range(extra_steps):  # like a loop that checks `is_over` only after each epoch
            weights.w += 1.0
            member.step()
            time.sleep(0.2)
    assert steps_at_end <= weights.w[0] <= steps_at_end + extra_steps


def test_pause_requests_new_sync_after_multi_step_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SMALL_MAX", 0)
    loop = LoopAsTrainer(model(Weights()), seed=1)
    waits = []
    loop.begin(0)
    while not loop.sync.syncs:
        loop.sync.steps += 1
        loop.sync._sync_within_budget()  # without any time budget, this advances by one bucket
    monkeypatch.setattr(loop.sync._last_sync, "wait", lambda *args: waits.append(args))
    with loop.lock:
        loop.pause()
    assert loop.sync.period_ended_at == loop.steps > 1 and waits


def test_pause_does_not_wait_after_loop_has_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaving has already synced the last steps to the CPU copy, so the final averaging can start immediately."""
    weights = Weights()
    loop = LoopAsTrainer(model(weights), seed=1)
    loop.begin(0)
    loop.period = 1_000
    loop.sync.on_step()
    weights.w += 1.0
    loop.sync.leave(is_consistent=True)
    monkeypatch.setattr(loop.sync._last_sync, "wait", lambda *_: pytest.fail("it waits for the loop"))
    with loop.lock:
        loop.pause()
    assert np.all(loop.sync.store.x[:700] == 1.0)


def test_one_slow_sync_does_not_exhaust_sync_budget() -> None:
    """Simulates a garbage collection during one sync, which makes that sync as slow as a hundred steps."""
    clock = [0.0]
    weights = Weights(start=1.0)
    loop = LoopAsTrainer(model(weights), seed=1, clock=lambda: clock[0])
    loop.sync.may_step.set()
    loop.sync.is_alone = False
    real_sync_buckets = loop.sync.mirror.sync_buckets

    def slow_sync(seconds: float) -> Callable[..., bool]:
        def copy(has_time: Callable[[], bool]) -> bool:
            clock[0] += seconds
            return real_sync_buckets(lambda: True)

        return copy

    def count_syncs(steps: int, seconds: float) -> int:
        loop.sync.mirror.sync_buckets = slow_sync(seconds)  # type: ignore[method-assign]
        before = loop.sync.syncs
        for _ in range(steps):
            clock[0] += 0.01
            loop.sync.on_step()
        return loop.sync.syncs - before

    baseline = count_syncs(50, 0.0005)
    assert baseline >= 20
    assert count_syncs(3, 1.0) >= 1, "at least one sync must be slow"
    assert count_syncs(50, 0.0005) > baseline / 2


def test_loop_options_are_parsed_like_node_options(tmp_path: Path) -> None:
    """An address needs no tcp:// prefix, and an invalid upload rate is refused before the node starts."""
    node_options = LoopOptions(listen="127.0.0.1:0", upload="1 mbit/s", run_dir=tmp_path / "a")
    with LoopMember(model(Weights()), node_options, 1_000, "numbers") as member:
        assert member.ticket
    with pytest.raises(GossipError, match="'fast': expected a number and a unit"):
        LoopMember(model(Weights()), replace(node_options, upload="fast"), 1_000, "numbers")


def test_join_uses_remapped_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The founder advertises a closed port, so it can be reached only through the address mapping `Detour`."""
    monkeypatch.setattr(PeerLinks, "request", lambda self, peer, index, deliver: deliver(LinkDown(peer, "no link")))
    closed_address = f"127.0.0.1:{closed_port()}"
    with LoopMember(model(Weights(start=4.0)), options(tmp_path / "a", advertise=closed_address), 10**6, "a") as first:
        detour = Detour({closed_address: f"127.0.0.1:{first.saved().port}"}.__getitem__)
        local_weights = Weights()
        node_options = LoopOptions(ticket=first.ticket, listen="none", run_dir=tmp_path / "b", detour=detour)
        with LoopMember(model(local_weights), node_options, 0, "b") as second:
            assert local_weights.w.mean() == pytest.approx(4.0, abs=0.2)
            assert second._has_compared_fingerprints


def test_mean_includes_member_without_listening_port(tmp_path: Path) -> None:
    """The peer only dials out, as behind NAT. Before it joins, the mean has one model and gives no warning."""
    local_weights = Weights(start=4.0)
    with LoopMember(model(local_weights), options(tmp_path / "a"), 10**6, "a") as first:
        with warnings.catch_warnings(action="error"), first.mean() as models:
            assert models == 1
        node_options = LoopOptions(ticket=first.ticket, listen="none", run_dir=tmp_path / "b")
        with LoopMember(model(Weights()), node_options, 0, "b"):
            wait_until(lambda: first.members == 2)
            local_weights.w[:] = 0.0
            with first._trainer.holding_mean(first._node, 30.0) as (models, _):
                assert (local_weights.w[0], models) == (pytest.approx(2.0, abs=0.1), 2)
            with (
                pytest.warns(match="could not reach 1 of the 2 members.*own parameters") as notices,
                first.mean(within_s=0.0) as models,
            ):
                assert models == 1 and notices[0].filename == __file__


def test_member_reports_being_cut_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The only peer stops without announcing that it leaves."""
    monkeypatch.setattr(isolation, "CUT_OFF_DELAY_S", 0.05)
    notices: list[str] = []
    with LoopMember(model(Weights()), options(tmp_path / "a", on_notice=notices.append), 10**6, "a") as first:
        second = LoopMember(model(Weights()), options(tmp_path / "b", first.ticket), 0, "b")
        wait_until(lambda: first.members == 2)
        second._node.stop_to_restart()
        wait_until(lambda: first.members == 1)
    assert "this one is cut off" in notices[0] and "its model is not the swarm's" in notices[-1]


def test_member_reports_once_that_all_peers_left(tmp_path: Path) -> None:
    notices: list[str] = []
    with LoopMember(model(Weights()), options(tmp_path / "a", on_notice=notices.append), 10**6, "a") as first:
        first.step()
        with LoopMember(model(Weights()), options(tmp_path / "b", first.ticket), 0, "b"):
            wait_until(lambda: first.members == 2)
            first.step()
        wait_until(lambda: first.members == 1)
        assert not notices, "the notice must wait for the first step without peers"
        first.step()
        first.step()
        assert len(notices) == 1 and "trains on alone" in notices[0]


def test_steps_must_be_positive_integer(tmp_path: Path) -> None:
    for invalid in (0, 1e5, "100"):
        with pytest.raises(GossipError, match="steps: expected the number of"):
            LoopMember(model(Weights()), options(tmp_path / "a"), invalid, "numbers")  # type: ignore[arg-type]


@pytest.mark.slow
def test_member_with_stale_checkpoint_downloads_swarm_model(tmp_path: Path) -> None:
    """Averaging with an old checkpoint would undo some of the other members' training."""
    weights = Weights(start=5.0)
    first = LoopMember(model(weights), options(tmp_path / "a"), 4_000, "numbers")
    second = LoopMember(model(Weights()), options(tmp_path / "b", first.ticket), 0, "numbers")
    saved_member = second.saved()
    second._node.stop("as if killed")
    thread = train_in_thread(first, weights, 5.0)
    while first.progress < 0.1:
        time.sleep(0.01)
    restarted_weights = Weights(start=-100.0)
    rejoined = LoopMember(model(restarted_weights), options(tmp_path / "b", resume_from=saved_member), 0, "numbers")
    for _ in range(2_000):
        if np.abs(restarted_weights.w - 5.0).max() < 0.5:
            break
        step(rejoined, restarted_weights, 5.0)
    assert np.abs(restarted_weights.w - 5.0).max() < 0.5
    rejoined.__exit__(None, None, None)
    first._node.stop("enough")
    thread.join(120.0)


def test_newcomer_evaluates_download_with_user_loss(tmp_path: Path) -> None:
    """The loss is called on both the downloaded and the local weights."""
    first = LoopMember(model(Weights(start=5.0)), options(tmp_path / "a"), 1_000, "numbers")
    local_weights = Weights(start=1.0)
    evaluated_means = []

    def loss() -> float:
        evaluated_means.append(float(local_weights.w.mean()))
        return abs(evaluated_means[-1] - 5.0)

    with LoopMember(model(local_weights, loss=loss), options(tmp_path / "b", first.ticket), 0, "numbers"):
        assert any(abs(value - 5.0) < 0.2 for value in evaluated_means) and any(
            abs(value - 1.0) < 0.2 for value in evaluated_means
        )
        assert np.abs(local_weights.w - 5.0).max() < 0.2
    first.__exit__(None, None, None)


def test_newcomer_downloads_momentum(tmp_path: Path) -> None:
    weights = Weights(start=5.0), Weights()
    momentum = Weights(start=1.0), Weights()
    first = LoopMember(
        model(weights[0], momentum=momentum[0], has_momentum=True), options(tmp_path / "a"), 1_000, "numbers"
    )
    extra: dict[str, Any] = {"momentum": momentum[1], "has_momentum": True}
    with LoopMember(model(weights[1], **extra), options(tmp_path / "b", first.ticket), 0, "numbers"):
        assert np.abs(momentum[1].w - 1.0).max() < 0.1, "the newcomer has the donor's momentum"
    first.__exit__(None, None, None)


def test_mismatched_model_is_refused_with_the_difference(tmp_path: Path) -> None:
    """The error names the tensor that differs, and the existing swarm keeps running."""
    with LoopMember(model(Weights(), "a 3", "b 4"), options(tmp_path / "a"), 1_000, "numbers") as first:
        with pytest.raises(
            GossipError, match="this model is not the swarm's: the local model has b 5, but the swarm's model has b 4"
        ):
            LoopMember(model(Weights(), "a 3", "b 5"), options(tmp_path / "b", first.ticket), 0, "numbers")
        assert first.members == 1 and not first.is_over


def test_nan_weights_raise_error(tmp_path: Path) -> None:
    weights = Weights()
    with pytest.raises(GossipError, match=r"invalid numbers after \d+ steps"):  # noqa: SIM117 - leaving may raise it
        with LoopMember(model(weights), options(tmp_path / "a"), 10_000, "numbers") as member:
            while True:
                weights.w[3] = np.nan
                member.step()
                time.sleep(0.001)


def test_polling_is_over_without_steps_gets_a_notice_and_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop may be filling a replay memory. Or its shard is smaller than a batch, so that every epoch is empty."""
    monkeypatch.setattr("gossip.loop.checks.idle_watch.FIRST_NOTICE_S", 0.0)
    notices: list[str] = []
    with LoopMember(model(Weights()), options(tmp_path / "a", on_notice=notices.append), 10_000, "numbers") as member:
        for _ in range(3):
            assert not any(member.is_over for _ in range(900))
            member.step()
        assert not any("made no step" in notice for notice in notices)
        assert not any(member.is_over for _ in range(5000))
        assert any("made no step" in notice for notice in notices)
        member.step()


@pytest.mark.posix("fork")
def test_step_in_forked_process_raises_error(tmp_path: Path) -> None:
    """A forked child has no networking threads, so its steps would never reach a peer."""
    with LoopMember(model(Weights()), options(tmp_path / "a"), 10_000, "numbers") as member:
        child = os.fork()
        if child == 0:  # exit code 7 means the expected error, 8 another error, and 9 no error
            try:
                member.step()
            except GossipError as error:
                os._exit(7 if "fork" in str(error) else 8)
            os._exit(9)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        member.step()


def test_first_difference_describes_missing_tensor() -> None:
    assert first_difference(["a 1", "b 2"], ["a 1", "b 2"]) == ""
    assert first_difference(["a 1"], ["a 1", "b 2"]) == "only the swarm's model has b 2"


@pytest.mark.slow
def test_mean_loads_average_and_restores_local_model(tmp_path: Path) -> None:
    """Also checks that `status` reports each member's loss, steps and traffic."""
    weights = [Weights(size=20_000, start=start) for start in (0.0, 0.0, 0.0)]
    first = LoopMember(model(weights[0]), options(tmp_path / "0"), 100_000, "numbers")
    others = [LoopMember(model(weights[n]), options(tmp_path / f"{n}", first.ticket), 0, "numbers") for n in (1, 2)]
    for value, member in enumerate((first, *others)):
        weights[value].w[:] = value + np.linspace(0, 1, 20_000)
        member.catch_up(1.0)
    local_weights = weights[0].w.copy()
    with first.mean() as models:
        assert models == 3
        assert np.abs(weights[0].w - 1.0 - np.linspace(0, 1, 20_000)).max() < 0.03
    assert np.array_equal(weights[0].w, local_weights), "the local model is restored"
    others[0].log(loss=0.25)
    deadline = time.perf_counter() + 120
    while not any(record["loss"] == 0.25 for record in first.status()):
        assert time.perf_counter() < deadline
        others[0].step()
        time.sleep(0.05)
    records = first.status()
    assert [record["is_self"] for record in records] == [True, False, False] and records[0]["key"] == first.key.hex()
    assert max(record["step"] for record in records) > 0 and all(record["bytes_sent"] > 0 for record in records)
    for member in (first, *others):
        member.__exit__(None, None, None)


@pytest.mark.slow
@pytest.mark.parametrize("with_ticket", [False, True])
def test_restarted_founder_rejoins_its_swarm(tmp_path: Path, with_ticket: bool) -> None:
    """The new process has only the run folder and an untrained model, and must not start a second swarm."""
    weights = Weights(start=5.0)
    first = LoopMember(model(weights), options(tmp_path / "a"), 100_000, "numbers")
    first_ticket = first.ticket
    second = LoopMember(model(Weights()), options(tmp_path / "b", first_ticket), 0, "numbers")
    thread = train_in_thread(second, weights, 5.0)
    while first.members < 2:
        step(first, weights, 5.0)
    for _ in range(40):
        step(first, weights, 5.0)
    steps_before = first._trainer.steps
    first.__exit__(KeyboardInterrupt, None, None)

    restarted_weights = Weights(start=-100.0)
    rejoined = LoopMember(
        model(restarted_weights), options(tmp_path / "a", first_ticket if with_ticket else ""), 100_000, "numbers"
    )
    assert rejoined.key == first.key and rejoined._trainer.steps <= steps_before, "it rejoins as the same member"
    assert np.abs(restarted_weights.w - 5.0).max() < 0.5, "the rejoined member has the swarm's model"
    newcomer = LoopMember(model(Weights()), options(tmp_path / "elsewhere" / "c", first_ticket), 0, "numbers")
    assert newcomer.members >= 2, "the founder's original ticket works again"
    for member in (newcomer, rejoined):
        member.__exit__(None, None, None)
    assert rejoined.progress < 0.1, "no step counts twice"
    second._node.stop("enough")
    thread.join(120.0)


def test_folder_of_another_run_is_refused(tmp_path: Path) -> None:
    with LoopMember(model(Weights()), options(tmp_path / "a"), 1_000, "numbers") as first:
        with pytest.raises(GossipError, match="a: another member is using this folder; choose another folder"):
            LoopMember(model(Weights()), options(tmp_path / "a"), 1_000, "numbers")
        first.step()
    with pytest.raises(GossipError, match="a: holds a run that is over, or of another model or swarm"):
        LoopMember(model(Weights()), options(tmp_path / "a"), 2_000, "numbers")


@pytest.mark.slow
def test_ban_revokes_old_tickets(tmp_path: Path) -> None:
    """After a ban, `ticket` returns a new valid ticket, and joining with the old ticket reports the revocation."""
    weights = [Weights(start=float(number)) for number in range(3)]
    first = LoopMember(model(weights[0]), options(tmp_path / "a"), 10**9, "numbers")
    old_ticket = first.ticket
    banned_member = LoopMember(model(weights[1]), options(tmp_path / "b", old_ticket), 0, "numbers")
    with first:
        thread = train_in_thread(banned_member, weights[1], 2.0)
        with gossip.connect(tmp_path / "a") as swarm:
            result = swarm.ban(str(read_swarm_file(tmp_path / "b").key))
            assert not result.missing and swarm.status()["swarm"]["members"] == 1
            with pytest.raises(GossipError, match="programs of their own"):
                swarm.roll_back("1 s ago")
        thread.join(120.0)
        assert not thread.is_alive(), "the banned member has stopped"
        wait_until(lambda: parse_ticket(first.ticket).has_later_key)
        with pytest.raises(GossipError, match="TICKET_REVOKED"):
            LoopMember(model(weights[2]), options(tmp_path / "c", old_ticket), 0, "numbers")
        for number, ticket in enumerate((first.ticket, result.ticket)):
            with LoopMember(model(weights[2]), options(tmp_path / f"new{number}", ticket), 0, "numbers") as joiner:
                assert parse_ticket(joiner.ticket).swarm_id == parse_ticket(old_ticket).swarm_id


def wait_until(condition: Callable[[], bool], within_s: float = 120.0) -> None:
    deadline = time.perf_counter() + within_s
    while not condition():
        assert time.perf_counter() < deadline
        time.sleep(0.01)


def test_incremental_sync_copies_each_bucket_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """There is time for one bucket per step. The model must not be copied again for each bucket of the momentum."""
    clock = itertools.count()
    monkeypatch.setattr(limits, "SMALL_MAX", 0)
    loop = LoopAsTrainer(
        replace(model(Weights(bucket=100)), momentum=Weights(bucket=100)), seed=1, clock=lambda: next(clock)
    )
    for _ in range(2 * 2 * 7):  # 2 vectors, 2 operations (begin and end) per bucket, 7 buckets
        loop.sync._sync_within_budget()
    assert loop.sync.syncs == 1


def stepping_loop(weights: Weights, rule: Rule, **extra: Any) -> LoopAsTrainer:
    """Return a loop with a peer, whose steps take 10 ms and whose syncs take no time."""
    loops: list[LoopAsTrainer] = []

    def clock() -> float:
        return 0.01 * (loops[0].steps + 1) if loops else 0.0

    loops.append(LoopAsTrainer(model(weights, **extra), seed=1, policy=PolicyConfig(rule=rule), clock=clock))
    loops[0].sync.is_alone = False
    loops[0].begin(0)
    return loops[0]


def test_copy_of_a_lone_member_lacks_few_of_its_quick_steps() -> None:
    """All 2,000 steps take less time than may pass between two syncs. A newcomer would download that copy."""
    weights, now = Weights(), 0.0
    loop = LoopAsTrainer(model(weights), seed=1, clock=lambda: now)
    loop.begin(0)
    for _ in range(2_000):
        weights.w += 1
        now += 1e-4
        loop.sync.on_step()
    assert loop.replica.store.x[0] >= 0.97 * 2_000 and loop.sync.syncs < 300


def test_extra_sync_follows_an_exchange_and_nothing_else() -> None:
    weights = Weights()
    loop = stepping_loop(weights, Rule())
    loop.period = 40
    for _ in range(10):
        loop.sync.on_step()
    assert loop.sync.syncs == 0
    loop.replica.store.x[0] += 1.0
    loop.replica.counts.answers += 1
    loop.sync.on_step()
    assert loop.sync.syncs == weights.w[0] == 1


@pytest.mark.parametrize("is_copy_in_use", [False, True])
def test_main_thread_makes_an_offer_itself_unless_it_would_have_to_wait(is_copy_in_use: bool) -> None:
    loop = LoopAsTrainer(model(Weights(start=1.0)), seed=1)
    results: queue.SimpleQueue[tuple[ev.Input, threading.Thread]] = queue.SimpleQueue()
    workers = LiveWorkers(loop, EffectStages(loop), 2, lambda event: results.put((event, threading.current_thread())))
    effects = [ev.PickBlocks(number, 0.1, skip_in_flight=True) for number in (1, 2)]
    main_thread = threading.Thread(target=lambda: [workers.submit(effect) for effect in effects])
    with loop.lock if is_copy_in_use else contextlib.nullcontext():
        main_thread.start()
        main_thread.join()
    events, threads = zip(*(results.get(timeout=30) for _ in effects), strict=True)
    workers.close()
    assert [event.exchange_id for event in events] == [1, 2]
    assert [thread is main_thread for thread in threads] == [not is_copy_in_use] * 2


@pytest.mark.parametrize(("small_max", "expected"), [(1 << 19, [1.0, 1.0]), (0, [5.0, 1.0])])
def test_rule_update_reaches_small_model_immediately_and_medium_model_at_next_sync(
    small_max: int, expected: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rule sees x after the user's steps, and is told of each step exactly once."""

    class Clipping(Rule):
        def step(self, state: State, x: Any, steps: int) -> None:
            rule_step_counts.append(steps)
            x.clip(max=1.0, out=x)

    monkeypatch.setattr(limits, "SMALL_MAX", small_max)
    weights = Weights()
    rule_step_counts = []
    loop = stepping_loop(weights, Clipping())
    weights.w += 5.0
    loop.sync.count()
    for value in expected:
        loop.sync.on_step()
        loop.poll()
        assert (weights.w == value).all()
    assert rule_step_counts == [2, 1]


def test_sync_budget_follows_heterogeneity() -> None:
    """Syncs may take 10 % of the loop's time, and 20 % once the data appear non-IID.

    After step 250, every update from peers points in the same direction, which indicates non-IID data.
    """
    weights = Weights(size=256)
    budgets = []
    loop = stepping_loop(weights, Rule())
    for step in range(400):
        budgets.append(loop.sync.budget)
        if step > 250:
            update = Update(b"", np.zeros(1, np.int32), np.ones((1, 256), np.int8), np.ones(1, np.float32), 1.0)
            loop.policy.learn(update, np.zeros(1, np.bool_))
        loop.sync.on_step()
    assert [budgets[step] for step in (0, 250, -1)] == pytest.approx([0.1, 0.1, 0.2])


@pytest.mark.parametrize("method", ["step", "exchange"])
def test_an_error_in_the_users_rule_reaches_its_loop(tmp_path: Path, method: str) -> None:
    """The error may occur on either thread, and must surface even if the loop never reads `is_over`."""
    broken = type("Broken", (Rule,), {method: lambda *_: 1 / 0})()
    with (
        LoopMember(model(Weights()), options(tmp_path / "a"), 10**6, "a") as first,
        pytest.raises((ZeroDivisionError, GossipError), match="division by zero"),
        LoopMember(
            model(local_weights := Weights()), options(tmp_path / "b", first.ticket, rule=broken), 0, "b"
        ) as second,
    ):
        wait_until(lambda: bool(step(second, local_weights, 1.0)))


def test_mirror_can_be_read_and_written_during_partial_sync() -> None:
    """A sync can be incomplete when the model is accessed, if peers end the run between two local steps."""
    weights = Weights(start=1.0)
    loop = LoopAsTrainer(model(weights), seed=1)
    loop.sync.store.x[:] += 1.0
    assert not loop.sync.mirror.sync_buckets(lambda: False)
    local_weights = loop.sync.mirror.read()
    loop.sync.mirror.write(np.zeros_like(local_weights))
    assert not weights.w.any()
    loop.sync.mirror.write(local_weights)
    loop.sync.sync_now()
    assert (weights.w == 2.0).all(), "the exchanges' change is applied once"


def test_update_from_outlier_peer_is_ignored() -> None:
    def moved_by(peer: bytes, offset: float) -> float:
        peer_replica = Replica(ArrayStore(loop.sync.store.x + np.float32(offset)))
        before = loop.sync.store.x.copy()
        peer_replica.coder.ranges[:] = loop.replica.coder.ranges[:] = 2 * offset
        exchange(peer_replica, loop.replica, 1.0, keys=(peer, b"own"))
        return float(np.sqrt(np.mean((loop.sync.store.x - before) ** 2)))

    loop = LoopAsTrainer(model(Weights(start=1.0)), seed=1)
    assert all(moved_by(bytes([peer]), 0.01) == pytest.approx(0.005, rel=0.3) for peer in range(4))
    assert moved_by(b"bad", 0.2) < 1e-6
