"""A training loop that is not ours takes part in a swarm: here plain NumPy, on threads of this process."""

from __future__ import annotations

import itertools
import os
import queue
import socket
import threading
import time
import warnings
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip
from gossip.errors import GossipError
from gossip.live.workers import LiveWorkers
from gossip.loop import limits, model_sync
from gossip.loop.member import LoopMember
from gossip.loop.member_links import MemberLinks
from gossip.loop.node import LoopOptions, first_difference
from gossip.loop.saved_member import read_saved_member
from gossip.loop.trainer import LoopTrainer
from gossip.mixing.array_store import ArrayStore
from gossip.mixing.config import PolicyConfig
from gossip.mixing.peer_stats import PeerStats
from gossip.mixing.replica import Replica, exchange
from gossip.mixing.update import Update
from gossip.net.dialing import Detour
from gossip.net.tickets import parse_ticket
from gossip.platforms.files import is_private
from gossip.protocol import isolation
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.wire_events import LinkDown
from gossip.rule import Rule, State
from gossip.runs.swarmfile import read_swarm_file
from gossip.training.effect_stages import EffectStages
from tests.loop.numbers import Weights, model, options

pytestmark = pytest.mark.usefixtures("patient_loops")


def step(member: LoopMember, weights: Weights, goal: float) -> None:
    """A member's own data pull its weights to its own goal, at a rate that falls to 0 as the run goes on."""
    weights.w -= 0.05 * (1 - member.progress) * (weights.w - goal)
    member.log(loss=abs(goal))
    member.step()
    time.sleep(0.002)  # a step takes its time


def train(member: LoopMember, weights: Weights, goal: float) -> None:
    with member:
        while not member.is_over:
            step(member, weights, goal)


def beside(member: LoopMember, weights: Weights, goal: float) -> threading.Thread:
    thread = threading.Thread(target=train, args=(member, weights, goal), daemon=True)  # or a failed test hangs at exit
    thread.start()
    return thread


def test_two_loops_meet_in_the_middle(tmp_path: Path) -> None:
    """One has data that say 0, the other 2: together they end near 1, with one model."""
    weights = Weights(start=5.0), Weights(start=-3.0)
    first = LoopMember(model(weights[0]), options(tmp_path / "a"), 1_500, "numbers")
    other = LoopMember(model(weights[1]), options(tmp_path / "b", first.ticket), 0, "numbers")
    assert np.abs(weights[1].w - 5.0).max() < 0.2, "the newcomer has the swarm's model, not its own"
    thread = beside(other, weights[1], 2.0)
    train(first, weights[0], 0.0)
    thread.join(120.0)
    assert first.progress == pytest.approx(1.0, abs=0.05)
    assert all(0.6 < each.w.mean() < 1.4 for each in weights)
    assert np.abs(weights[0].w - weights[1].w).max() < 0.1, "the last thing they did was to average"


def test_progress_does_not_run_ahead_of_a_loop_that_stalls(tmp_path: Path) -> None:
    """A schedule that follows the progress would skip steps."""
    with LoopMember(model(weights := Weights()), options(tmp_path / "a"), 1_000, "a") as member:
        for _ in range(300):
            step(member, weights, 1.0)
        for _ in range(5):
            time.sleep(0.05)  # the loop evaluates
            member._node.recount()
            assert member.progress == pytest.approx(0.3)


def test_a_loop_alone_keeps_its_last_steps_however_late_it_leaves(tmp_path: Path) -> None:
    with LoopMember(model(weights := Weights()), options(tmp_path / "a"), 20, "a") as member:
        for _ in range(20):
            weights.w += 1.0
            member.step()
        assert member._node.has_ended.wait(30.0)
    assert (weights.w == 20.0).all()


