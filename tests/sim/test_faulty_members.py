"""Tests the warnings and final models when one simulated training loop makes far too large updates.

A *finding* is a warning to the user. `Kind` selects the code path for small, medium or very large ("streamed") models.
The *final mean* is the average of the members' models at the end of a run.
"""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.codec.interface import Vector
from gossip.loop.arguments import describe_run
from gossip.node.observe import read_events
from gossip.sim.conditions import Conditions
from gossip.sim.simulation import Plan, Simulation
from gossip.sim.trial_members import ArrayLoop, Kind
from gossip.sim.user_loops import UserLoop, UserLoops
from gossip.swarm.protocol.members.scales import Scales
from gossip.ui.listener import SimulationListener

pytestmark = pytest.mark.slow
for_each_model_size = pytest.mark.parametrize("kind", [Kind.SMALL, Kind.MEDIUM, Kind.STREAMED])


class FaultyRun:
    """A simulated run in which the last member adds large noise to its model in each step.

    `faulty` is the (start, end) of the fault, as fractions of the run. An end above 1 means that the fault never stops.

    If `rates` are given, members state these learning rates, and the noise is the first member's. That member starts
    alone. The last one joins after a second, and the others earlier.
    """

    def __init__(
        self,
        folder: Path,
        kind: Kind,
        faulty: tuple[float, float],
        members: int = 3,
        steps: int = 150,
        rates: tuple[float, ...] = (),
        before_step: Callable[[int, Vector, float], None] = lambda number, x, progress: None,
    ) -> None:
        self.loops = [ArrayLoop(kind, number) for number in range(members)]
        faulty_number = 0 if rates else members - 1
        self.initial_loss = self.loss()
        rng = np.random.default_rng(1)

        def make_loop(number: int) -> UserLoop:
            member = self.loops[number]

            def step(progress: float) -> None:
                if number == faulty_number and faulty[0] <= progress < faulty[1]:
                    member.x += rng.standard_normal(member.x.size, np.float32)
                before_step(number, member.x, progress)
                member.loop.step(progress)

            return member.loop._replace(step=step, scales=Scales("SGD", rates[number]).encode if rates else bytes)

        loops = UserLoops(make_loop)
        plan = Plan(nodes=members, seed=1, conditions=Conditions(), step_s=0.02, together=True)
        if rates:
            plan = replace(plan, together=False, last_joins_at_s=1.0)
        experiment = describe_run(loops.model, steps * members, "faulty")
        console = SimulationListener("faulty", None)
        simulation = Simulation(experiment, plan, run_dir=folder, console=console, loops=loops)
        simulation.run()
        self._events = list(read_events(simulation.run_folder.events))
        self.faulty_id = simulation.swarm.key_of(f"n{faulty_number}").hex()[:8]

    def loss(self, number: int = 0) -> Any:
        return self.loops[number].loop.evaluate().loss

    def events(self, name: str) -> list[dict[str, Any]]:
        return [event for event in self._events if event["event"] == name]

    def findings(self) -> list[tuple[str, str]]:
        return sorted((event["node"], event["kind"]) for event in self.events("finding"))


@pytest.mark.soak_except("Kind.STREAMED")
@for_each_model_size
def test_faulty_member_is_reported_and_ends_with_healthy_model(tmp_path: Path, kind: Kind) -> None:
    run = FaultyRun(tmp_path, kind, faulty=(0.0, 2.0))
    assert run.findings() == [("n0", "ignored member"), ("n1", "ignored member"), ("n2", "ignored by the others")]
    # "saw" describes what the node observed, and "ignores" lists the peers whose updates it rejects.
    assert all(run.faulty_id in event["saw"] for event in run.events("finding"))
    assert [run.faulty_id] in [event["ignores"] for event in run.events("status")]
    assert run.loss() < run.initial_loss
    assert np.std(run.loops[2].x - run.loops[0].x) < 0.05 * np.std(run.loops[0].x)


def test_member_is_accepted_again_once_its_fault_is_gone(tmp_path: Path) -> None:
    run = FaultyRun(tmp_path, Kind.SMALL, faulty=(0.0, 0.3), steps=300)
    assert sorted(event["node"] for event in run.events("accepted_again")) == ["n0", "n1", "n2"]


