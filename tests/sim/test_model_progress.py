"""Tests that the run's progress belongs to the model: in restarts, with steps of little worth, and against lies."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings
from gossip.swarm.net import wire
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Phase, ProgressAnswer, ProgressOffer
from gossip.swarm.protocol.run_state.speed_up import ENOUGH_MEMBERS

STEP_S = 0.05


class Run:
    """A swarm that counts steps, which are each worth `worth`."""

    def __init__(self, count: int, steps: int, worth: float = 1.0, seed: int = 1) -> None:
        settings = SwarmSettings(samples_total=steps, batch=1, checkpoint_every_s=2.0)
        self.swarm = SimSwarm(seed, settings, NetworkModel(delay_s=0.02, jitter_s=0.01))
        self.steps = steps
        self.made = 0  # by all members, also those that have crashed
        self._worth = worth
        for number in range(count):
            self.add(f"n{number}")

    def add(self, name: str, step_s: float = STEP_S) -> SimNode:
        return self.swarm.add(name, ("n0",) if self.swarm.nodes else (), Timing(step_s=step_s), self._workers)

    def restart(self, name: str, *, has_model: bool = True) -> SimNode:
        """Without its model, a loop still finds its old count of steps in its events."""
        disk = self.swarm.nodes[name].disk
        if not has_model:
            disk.protocol_state, disk.belongs_to_founder = {}, True
        return self.swarm.restart(name, timing=Timing(step_s=STEP_S), make_workers=self._workers)

    def _workers(self, machine: Machine) -> IdleWorkers:
        counted = machine.disk.samples

        def deliver(event: ev.Input) -> None:
            nonlocal counted
            if (
                isinstance(event, ev.StepsDone)
                and (node := self.swarm.nodes[machine.name]).alive
                and node.machine is machine
            ):
                self.made += event.samples - counted
                counted = event.samples
                event = replace(event, work=self._worth * event.samples)
            machine.deliver(event)

        return IdleWorkers(self.swarm.world, replace(machine, deliver=deliver), every_steps=4, batch=1)

    def fraction(self, name: str) -> float:
        return self.swarm.nodes[name].node.progress.fraction

    def reach(self, fraction: float) -> None:
        assert self.swarm.run(600, lambda: self.fraction("n0") >= fraction)

    def kill_all(self) -> None:
        for node in self.swarm.alive():
            self.swarm.kill(node.name)

    def end(self) -> float:
        """Run until all have left with the common model. Return the steps made, as a share of the plan."""
        members = self.swarm.alive()
        assert self.swarm.run(900, lambda: not self.swarm.alive())
        assert all(node.node.ending.outcome.digest for node in members)
        return self.made / self.steps


# -- Restarts ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", [1, 2])
def test_lost_steps_do_not_count_for_an_untrained_model(seed: int) -> None:
    run = Run(3, 900, seed=seed)
    run.reach(0.8)
    run.kill_all()
    run.made = 0
    first = run.restart("n0", has_model=False)
    assert run.swarm.run(30, lambda: run.made > 20)
    assert first.node.progress.samples <= run.made
    for name in ("n1", "n2"):
        run.restart(name, has_model=False)
    assert 0.99 < run.end() < 1.06


def test_restart_beside_a_member_in_its_first_step_keeps_the_progress() -> None:
    run = Run(1, 600)
    run.reach(0.5)
    second = run.add("n1", step_s=12.0)
    assert run.swarm.run(30, lambda: second.node.phase == Phase.TRAINING)
    run.swarm.kill("n0")
    first = run.swarm.restart("n0", has_disk=False, timing=Timing(step_s=STEP_S))
    assert run.swarm.run(60, lambda: first.node.phase == Phase.TRAINING)
    assert 0.5 <= run.fraction("n0") < 0.6


@pytest.mark.parametrize("seed", [1, 2])
def test_returning_member_is_not_counted_twice(seed: int) -> None:
    run = Run(3, 1_200, seed=seed)
    run.reach(0.45)
    disk = run.swarm.nodes["n0"].disk
    older = disk.steps, disk.samples, disk.protocol_state
    run.reach(0.65)
    run.kill_all()
    disk.steps, disk.samples, disk.protocol_state = older
    run.made = run.swarm.nodes["n1"].disk.protocol_state["progress"]["samples"]
    for name in ("n1", "n0", "n2"):
        run.restart(name)
        run.swarm.run(2.0)
    assert 0.98 < run.end() < 1.08


def test_member_that_began_again_downloads_a_model_that_returns_later() -> None:
    run = Run(2, 2_000)
    run.reach(0.8)
    run.kill_all()
    first = run.restart("n0", has_model=False)
    run.swarm.run(20)
    assert 0.05 < run.fraction("n0") < 0.3
    run.restart("n1")
    run.swarm.run(3)
    assert first.events_named("far_behind") and min(run.fraction("n0"), run.fraction("n1")) > 0.75


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 4])
def test_member_that_has_slept_catches_up_and_takes_nothing_back(count: int) -> None:
    run = Run(count, count * 2_000)
    run.reach(0.2)
    run.swarm.nodes["n1"].node.lifecycle.set_out_of_steps(True)  # simulated workers would go on during the sleep
    run.swarm.run(2)
    run.swarm.pause("n1", 40.0)
    run.swarm.run(46)
    assert abs(run.fraction("n1") - run.made / run.steps) < 0.01
    assert 0.99 < run.end() < 1.02


# -- Work ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("count", "worth", "findings"), [(4, 0.4, 1), (4, 0.9, 0), (2, 0.5, 0)])
def test_run_takes_more_steps_if_they_are_worth_less(count: int, worth: float, findings: int) -> None:
    run = Run(count, 1_000, worth)
    assert 0.99 < run.end() * worth < 1.03
    for node in run.swarm.nodes.values():
        assert node.node.progress.speed_up.mean == pytest.approx(count * worth, rel=0.1)
        assert [fields["kind"] for fields in node.events_named("finding")].count(ENOUGH_MEMBERS) == findings


@pytest.mark.parametrize("seed", range(3))
def test_progress_crosses_a_member_that_makes_no_steps(seed: int) -> None:
    """Only n1 links n0 to the others. Probes reach no further, so in a longer chain n0 might be taken for dead."""
    run = Run(4, 800, seed=seed)
    run.swarm.run(2)
    run.swarm.cut(["n0"], ["n2", "n3"])
    for name in ("n1", "n2", "n3"):
        run.swarm.nodes[name].node.lifecycle.set_out_of_steps(True)
    run.reach(0.9)
    assert run.fraction("n3") > 0.8
    assert 0.95 < run.end() < 1.1


# -- Lies ----------------------------------------------------------------------------------------------------


def falsify_progress(swarm: SimSwarm, name: str, lie: Callable[[float], float]) -> None:
    """Make a member add `lie(value) - value` to each claim, and answer as if that were true."""

    def tamper(frames: Sequence[bytes]) -> Sequence[bytes]:
        message: Any = wire.decode_message(frames[0]) if len(frames) == 1 else None
        if not isinstance(message, ProgressOffer | ProgressAnswer):
            return frames
        value = max(0.0, lie(message.value))
        if isinstance(message, ProgressAnswer):
            message = replace(message, moved=message.moved - (value - message.value) / 2, is_accepted=True)
        return (wire.encode_message(replace(message, value=value)),)

    swarm.network.tamper_hooks[swarm.nodes[name].key] = tamper


@pytest.mark.parametrize("count", [2, 4])
@pytest.mark.parametrize("lie", ["gross up", "gross down", "subtle up", "subtle down"])
def test_false_progress_moves_the_run_within_bounds(count: int, lie: str) -> None:
    """A gross lie costs at most the liar's steps. A subtle one keeps a member between its own speed and twice all."""
    run = Run(count, count * 2_000)
    run.reach(0.2)
    shift = {"gross up": 1e15, "gross down": -1e15, "subtle up": 0.02 * run.steps, "subtle down": -0.02 * run.steps}
    falsify_progress(run.swarm, "n1", lambda value: value + shift[lie])
    honest = [node for node in run.swarm.alive() if node.name != "n1"]
    before, made_before = [run.fraction(node.name) for node in honest], run.made
    run.swarm.run(30)
    true_gain = (run.made - made_before) / run.steps
    lowest, highest = (1 - 1 / count, 1.0) if "gross" in lie else (1 / count, 2.0)
    for node, fraction in zip(honest, before, strict=True):
        assert lowest - 0.07 < (run.fraction(node.name) - fraction) / true_gain < highest + 0.1
        assert node.events_named("progress_ignored") or "subtle" in lie