def steps_made(members: list[LoopMember], steps_s: list[float], steps: int) -> list[int]:
    """How many steps each made of the `steps` of all, where one takes so long. Checks the progress that they read."""
    made, off = [0] * len(members), [0.0]

    def train(number: int) -> None:
        with members[number] as member:
            while not member.is_over:
                time.sleep(steps_s[number])  # a step takes its time
                before = sum(made)
                member.step()
                made[number] += 1
                off.append(member.progress * steps - min(steps, before + 1))

    threads = [threading.Thread(target=train, args=(number,)) for number in range(len(members))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(120.0)
    news = 1.5 * sum(1 / step_s for step_s in steps_s)  # what is done until others hear of it
    assert max(map(abs, off)) <= len(members) + news, off
    return made


def test_no_long_step_is_made_in_vain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each is counted before the loop asks whether to make another one."""
    monkeypatch.setattr("gossip.loop.member.COUNT_SHARE", 50.0)  # on a busy machine the count takes more than 8 ms
    member = LoopMember(model(Weights()), options(tmp_path / "a"), 4, "numbers")
    assert steps_made([member], [0.2], 4) == [4]


@pytest.mark.slow
@pytest.mark.parametrize(("steps_s", "steps"), [([3.0, 3.0], 6), ([0.2, 2.0], 24), ([1.5, 0.5, 1.5], 12)])
def test_long_steps_are_shared(tmp_path: Path, steps_s: list[float], steps: int) -> None:
    """The step that another has under way at the end may be one too many."""
    first = LoopMember(model(Weights()), options(tmp_path / "0"), steps, "numbers")
    others = [
        LoopMember(model(Weights()), options(tmp_path / f"{number}", first.ticket), 0, "numbers")
        for number in range(1, len(steps_s))
    ]
    made = steps_made([first, *others], steps_s, steps)
    assert steps <= sum(made) <= steps + len(made) + 0.5 / min(steps_s), made


def test_one_that_was_killed_comes_back_as_itself(tmp_path: Path) -> None:
    """It goes on from its own checkpoint where the swarm is hardly further, and keeps its key and its steps."""
    weights = Weights(start=5.0), Weights(start=-3.0)
    first = LoopMember(model(weights[0]), options(tmp_path / "a"), 100_000, "numbers")
    other = LoopMember(model(weights[1]), options(tmp_path / "b", first.ticket), 0, "numbers")
    thread = beside(first, weights[0], 0.0)
    for _ in range(40):
        step(other, weights[1], 2.0)
    with other._trainer.lock:
        other._trainer.policy.trust._peers[b"bad"] = PeerStats(strikes=9)
    saved = other.saved()
    assert saved is not None
    saved.policy["alignment"] = {"value": saved.policy.pop("persistence")}  # version 0.4.0 had this key instead
    saved.write(tmp_path / "member")
    assert is_private(tmp_path / "member"), "it holds keys"
    kept = weights[1].w.copy()
    other._node.stop("as if killed")

    again = Weights(start=0.0)
    again.w[:] = kept  # from the user's own checkpoint
    past = read_saved_member(tmp_path / "member")
    back = LoopMember(model(again), options(tmp_path / "b", past=past), 0, "numbers")
    assert back.key == other.key and back._trainer.steps >= 40
    assert back._trainer.policy.trust.distrusted == {b"bad"}
    assert back.saved().port == past.port > 0, "others dial it where it was"
    assert np.abs(again.w - kept).max() < 0.5, "it goes on from its own model"
    for _ in range(600):
        if first.members == 2:
            break
        step(back, again, 2.0)
    assert first.members == 2
    back.__exit__(None, None, None)
    first._node.stop("enough")
    thread.join(120.0)


def test_a_newcomer_knows_the_progress_before_its_first_step(tmp_path: Path) -> None:
    """Its schedule would begin with the warm-up otherwise."""
    weights = Weights()
    first = LoopMember(model(weights), options(tmp_path / "a"), 1_000, "numbers")
    while first.progress < 0.05:
        step(first, weights, 0.0)
    first._node.wait_until_counted(30.0)  # others hear only of steps that the trainer has reported
    for number in range(3):
        with LoopMember(model(Weights()), options(tmp_path / f"{number}", first.ticket), 0, "numbers") as other:
            assert other.progress >= 0.04 and other.members == 2
    first.__exit__(None, None, None)


def test_a_loop_reports_ever_sooner_as_the_end_comes_near() -> None:
    """So a run of fast steps ends within a few of them, not half a second late."""
    loop, reported = LoopTrainer(model(Weights()), seed=1, clock=lambda: 0.0), []
    loop.set_progress(0.0, 1 / 64)
    for _ in range(64):
        loop.sync.count()
        if loop.sync.news.is_set() and (done := loop.advance()) is not None:
            reported.append(done.steps)
            loop.set_progress(done.steps / 64, 1 / 64)
    assert reported == [32, 48, 56, 60, 62, 63, 64]


@pytest.mark.parametrize("gaps_s", [(30, 1, 1, 1), (1, 1, 30, 1)], ids=["waits for others", "evaluates"])
def test_reported_step_time_leaves_out_a_pause(gaps_s: tuple[float, ...]) -> None:
    now, reported = 0.0, []
    loop = LoopTrainer(model(Weights()), seed=1, clock=lambda: now)
    for gap_s in gaps_s:
        now += gap_s
        loop.sync.count()
        reported.append(loop.poll().step_s)
    assert reported[1:] == [1, 1, 1]


def test_a_checkpoint_is_the_users_and_done_at_once() -> None:
    """The node would report each second that it waits for one."""
    told: queue.SimpleQueue[ev.Input] = queue.SimpleQueue()
    loop = LoopTrainer(model(Weights()), seed=1)
    workers = LiveWorkers(loop, EffectStages(loop), 1, told.put)
    workers.submit(ev.SaveCheckpoint({}))
    assert isinstance(told.get(timeout=30.0), ev.CheckpointSaved)
    workers.close(1.0)


def test_the_final_averaging_begins_with_the_model_as_it_is() -> None:
    """It began with a copy of which some pieces were many steps older than others."""
    weights = Weights(piece=100)
    loop = LoopTrainer(model(weights), seed=1)
    loop.period = 100_000  # no copy is due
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
        taken = loop.sync.store.x[:700].copy()
    thread.join(120.0)
    assert taken.min() == taken.max() == weights.w[0] > 5


@pytest.mark.parametrize("more", [0, pytest.param(5, marks=pytest.mark.slow)])
def test_the_last_steps_are_in_the_members_mean(tmp_path: Path, more: int) -> None:
    """The end of `with` waited for the averaging, and that for a copy of the model, which then was an old one."""
    weights = Weights()
    with LoopMember(model(weights), options(tmp_path / "a"), 100, "numbers") as member:
        while not member.is_over:
            weights.w += 1.0
            member.step()
            time.sleep(0.005)
        made = weights.w[0]
        for _ in range(more):  # of a loop that checks at the end of an epoch only
            weights.w += 1.0
            member.step()
            time.sleep(0.2)
    assert made <= weights.w[0] <= made + more


def test_a_copy_that_took_several_steps_is_not_the_last_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SMALL_MAX", 0)
    loop, waits = LoopTrainer(model(Weights()), seed=1), []
    loop.begin(0)
    while not loop.sync._syncs:
        loop.sync.steps += 1
        loop.sync._sync_some()  # without credit: one piece
    monkeypatch.setattr(loop.sync._last_sync, "wait", lambda *given: waits.append(given))
    with loop.lock:
        loop.pause()
    assert loop.sync.period_ended_at == loop.steps > 1 and waits


def test_a_loop_that_has_ended_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """The last steps are in the copy, and the averaging begins at once."""
    weights = Weights()
    loop = LoopTrainer(model(weights), seed=1)
    loop.begin(0)
    loop.period = 1_000
    loop.sync.on_step()
    weights.w += 1.0
    loop.sync.leave(is_sound=True)
    monkeypatch.setattr(loop.sync._last_sync, "wait", lambda *_: pytest.fail("it waits for the loop"))
    with loop.lock:
        loop.pause()
    assert np.all(loop.sync.store.x[:700] == 1.0)


def test_a_pause_of_the_process_does_not_end_exchanges(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python's garbage collector begins while the model is copied, and takes as long as a hundred steps."""
    clock, weights = [0.0], Weights(start=1.0)
    monkeypatch.setattr(model_sync, "FIRST_SYNCS", 1)
    loop = LoopTrainer(model(weights), seed=1, clock=lambda: clock[0])
    loop.sync.may_step.set()
    loop.sync.is_alone = False
    turn = loop.sync.mirror.sync_some

    def takes(seconds: float) -> Callable[..., bool]:
        def copy(has_time: Callable[[], bool]) -> bool:
            clock[0] += seconds
            return turn(lambda: True)

        return copy

    def copies(steps: int, seconds: float) -> int:
        loop.sync.mirror.sync_some = takes(seconds)  # type: ignore[method-assign]
        before = loop.sync._syncs
        for _ in range(steps):
            clock[0] += 0.01
            loop.sync.on_step()
        return loop.sync._syncs - before

    usual = copies(50, 0.0005)
    assert usual >= 20
    assert copies(3, 1.0) >= 1, "the pause falls into a copy"
    assert copies(50, 0.0005) > usual / 2


def test_its_options_are_written_as_for_any_node(tmp_path: Path) -> None:
    """A place without tcp:// was refused here, and a rate that is none ended the node with its thread."""
    given = LoopOptions(listen="127.0.0.1:0", upload="1 mbit/s", run_dir=tmp_path / "a")
    with LoopMember(model(Weights()), given, 1_000, "numbers") as member:
        assert member.ticket
    with pytest.raises(GossipError, match=r"node\.upload = 'fast': expected a number and a unit"):
        LoopMember(model(Weights()), replace(given, upload="fast"), 1_000, "numbers")


def test_a_loops_node_reaches_members_by_its_detour(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """To join, and to fetch a model for the mean without a link. The founder's address refuses all."""
    monkeypatch.setattr(MemberLinks, "request", lambda self, peer, index, deliver: deliver(LinkDown(peer, "no link")))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        refusing = f"127.0.0.1:{closed.getsockname()[1]}"
        with LoopMember(model(Weights(start=4.0)), options(tmp_path / "a", advertise=refusing), 10**6, "a") as first:
            detour = Detour({refusing: f"127.0.0.1:{first.saved().port}"}.__getitem__)
            own = Weights()
            given = LoopOptions(ticket=first.ticket, listen="none", run_dir=tmp_path / "b", detour=detour)
            with LoopMember(model(own), given, 0, "b") as other:
                assert own.w.mean() == pytest.approx(4.0, abs=0.2)
                own.w[:] = 0.0
                with other._trainer.holding_mean(other._node, 30.0):
                    assert own.w[0] == pytest.approx(2.0, abs=0.1)


def test_the_mean_includes_a_member_that_nobody_can_dial(tmp_path: Path) -> None:
    """The other member only dials out, as behind NAT. A member that is alone holds the mean of all."""
    with LoopMember(model(own := Weights(start=4.0)), options(tmp_path / "a"), 10**6, "a") as first:
        with warnings.catch_warnings(action="error"), first.mean() as models:
            assert models == 1
        given = LoopOptions(ticket=first.ticket, listen="none", run_dir=tmp_path / "b")
        with LoopMember(model(Weights()), given, 0, "b"):
            wait_until(lambda: first.members == 2)
            own.w[:] = 0.0
            with first._trainer.holding_mean(first._node, 30.0) as (models, _):
                assert (own.w[0], models) == (pytest.approx(2.0, abs=0.1), 2)
            with (
                pytest.warns(match="could not reach 1 of the 2 members.*own parameters") as said,
                first.mean(within_s=0.0) as models,
            ):
                assert models == 1 and said[0].filename == __file__


def test_a_member_says_when_it_is_cut_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The only other member ends without a goodbye."""
    monkeypatch.setattr(isolation, "GRACE_S", 0.05)
    said: list[str] = []
    with LoopMember(model(Weights()), options(tmp_path / "a", on_notice=said.append), 10**6, "a") as first:
        other = LoopMember(model(Weights()), options(tmp_path / "b", first.ticket), 0, "b")
        wait_until(lambda: first.members == 2)
        other._node.stop_to_restart()
        wait_until(lambda: first.members == 1)
    assert "this one is cut off" in said[0] and "its model is not the swarm's" in said[-1]


def test_a_member_says_once_that_it_is_left_alone(tmp_path: Path) -> None:
    said: list[str] = []
    with LoopMember(model(Weights()), options(tmp_path / "a", on_notice=said.append), 10**6, "a") as first:
        first.step()
        with LoopMember(model(Weights()), options(tmp_path / "b", first.ticket), 0, "b"):
            wait_until(lambda: first.members == 2)
            first.step()
        wait_until(lambda: first.members == 1)
        assert not said, "not before it trains alone"
        first.step()
        first.step()
    assert len(said) == 1 and "trains on alone" in said[0]


def test_steps_are_a_whole_number(tmp_path: Path) -> None:
    for wrong in (0, 1e5, "100"):
        with pytest.raises(GossipError, match="steps: expected the number of"):
            LoopMember(model(Weights()), options(tmp_path / "a"), wrong, "numbers")  # type: ignore[arg-type]


@pytest.mark.slow
def test_one_that_is_far_behind_gets_the_swarms_model(tmp_path: Path) -> None:
    """An old checkpoint would pull the others back."""
    weights = Weights(start=5.0)
    first = LoopMember(model(weights), options(tmp_path / "a"), 4_000, "numbers")
    other = LoopMember(model(Weights()), options(tmp_path / "b", first.ticket), 0, "numbers")
    past = other.saved()
    other._node.stop("as if killed")
    thread = beside(first, weights, 5.0)
    while first.progress < 0.1:
        time.sleep(0.01)
    again = Weights(start=-100.0)
    back = LoopMember(model(again), options(tmp_path / "b", past=past), 0, "numbers")
    for _ in range(2_000):
        if np.abs(again.w - 5.0).max() < 0.5:
            break
        step(back, again, 5.0)
    assert np.abs(again.w - 5.0).max() < 0.5
    back.__exit__(None, None, None)
    first._node.stop("enough")
    thread.join(120.0)


def test_a_newcomer_judges_the_model_by_its_own_loss(tmp_path: Path) -> None:
    """It evaluates it on samples of its own before it trains on it."""
    first = LoopMember(model(Weights(start=5.0)), options(tmp_path / "a"), 1_000, "numbers")
    own, seen = Weights(start=1.0), []

    def loss() -> float:
        seen.append(float(own.w.mean()))
        return abs(seen[-1] - 5.0)

    with LoopMember(model(own, loss=loss), options(tmp_path / "b", first.ticket), 0, "numbers"):
        assert any(abs(value - 5.0) < 0.2 for value in seen) and any(abs(value - 1.0) < 0.2 for value in seen)
        assert np.abs(own.w - 5.0).max() < 0.2
    first.__exit__(None, None, None)


def test_momentum_is_averaged_where_the_optimizer_has_one(tmp_path: Path) -> None:
    weights = Weights(start=5.0), Weights()
    momentum = Weights(start=1.0), Weights()
    first = LoopMember(
        model(weights[0], momentum=momentum[0], momentum_coefficient=0.9), options(tmp_path / "a"), 1_000, "numbers"
    )
    more: dict[str, Any] = {"momentum": momentum[1], "momentum_coefficient": 0.9}
    with LoopMember(model(weights[1], **more), options(tmp_path / "b", first.ticket), 0, "numbers"):
        assert np.abs(momentum[1].w - 1.0).max() < 0.1, "a newcomer has the donors'"
    first.__exit__(None, None, None)


def test_another_model_is_named(tmp_path: Path) -> None:
    """The newcomer is told where the two differ, and the swarm goes on."""
    with LoopMember(model(Weights(), "a 3", "b 4"), options(tmp_path / "a"), 1_000, "numbers") as first:
        with pytest.raises(GossipError, match="this model is not the swarm's: ours has b 5, the swarm's b 4"):
            LoopMember(model(Weights(), "a 3", "b 5"), options(tmp_path / "b", first.ticket), 0, "numbers")
        assert first.members == 1 and not first.is_over


def test_invalid_numbers_are_not_sent(tmp_path: Path) -> None:
    weights = Weights()
    with pytest.raises(GossipError, match=r"invalid numbers after \d+ steps"):  # noqa: SIM117 - the end counts too
        with LoopMember(model(weights), options(tmp_path / "a"), 10_000, "numbers") as member:
            while True:
                weights.w[3] = np.nan
                member.step()
                time.sleep(0.001)


def test_a_loop_without_steps_is_told(tmp_path: Path) -> None:
    """A part of the data that is smaller than a batch gives no batch, again and again."""
    with pytest.raises(GossipError, match="made no step"):  # noqa: SIM117 - the end counts too
        with LoopMember(model(Weights()), options(tmp_path / "a"), 10_000, "numbers") as member:
            while not member.is_over:
                pass


@pytest.mark.posix("fork")
def test_a_fork_cannot_train(tmp_path: Path) -> None:
    """Its copy of the member has no node behind it, so its steps would reach nobody."""
    with LoopMember(model(Weights()), options(tmp_path / "a"), 10_000, "numbers") as member:
        child = os.fork()
        if child == 0:
            try:
                member.step()
            except GossipError as error:
                os._exit(7 if "fork" in str(error) else 8)
            os._exit(9)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        member.step()


def test_a_difference_in_words() -> None:
    assert first_difference(["a 1", "b 2"], ["a 1", "b 2"]) == ""
    assert first_difference(["a 1"], ["a 1", "b 2"]) == "only the swarm's has b 2"


@pytest.mark.slow
def test_the_members_mean_can_be_evaluated(tmp_path: Path) -> None:
    """Each member's own model is off the mean; that is the one to evaluate and to keep."""
    weights = [Weights(size=20_000, start=start) for start in (0.0, 0.0, 0.0)]
    first = LoopMember(model(weights[0]), options(tmp_path / "0"), 100_000, "numbers")
    others = [LoopMember(model(weights[n]), options(tmp_path / f"{n}", first.ticket), 0, "numbers") for n in (1, 2)]
    for value, member in enumerate((first, *others)):
        weights[value].w[:] = value + np.linspace(0, 1, 20_000)
        member.catch_up(1.0)
    own = weights[0].w.copy()
    with first.mean() as models:
        assert models == 3
        assert np.abs(weights[0].w - 1.0 - np.linspace(0, 1, 20_000)).max() < 0.03
    assert np.array_equal(weights[0].w, own), "it goes on from its own"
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
def test_a_founder_that_starts_again_finds_its_swarm(tmp_path: Path, with_ticket: bool) -> None:
    """A new process has a new model, and its folder: it began a second swarm, alone."""
    weights = Weights(start=5.0)
    first = LoopMember(model(weights), options(tmp_path / "a"), 100_000, "numbers")
    early = first.ticket
    other = LoopMember(model(Weights()), options(tmp_path / "b", early), 0, "numbers")
    thread = beside(other, weights, 5.0)
    while first.members < 2:
        step(first, weights, 5.0)
    for _ in range(40):
        step(first, weights, 5.0)
    made = first._trainer.steps
    first.__exit__(KeyboardInterrupt, None, None)

    again = Weights(start=-100.0)
    back = LoopMember(model(again), options(tmp_path / "a", early * with_ticket), 100_000, "numbers")
    assert back.key == first.key and back._trainer.steps <= made, "the same member"
    assert np.abs(again.w - 5.0).max() < 0.5, "with the swarm's model"
    newcomer = LoopMember(model(Weights()), options(tmp_path / "elsewhere" / "c", early), 0, "numbers")
    assert newcomer.members >= 2, "and its first ticket admits others again"
    for member in (newcomer, back):
        member.__exit__(None, None, None)
    assert back.progress < 0.1, "no step counts twice"
    other._node.stop("enough")
    thread.join(120.0)


def test_another_run_in_its_folder_is_left_alone(tmp_path: Path) -> None:
    with LoopMember(model(Weights()), options(tmp_path / "a"), 1_000, "numbers") as first:
        with pytest.raises(GossipError, match="a: another member trains here now; choose another folder"):
            LoopMember(model(Weights()), options(tmp_path / "a"), 1_000, "numbers")
        first.step()
    with pytest.raises(GossipError, match="a: holds a run that is over, or of another model or swarm"):
        LoopMember(model(Weights()), options(tmp_path / "a"), 2_000, "numbers")


@pytest.mark.slow
def test_a_ban_ends_the_tickets_that_a_member_has_shown(tmp_path: Path) -> None:
    """Its ticket is a new one at once, and admits; the old one says why it does not."""
    weights = [Weights(start=float(number)) for number in range(3)]
    first = LoopMember(model(weights[0]), options(tmp_path / "a"), 10**9, "numbers")
    old = first.ticket
    bad = LoopMember(model(weights[1]), options(tmp_path / "b", old), 0, "numbers")
    with first:
        thread = beside(bad, weights[1], 2.0)
        with gossip.connect(tmp_path / "a") as swarm:
            told = swarm.ban(str(read_swarm_file(tmp_path / "b").key))
            assert not told.missing and swarm.status()["swarm"]["members"] == 1
            with pytest.raises(GossipError, match="programs of their own"):
                swarm.roll_back("1 s ago")
        thread.join(120.0)
        assert not thread.is_alive(), "it has ended"
        wait_until(lambda: parse_ticket(first.ticket).has_later_key)
        with pytest.raises(GossipError, match="TICKET_REVOKED"):
            LoopMember(model(weights[2]), options(tmp_path / "c", old), 0, "numbers")
        for number, ticket in enumerate((first.ticket, told.ticket)):
            with LoopMember(model(weights[2]), options(tmp_path / f"new{number}", ticket), 0, "numbers") as late:
                assert parse_ticket(late.ticket).swarm_id == parse_ticket(old).swarm_id


def wait_until(is_so: Callable[[], bool], within_s: float = 120.0) -> None:
    deadline = time.perf_counter() + within_s
    while not is_so():
        assert time.perf_counter() < deadline
        time.sleep(0.01)


def test_a_copy_in_many_turns_copies_each_piece_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """There is time for a piece after each step. The whole model was copied anew for each piece of its momentum."""
    clock = itertools.count()
    monkeypatch.setattr(limits, "SMALL_MAX", 0)
    loop = LoopTrainer(
        replace(model(Weights(piece=100)), momentum=Weights(piece=100)), seed=1, clock=lambda: next(clock)
    )
    for _ in range(2 * 2 * 7):  # each piece of both is begun, and ended
        loop.sync._sync_some()
    assert loop.sync._syncs == 1


def stepping_loop(weights: Weights, rule: Rule, **more: Any) -> LoopTrainer:
    """A loop with a peer, whose steps take 10 ms and whose syncs take no time."""
    loops: list[LoopTrainer] = []

    def clock() -> float:
        return 0.01 * (loops[0].steps + 1) if loops else 0.0

    loops.append(LoopTrainer(model(weights, **more), seed=1, policy=PolicyConfig(rule=rule), clock=clock))
    loops[0].sync.is_alone = False
    loops[0].begin(0)
    return loops[0]


@pytest.mark.parametrize(("small_max", "expected"), [(1 << 19, [1.0, 1.0]), (0, [5.0, 1.0])])
def test_the_rules_step_reaches_a_small_model_at_once_and_a_large_one_with_the_next_sync(
    small_max: int, expected: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It sees x with the user's steps in it, and each of them once."""

    class Clipping(Rule):
        def step(self, state: State, x: Any, steps: int) -> None:
            counted.append(steps)
            x.clip(max=1.0, out=x)

    monkeypatch.setattr(limits, "SMALL_MAX", small_max)
    weights, counted = Weights(), []
    loop = stepping_loop(weights, Clipping())
    weights.w += 5.0
    loop.sync.count()
    for value in expected:
        loop.sync.on_step()
        loop.poll()
        assert (weights.w == value).all()
    assert counted == [2, 1]


def test_the_budget_is_generous_at_first_and_then_follows_the_heterogeneity() -> None:
    weights, budgets = Weights(size=256), []
    loop = stepping_loop(weights, Rule())
    for step in range(400):
        budgets.append(loop.sync.budget)
        if step > 250:
            update = Update(b"", np.zeros(1, np.int32), np.ones((1, 256), np.int8), np.ones(1, np.float32), 1.0)
            loop.policy.learn(update, np.zeros(1, np.bool_))
        loop.sync.on_step()
    assert [budgets[step] for step in (0, 100, 250, -1)] == pytest.approx([0.15, 0.15, 0.02, 0.15])


@pytest.mark.parametrize("method", ["step", "exchange"])
def test_an_error_in_the_users_rule_reaches_its_loop(tmp_path: Path, method: str) -> None:
    """From either thread, and also where the loop never asks whether the run is over."""
    broken = type("Broken", (Rule,), {method: lambda *_: 1 / 0})()
    with (
        LoopMember(model(Weights()), options(tmp_path / "a"), 10**6, "a") as first,
        pytest.raises((ZeroDivisionError, GossipError), match="division by zero"),
        LoopMember(model(own := Weights()), options(tmp_path / "b", first.ticket, rule=broken), 0, "b") as other,
    ):
        wait_until(lambda: bool(step(other, own, 1.0)))


def test_the_mean_can_be_shown_while_a_piece_is_being_copied() -> None:
    """As when the others end the run between two of our steps. Taking their mean then ended in a KeyError."""
    weights = Weights(start=1.0)
    loop = LoopTrainer(model(weights), seed=1)
    loop.sync.store.x[:] += 1.0
    assert not loop.sync.mirror.sync_some(lambda: False)
    own = loop.sync.mirror.read()
    loop.sync.mirror.write(np.zeros_like(own))
    assert not weights.w.any()
    loop.sync.mirror.write(own)
    loop.sync.sync_now()
    assert (weights.w == 2.0).all(), "what exchanges have changed arrives once"
    loop.sync.sync_now(takes_x=True)


def test_loop_ignores_a_peer_far_beyond_the_others() -> None:
    def moved_by(peer: bytes, away: float) -> float:
        theirs, before = Replica(ArrayStore(loop.sync.store.x + np.float32(away))), loop.sync.store.x.copy()
        theirs.coder.ranges[:] = loop.replica.coder.ranges[:] = 2 * away
        exchange(theirs, loop.replica, 1.0, keys=(peer, b"own"))
        return float(np.sqrt(np.mean((loop.sync.store.x - before) ** 2)))

    loop = LoopTrainer(model(Weights(start=1.0)), seed=1)
    assert all(moved_by(bytes([peer]), 0.01) == pytest.approx(0.005, rel=0.3) for peer in range(4))
    assert moved_by(b"bad", 0.2) < 1e-6