def test_final_mean_excludes_model_corrupted_in_last_steps(tmp_path: Path) -> None:
    run = FaultyRun(tmp_path, Kind.STREAMED, faulty=(0.95, 2.0))
    # The faulty member may notice the jump of its own weights, but its peers have had no time to report it.
    assert set(run.findings()) <= {("n2", "weights replaced")}
    assert run.loss() < 0.65 * run.initial_loss  # 0.54 without the corrupted model, and 0.83 with it
    assert np.array_equal(run.loops[2].x, run.loops[0].x)


def test_both_members_of_a_diverging_pair_are_warned(tmp_path: Path) -> None:
    run = FaultyRun(tmp_path, Kind.SMALL, faulty=(0.0, 2.0), members=2)
    assert run.findings() == [("n0", "members far apart"), ("n1", "members far apart")]


@pytest.mark.soak_except("Kind.SMALL")
@for_each_model_size
def test_newcomers_do_not_adopt_the_diverged_model_of_the_first_member(tmp_path: Path, kind: Kind) -> None:
    run = FaultyRun(tmp_path, kind, faulty=(0.0, 2.0), rates=(10.0, 0.1, 0.1))
    assert {("n1", "diverged model"), ("n0", "ignored by the others")} <= set(run.findings())
    (download,) = (event for event in run.events("state_received") if event["node"] == "n2")
    assert run.faulty_id not in download["donors"]
    assert run.loss(1) < ArrayLoop(kind, 1).loop.evaluate().loss
    assert np.std(run.loops[0].x - run.loops[1].x) < 0.05 * np.std(run.loops[1].x)


@pytest.mark.soak_except("Kind.SMALL", "Kind.STREAMED")
@for_each_model_size
def test_healthy_member_of_a_pair_keeps_its_model_if_the_rates_differ(tmp_path: Path, kind: Kind) -> None:
    run = FaultyRun(tmp_path, kind, faulty=(0.0, 2.0), members=2, rates=(10.0, 0.1))
    # A step with the huge rate may also look as if the weights had been replaced.
    findings = {finding for finding in run.findings() if finding[1] != "weights replaced"}
    assert findings == {("n0", "members far apart"), ("n1", "diverged model"), ("n1", "members far apart")}
    assert run.loss(1) < ArrayLoop(kind, 1).loop.evaluate().loss
    # A final mean of the two models would have made them equal.
    assert not np.allclose(run.loops[0].x, run.loops[1].x, atol=0.01)


def test_newcomer_with_too_low_a_rate_adopts_a_healthy_model(tmp_path: Path) -> None:
    run = FaultyRun(tmp_path, Kind.SMALL, faulty=(0.0, 0.0), members=2, rates=(0.1, 0.001))
    assert not run.findings() and run.events("state_received")


def run_with_replaced_weights(folder: Path, kind: Kind, numbers: set[int]) -> FaultyRun:
    """Simulate three members. Those with these numbers get random weights of the usual size at 90 % of the run."""
    rng = np.random.default_rng(1)

    def replace_weights(number: int, x: Vector, progress: float) -> None:
        if number in numbers and progress >= 0.9:
            numbers.remove(number)
            x[:] = rng.permutation(x)

    return FaultyRun(folder, kind, faulty=(0.0, 0.0), before_step=replace_weights)


@pytest.mark.soak
@pytest.mark.parametrize("kind", [Kind.SMALL, Kind.MEDIUM])
def test_member_whose_weights_are_replaced_downloads_the_model_again(tmp_path: Path, kind: Kind) -> None:
    healthy = FaultyRun(tmp_path / "healthy", kind, faulty=(0.0, 0.0))
    run = run_with_replaced_weights(tmp_path / "faulty", kind, {2})
    assert run.findings() == [("n2", "weights replaced")]
    assert all(np.std(loop.x - healthy.loops[0].x) < 0.1 * np.std(loop.x) for loop in run.loops)


def test_members_do_not_wait_for_each_other_if_all_replace_their_weights(tmp_path: Path) -> None:
    run = run_with_replaced_weights(tmp_path, Kind.SMALL, {0, 1, 2})
    assert max(event["t"] for event in run.events("leaving")) < 15


def test_healthy_non_iid_members_raise_no_findings(tmp_path: Path) -> None:
    assert not FaultyRun(tmp_path, Kind.SMALL, faulty=(0.0, 0.0)).findings()
