"""Tests early stopping with scripted evaluations. test_common_model.py tests it with real training.

The *common model* is a member's model as it was when last averaged with a peer. Once its loss reaches a plateau, the
members start a *cooldown*, in which the learning rate decays to 0. A member emits the event "settling" when it stops
training.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest

from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.swarm.protocol.ending.early_stopping import CONVERGED_REASON, CommonEvaluation, is_plateau
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.wire_events import LinkDown, LinkUp

Loss = Callable[[float], float]  # maps virtual time to the common model's loss
# The run's time limit, and the earliest time for an early stop. Both are a fifth of their defaults, to keep the tests
# fast.
TIME_S, EARLY_STOP_AFTER_S = 120.0, 24.0


class ScriptedLossWorkers(IdleWorkers):
    """Workers that report a scripted loss for the common model, and near-perfect scores for their local model."""

    def __init__(self, swarm: SimSwarm, machine: Machine, loss: Loss) -> None:
        super().__init__(swarm.world, machine, swarm.settings.every_steps, swarm.settings.batch)
        self._loss = loss

    def _dummy_result(self, effect: ev.Effect) -> ev.Input | None:
        if isinstance(effect, ev.Evaluate):
            return ev.Evaluated(accuracy=0.99, loss=0.01, samples=100, common=(0.8, self._loss(self._world.now())))
        return super()._dummy_result(effect)


def flat_loss(now: float) -> float:
    return 0.5


def falling_loss(now: float) -> float:
    return 2.0 * 0.99**now


def add_member(swarm: SimSwarm, loss: Loss) -> None:
    name = f"n{len(swarm.nodes)}"
    swarm.add(
        name,
        ("n0",) if swarm.nodes else (),
        Timing(step_s=0.05),
        lambda machine: ScriptedLossWorkers(swarm, machine, loss),
    )


def make_swarm(*losses: Loss) -> SimSwarm:
    swarm = SimSwarm(1, SwarmSettings(time_s=TIME_S, early_stop_after_s=EARLY_STOP_AFTER_S, has_local_holdout=True))
    for loss in losses:
        add_member(swarm, loss)
    return swarm


def run_to_end(swarm: SimSwarm) -> float:
    """Run until all members have ended, check that they stopped training together, and return when they stopped."""
    assert swarm.run(TIME_S + 20, lambda: not swarm.alive())
    times = [at for node in swarm.nodes.values() for at, name, _ in node.events if name == "settling"]
    assert len(times) == len(swarm.nodes) and max(times) - min(times) < 1.5
    assert all(node.node.progress.fraction > 0.97 for node in swarm.nodes.values())
    return max(times)


def test_flat_loss_stops_after_minimum_time_and_cooldown() -> None:
    swarm = make_swarm(flat_loss, flat_loss)
    # The cooldown adds a third to the time trained so far. "left_s" is its remaining duration.
    assert run_to_end(swarm) == pytest.approx(EARLY_STOP_AFTER_S * 4 / 3, abs=2)
    assert swarm.nodes["n1"].events_named("cooldown") == [{"left_s": pytest.approx(EARLY_STOP_AFTER_S / 3, abs=1.5)}]
    assert all(CONVERGED_REASON in node.events_named("leaving")[0]["why"] for node in swarm.nodes.values())


@pytest.mark.slow
def test_run_continues_while_loss_improves_for_one_of_three_members() -> None:
    assert run_to_end(make_swarm(flat_loss, flat_loss, falling_loss)) >= TIME_S


def test_member_that_counts_enough_plateaus_for_a_moment_does_not_stop_alone() -> None:
    swarm = make_swarm(flat_loss, flat_loss, falling_loss, falling_loss)
    swarm.run(EARLY_STOP_AFTER_S + 10)
    rumour = swarm.nodes["n0"].node.membership.members[swarm.key_of("n2")]
    for _ in range(20):
        rumour.status = replace(rumour.status, is_on_plateau=True, sequence=0)  # too old to spread
        swarm.run(0.1)
    swarm.run(5)
    assert [node.node.membership.status.proposes_cooldown for node in swarm.nodes.values()] == [True] + [False] * 3
    assert not any(node.node.progress.is_cooling_down for node in swarm.nodes.values())


@pytest.mark.slow
def test_newcomer_resets_plateau_detection() -> None:
    """A single newcomer delays the stop of three converged members.

    Later it stops with them, although its own loss still falls.
    """
    swarm = make_swarm(flat_loss, flat_loss, flat_loss)
    swarm.run(EARLY_STOP_AFTER_S - 2)
    add_member(swarm, falling_loss)
    assert 50 < run_to_end(swarm) < 65


@pytest.mark.parametrize("address", ["10.0.0.9:7700", ""], ids=["a newcomer", "a status request"])
def test_early_stopping_waits_for_newcomer_but_not_for_status_client(address: str) -> None:
    """A client that only asks for the status connects without an address of its own."""
    swarm = make_swarm(flat_loss, flat_loss)
    key = bytes(range(32))
    swarm.run(EARLY_STOP_AFTER_S - 2)
    swarm.nodes["n0"].engine.on_transport(LinkUp(key, False, address))
    swarm.run(8)
    assert [node.node.progress.is_cooling_down for node in swarm.nodes.values()] == [not address] * 2
    swarm.nodes["n0"].engine.on_transport(LinkDown(key, "it gave up"))
    assert swarm.run(2, lambda: swarm.nodes["n0"].node.progress.is_cooling_down)


def test_restarted_member_resumes_cooldown() -> None:
    swarm = make_swarm(flat_loss, flat_loss)
    swarm.run(EARLY_STOP_AFTER_S + 7)
    swarm.kill("n0")
    swarm.kill("n1")
    assert swarm.restart("n0").node.progress.fraction > 0.4


@pytest.mark.parametrize(
    ("losses", "steps_apart", "expected"),
    [
        ([0.3, 0.31, 0.29, 0.3, 0.3, 0.31], 100, True),
        ([0.006, 0.005, 0.004, 0.003, 0.002, 0.001], 100, True),
        ([0.48, 0.63, 0.27, 0.34, 0.94, 0.17], 100, False),
        ([2.3] * 6, 5, False),
        ([0.3] * 5, 100, False),
    ],
    ids=["noise", "separable classes", "a new best beside an outlier", "too few steps", "too few evaluations"],
)
def test_is_plateau_classifies_loss_curves(losses: list[float], steps_apart: int, expected: bool) -> None:
    assert (
        is_plateau([CommonEvaluation(0.9, loss, number * steps_apart) for number, loss in enumerate(losses)])
        == expected
    )
